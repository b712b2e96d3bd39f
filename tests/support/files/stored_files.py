"""Gives messages files through the service, and reads what nodes have of them."""

import os
from hashlib import sha256
from typing import Any

from msgspec.structs import replace

from context_node.service.service import Service
from context_node.state.api.errors import accepted
from context_node.state.shard.commands import NEWEST_RULES, AppendMessages, Defaults
from context_node.state.shard.file_state import CHUNK_BYTES
from context_windows.preparation.new_messages import NewMessage
from context_windows.preparation.prepared_messages import prepare_message
from context_windows.window.items import FileRef
from support.nodes.in_process import NodeLife


def content(chunks: float = 2.5) -> bytes:
    return os.urandom(int(chunks * CHUNK_BYTES))


def digest(data: bytes) -> bytes:
    return sha256(data).digest()


def command(
    context_id: str, *contents: bytes, media_type: str = "image/png", **fields: Any
) -> AppendMessages:
    """An append of one message that has these files. `fields` are those of `NewMessage`."""
    text = " ".join(digest(one).hex() for one in contents)
    message = prepare_message(NewMessage("user", [{"type": "text", "text": text}], **fields), [1])
    files = tuple(FileRef(digest(one), len(one), media_type) for one in contents)
    return AppendMessages(
        context_id,
        1,
        NEWEST_RULES,
        (replace(message, files=files),),
        create=Defaults(),
    )


async def attach(leader: NodeLife, context_id: str, *contents: bytes, **fields: Any) -> None:
    """Upload contents and append their message."""
    async with leader.service.files.upload(context_id, {digest(one): one for one in contents}):
        replica = leader.node.shards.replica_for(context_id)
        accepted(await replica.propose(command(context_id, *contents, **fields)))


async def read_file(service: Service, context_id: str, name: bytes, *span: int) -> bytes:
    return b"".join([piece async for piece in service.files.file_pieces(context_id, name, *span)])


async def readable(service: Service, context_id: str, *contents: bytes) -> list[bytes]:
    """Those of the contents that a context has. Checks their bytes."""
    found = await service.files.find_files(context_id, [digest(one) for one in contents])
    read = [await read_file(service, context_id, file.digest) for file in found]
    assert [digest(one) for one in read] == [file.digest for file in found]
    return read


async def stored_bytes(node: NodeLife) -> int:
    """The size of all chunks on a node, once it has removed the unused ones."""
    await node.flush_all()
    await node.vacuum()
    statement = "SELECT coalesce(sum(length(data)), 0) FROM file_chunks"
    return sum(replica.store._database.execute(statement).get for replica in node.replicas)
