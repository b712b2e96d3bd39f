"""Reads the content of a file from where it is: memory, the state database, or object storage."""

from context_node.backup.destination import Destination
from context_node.contexts.shard.file_state import CHUNK_BYTES, chunk_count
from context_node.replication.replica import Replica
from context_node.service.files.bucket import read_object


async def read_content(
    replica: Replica, bucket: Destination | None, digest: bytes, start: int, stop: int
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
    return None if name is None else await read_object(bucket, name, start, stop)
