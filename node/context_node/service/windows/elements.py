"""The settled elements of a JSON array, encoded and ready to send.

    elements = Elements("messages")
    elements.extend([b'{"role":"user"}', b'{"role":"assistant"}'])
    b"".join(elements.read(1))    # b'{"role":"assistant"}'

Each prefix of the array has a digest of its content, which a client's base can name (`patches`).
"""

from array import array
from bisect import bisect_right
from collections.abc import Iterable
from hashlib import blake2b

import zstandard

DIGEST_BYTES = 12

CHUNK_BYTES = 128 * 1024
"""Size at which a chunk ends. A response sends chunks as they are, without a copy."""

PACKED_BYTES_MIN = 16 * 1024
"""Fewer bytes compress badly, so `pack` leaves them."""

# Only the event loop uses these.
_compress = zstandard.ZstdCompressor(level=1).compress
_decompress = zstandard.ZstdDecompressor().decompress


def chained(digest: bytes, element: bytes) -> bytes:
    """The digest of the elements with this `digest`, and then `element`."""
    state = blake2b(digest, digest_size=DIGEST_BYTES)
    state.update(element)
    return state.digest()


def empty_digest(name: str) -> bytes:
    """The digest of the member `name` before its first element."""
    return blake2b(name.encode(), digest_size=DIGEST_BYTES).digest()


class Elements:
    """An array that only grows. Its text is the elements with commas between them."""

    def __init__(self, name: str) -> None:
        self.name = name
        self._digests = bytearray(empty_digest(name))
        """Of the first 0, 1, 2, … elements."""
        self._starts = array("I")
        """Where each element begins in the text."""
        self._chunks: list[bytes] = []
        self._chunk_starts = [0]
        """Where each chunk begins in the text, and then where `_newest` does."""
        self._packed_count = 0
        """The number of first chunks that are compressed."""
        self._chunks_bytes = 0
        self._newest = bytearray()

    def __len__(self) -> int:
        return len(self._starts)

    @property
    def size_bytes(self) -> int:
        """The memory that it takes."""
        return self._chunks_bytes + len(self._newest) + (DIGEST_BYTES + 4) * len(self)

    @property
    def can_pack(self) -> bool:
        """Whether `pack` would compress anything."""
        return self._packed_count < len(self._chunks) or len(self._newest) >= PACKED_BYTES_MIN

    def digest(self, count: int) -> bytes:
        """The digest of the first `count` elements, in [0, len]."""
        return bytes(self._digests[count * DIGEST_BYTES : (count + 1) * DIGEST_BYTES])

    def extend(self, elements: Iterable[bytes]) -> None:
        """Add elements, each as JSON."""
        digest = self.digest(len(self))
        for element in elements:
            if self._starts:
                self._newest += b","
            self._starts.append(self._chunk_starts[-1] + len(self._newest))
            self._newest += element
            digest = chained(digest, element)
            self._digests += digest
            if len(self._newest) >= CHUNK_BYTES:
                self._end_chunk()

    def read(self, position: int) -> list[bytes]:
        """The text of the elements from this position on, in pieces."""
        if position >= len(self):
            return []
        start = self._starts[position]
        first = bisect_right(self._chunk_starts, start) - 1
        pieces = [
            _decompress(chunk) if number < self._packed_count else chunk
            for number, chunk in enumerate(self._chunks[first:], first)
        ]
        pieces.append(bytes(self._newest))
        pieces[0] = pieces[0][start - self._chunk_starts[first] :]
        return pieces

    def pack(self) -> None:
        """Compress the text, each chunk once. Later elements are read without decompression."""
        if len(self._newest) >= PACKED_BYTES_MIN:
            self._end_chunk()
        for number in range(self._packed_count, len(self._chunks)):
            chunk = self._chunks[number]
            # The copy is as small as the result. The compressor allocates for the worst case.
            self._chunks[number] = packed = bytes(memoryview(_compress(chunk)))
            self._chunks_bytes += len(packed) - len(chunk)
        self._packed_count = len(self._chunks)

    def _end_chunk(self) -> None:
        self._chunks.append(bytes(self._newest))
        self._chunk_starts.append(self._chunk_starts[-1] + len(self._newest))
        self._chunks_bytes += len(self._newest)
        self._newest = bytearray()
