"""Reads the verified content of a file: from a replica, or else from the object storage."""

import asyncio
from collections.abc import (
    Sequence,
)
from typing import Final, NamedTuple

from context_node.cluster.replication.replica import Replica
from context_node.jobs.backup.destination import Destination
from context_node.jobs.backup.errors import BackupError
from context_node.jobs.backup.file_objects import read_chunks
from context_node.state.api.errors import (
    Unavailable,
)
from context_node.state.shard.file_state import (
    CHUNK_BYTES,
    chunk_count,
)

PIECE_BYTES = 8 * CHUNK_BYTES
"""Maximum size of one read of a content."""


READ_TIMEOUT_S: Final = 10.0


class Span(NamedTuple):
    """The bytes [start, stop) of a content, within its size."""

    digest: bytes
    size_bytes: int
    start: int
    stop: int


def is_corrupt_file(error: Exception) -> bool:
    """Whether a read of a file, on any node, has failed because its content is wrong or lost."""
    return isinstance(error, Unavailable) and "sha256" in error.details


async def read_content(replica: Replica, bucket: Destination | None, span: Span) -> bytes | None:
    """Verified bytes of a content; None if no context has it any more. Chunks are read without a
    pause, so ask for about a megabyte at most. Raises `Unavailable`, also for a corrupt file."""
    digest, _, start, stop = span
    if start >= stop:
        return b""
    numbers = range(start // CHUNK_BYTES, chunk_count(stop))
    # A replica that is behind may name an object that has been replaced or deleted.
    for _ in range(2):
        if (chunks := await _read_chunks(replica, bucket, span, numbers)) is not None:
            offset = numbers.start * CHUNK_BYTES
            return b"".join(chunks)[start - offset : stop - offset]
        await replica.read_barrier()
        await replica.flusher.stored()
        if replica.store.files.holder(digest) is None:
            return None
    raise Unavailable(
        f"The stored content of the file {digest.hex()} is corrupt or missing. Send the file again,"
        " or erase its message; see /runbook#a-file-is-corrupt.",
        why="data_corrupt",
        sha256=digest.hex(),
        retry_after_s=5,
    )


async def _read_chunks(
    replica: Replica, bucket: Destination | None, span: Span, numbers: range
) -> Sequence[bytes | memoryview] | None:
    """None if one of them is missing or corrupt. Raises `Unavailable`."""
    pending, stored, digest = replica.machine.changes.files, replica.store.files, span.digest
    chunks = []
    for number in numbers:
        chunk = pending.chunks.get((digest, number)) or stored.chunk(digest, number)
        if chunk is None:
            break
        chunks.append(chunk)
    else:
        return chunks
    names = [name for moved, name in pending.objects if moved == digest]
    name = names[-1] if names else stored.object_name(digest)
    if name is None:
        return None
    if bucket is None:
        raise Unavailable(
            "This file is in object storage, but this node has none; start it with files_url.",
            retry_after_s=5,
        )
    try:
        async with asyncio.timeout(READ_TIMEOUT_S):
            return await read_chunks(bucket, name, digest, span.size_bytes, numbers)
    except (BackupError, TimeoutError) as error:
        raise Unavailable(
            "The object storage of files cannot be read; retry shortly.", retry_after_s=5
        ) from error
