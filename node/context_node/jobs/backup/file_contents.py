"""Reads and verifies files attached to messages, from a replica or from object storage."""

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
"""Maximum number of bytes to read from a file at once."""


READ_TIMEOUT_S: Final = 10.0


class Span(NamedTuple):
    """The byte range [start, stop) of an attachment, which is identified by its SHA-256 `digest`.
    `size_bytes` is the size of the whole file, and `stop` must not exceed it."""

    digest: bytes
    size_bytes: int
    start: int
    stop: int


def is_corrupt_file(error: Exception) -> bool:
    """Return whether an error, from this or another node, means that a file is corrupt or lost."""
    return isinstance(error, Unavailable) and "sha256" in error.details


async def read_content(replica: Replica, bucket: Destination | None, span: Span) -> bytes | None:
    """Read and verify a byte range of a file. Returns None if no context has the file any more.

    Local reads block the event loop, so ask for at most about a megabyte. Raises `Unavailable`,
    including when the file is corrupt.
    """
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
    """Read chunks of a file from the replica, or else from object storage. Returns None if any is
    missing or corrupt. Raises `Unavailable`."""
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
