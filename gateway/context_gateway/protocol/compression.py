"""Decompresses the body of a request, only as far as it is read.

aiohttp's own decompression goes on after a request has been rejected, while the rest of the body
is discarded. A few such requests would keep the event loop busy for seconds.
"""

import zlib
from collections.abc import AsyncIterable, AsyncIterator

from context_gateway.protocol.errors import ApiError, invalid

PIECE_BYTES = 64 << 10
"""The largest amount of output that is produced at once."""

_GZIP_OR_ZLIB = 32 + zlib.MAX_WBITS
"""Makes zlib recognize both headers."""


async def decompressed(pieces: AsyncIterable[bytes], coding: str) -> AsyncIterator[bytes]:
    """Yield the body of a request with this `Content-Encoding`, in pieces. Raises `ApiError` for
    any coding but gzip and deflate, and for damaged or incomplete data."""
    if coding not in ("gzip", "deflate"):
        text = f"The content encoding {coding[:30]!r} is not supported. Use gzip, or none."
        raise ApiError(415, "unsupported_media_type", text)
    stream = zlib.decompressobj(_GZIP_OR_ZLIB)
    try:
        async for piece in pieces:
            while output := stream.decompress(piece, PIECE_BYTES):
                yield output
                piece = stream.unconsumed_tail
            if stream.unused_data:
                break
    except zlib.error:
        pass  # The stream has not reached its end, which is reported below.
    if not stream.eof or stream.unused_data:
        raise invalid(f"The body is not valid {coding}. Correct it, or send it uncompressed.")
