"""Reads the content of a file from where it is: memory, the state database, or object storage."""

from typing import Protocol

from context_node.contexts.api.errors import Unavailable
from context_node.contexts.shard.file_state import CHUNK_BYTES, chunk_count
from context_node.replication.replica import Replica


class Bucket(Protocol):
    """Reads contents from the object storage."""

    async def read(self, name: str, start: int, stop: int) -> bytes | None:
        """The bytes [start, stop) of an object; None if there is none. Raises `Unavailable`."""
        ...


async def read_content(
    replica: Replica, bucket: Bucket | None, digest: bytes, start: int, stop: int
) -> bytes | None:
    """The bytes [start, stop) of a content, within its size; None if it is gone. Chunks are read
    without a pause, so ask for about a megabyte at most. Raises `Unavailable`."""
    if start >= stop:
        return b""
    pending, stored = replica.machine.changes.files, replica.store.files
    first, chunks = start // CHUNK_BYTES, []
    for number in range(first, chunk_count(stop)):
        chunk = pending.chunks.get((digest, number)) or stored.chunk(digest, number)
        if chunk is None:
            break
        chunks.append(chunk)
    else:
        return b"".join(chunks)[start - first * CHUNK_BYTES : stop - first * CHUNK_BYTES]
    names = [name for moved, name in pending.objects if moved == digest]
    name = names[-1] if names else stored.object_name(digest)
    if name is None:
        return None
    if bucket is None:
        raise Unavailable(
            "This file is in object storage, but this node has none; start it with files_url.",
            retry_after_s=5,
        )
    return await bucket.read(name, start, stop)
