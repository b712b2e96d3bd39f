"""Encodes and reads attached files in object storage.

Each chunk of a file is followed by a CRC-32 of the file's digest, the chunk's number and its bytes.
So a range can be verified without the rest of the file, and a chunk from another file or position
is rejected (H7).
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
    """Read and verify a non-empty range of chunks from a file of `size` bytes. Returns None if the
    object is missing or corrupt. Raises `BackupError` if the bucket cannot be read."""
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
