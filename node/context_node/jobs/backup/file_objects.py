"""The format in which message attachments are kept in object storage.

A file is split into chunks, each followed by a CRC-32, so that a partial download can be verified.
The CRC also covers the file's hash and the chunk's number, so a chunk in the wrong place fails the
check.
"""

import zlib
from collections.abc import Iterable
from typing import Final

from context_node.jobs.backup.destination import Destination
from context_node.jobs.backup.errors import BackupFailed
from context_node.state.shard.file_state import CHUNK_BYTES, chunk_count

CHECKSUM_BYTES: Final = 4
_FRAME_BYTES: Final = CHUNK_BYTES + CHECKSUM_BYTES


def encode_object(digest: bytes, chunks: Iterable[bytes]) -> bytes:
    """Encode a whole file for object storage, with a checksum after each chunk."""
    parts: list[bytes] = []
    for number, chunk in enumerate(chunks):
        parts += chunk, _checksum(digest, number, chunk)
    return b"".join(parts)


async def read_chunks(
    bucket: Destination, name: str, digest: bytes, size: int, numbers: range
) -> list[memoryview] | None:
    """Download and verify some chunks of an attachment from object storage.

    `numbers` is a non-empty range of chunk indexes, and `size` is the whole file's size in bytes.
    Returns None if the file is missing or corrupt. Raises `BackupError` if the bucket cannot be
    read.
    """
    start = numbers.start * _FRAME_BYTES
    stop = min(numbers.stop * _FRAME_BYTES, size + chunk_count(size) * CHECKSUM_BYTES)
    try:
        data = await bucket.get(name, stop, start)
    except BackupFailed:
        # A store refuses a range that begins beyond the end of a truncated object.
        if (info := await bucket.info(name)) is not None and info.bytes >= stop:
            raise
        return None
    if data is None or len(data) != stop - start:
        return None
    chunks = []
    for number, at in zip(numbers, range(0, len(data), _FRAME_BYTES), strict=True):
        frame = memoryview(data)[at : at + _FRAME_BYTES]
        chunks.append(frame[:-CHECKSUM_BYTES])
        if frame[-CHECKSUM_BYTES:] != _checksum(digest, number, chunks[-1]):
            return None
    return chunks


def _checksum(digest: bytes, number: int, chunk: bytes | memoryview) -> bytes:
    position = zlib.crc32(digest + number.to_bytes(4))
    return zlib.crc32(chunk, position).to_bytes(CHECKSUM_BYTES)
