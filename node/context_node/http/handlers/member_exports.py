"""Exports what a user has said in somebody else's chat, and the answers to it."""

from collections.abc import Callable
from contextlib import suppress
from typing import Any

import msgspec

from context_node.http.handlers.audiences import Reader, message_for, tombstone
from context_node.http.schema.responses import exported_own
from context_node.service.service import Service
from context_node.state.api import ratings
from context_node.state.api.chat_lists import only_of
from context_node.state.api.context_keys import ContextKey
from context_node.state.api.errors import ContextNotFound
from context_node.state.shard.audit import subject_hash
from context_node.state.shard.members import OWNER, SHARED_CHAT


async def member_fields(service: Service, context_id: str, user: str, owner: str) -> dict[str, Any]:
    """Return the fields of the export's line. It has an id of its own, so that an import makes it
    a chat of `owner`, and never mixes it with the original. `user` is the id that the owner had in
    that chat."""
    id = f"{context_id}~{subject_hash(user)[:8]}"
    fields = {"id": id, "metadata": {OWNER: owner, SHARED_CHAT: context_id}}
    with suppress(ContextNotFound):
        own_fields = await service.chat_rows.own_fields(ContextKey(context_id))
        fields |= exported_own(only_of(user, own_fields))
    given = await _ratings_of(service, context_id, user)
    return fields | {"ratings": given} if given else fields


async def only_exchanges_of(
    service: Service, context_id: str, user: str
) -> Callable[[bytes], bytes]:
    """Return a function that makes the messages of others look erased. Those after the user's last
    exchange become empty, because the user may have left the chat then."""
    own = set(await service.member_erasures.said_by(context_id, user, set()))
    last_seq = max(own, default=0)

    def redact(body: bytes) -> bytes:
        seq = msgspec.json.decode(body)["seq"]
        if seq > last_seq:
            return b""
        shown = message_for(Reader("member", user), body) if seq in own else None
        return shown or tombstone(body)

    return redact


async def _ratings_of(service: Service, context_id: str, user: str) -> dict[str, Any]:
    """Return a member's ratings by seq, also those of answers that the export lacks."""
    found, name = {}, ratings.field_of(user)
    with suppress(ContextNotFound):
        async for chunk in service.reads.export(context_id):
            lines = [line for line in chunk.splitlines() if ratings.SIGN in line]
            for message in map(msgspec.json.decode, lines):
                if name in message["metadata"]:
                    found[str(message["seq"])] = message["metadata"][name]
    return found
