"""Compresses HTTP responses and decompresses request bodies.

Responses use the fastest compression levels, at which zstd takes well under 0.1 ms for 16 KiB.
Large responses and all request bodies are processed in a thread, to keep the event loop free. Event
streams are not compressed.
"""

import gzip
import zlib
from functools import partial

import zstandard
from aiohttp import web

from context_node.admission.scheduler import in_thread, in_thread_if

ZSTD_LEVEL = 1
GZIP_LEVEL = 1
THREAD_ABOVE_BYTES = 64 * 1024

REQUEST_CODINGS = ("gzip", "deflate", "zstd")
"""The values of `Content-Encoding` that a request may use (RFC 9110, 8.4.1; RFC 9659 for zstd)."""
ZSTD_WINDOW_BYTES_MAX = 8 * 1024 * 1024
"""The largest history buffer that a zstd-compressed request may need for decompression. RFC 9659,
section 3, sets this limit for HTTP."""
GZIP_MEMBERS_MAX = 16
"""Maximum number of gzip streams that may be concatenated in one request body (RFC 1952, 2.2).
Clients normally send one. Thousands would be slow, because the rest of the body is copied after
each."""


async def compress_response(response: web.Response, body: bytes, accept_encoding: str) -> None:
    """Compress `body` with zstd or gzip and put it in the response, if the client accepts the
    encoding and the result is smaller.

    This replaces aiohttp's `enable_compression`, which has no zstd and no compression level, and
    ignores the weights in `Accept-Encoding`.
    """
    response.headers.add("Vary", "Accept-Encoding")
    coding = choose(accept_encoding) if accept_encoding else ""
    if not coding:
        return
    compressed = await in_thread_if(len(body) > THREAD_ABOVE_BYTES, partial(compress, coding, body))
    if len(compressed) >= len(body):
        return
    response.body = compressed
    response.headers["Content-Encoding"] = coding
    # The compressed body is another representation, so a strong ETag would be wrong.
    if etag := response.headers.get("ETag"):
        response.headers["ETag"] = "W/" + etag.removeprefix("W/")


def compress(coding: str, body: bytes) -> bytes:
    if coding == "zstd":
        return zstandard.ZstdCompressor(level=ZSTD_LEVEL).compress(body)
    return gzip.compress(body, GZIP_LEVEL, mtime=0)


def choose(accept_encoding: str) -> str:
    """Choose how to compress a response from its request's `Accept-Encoding` header (RFC 9110,
    12.5.3). Returns "zstd", "gzip", or "" for no compression. zstd wins a tie."""
    items = (item.partition(";") for item in accept_encoding.lower().split(","))
    weights = {name.strip(): _weight(parameter) for name, _, parameter in items}
    for_zstd, for_gzip = (weights.get(name, weights.get("*", 0.0)) for name in ("zstd", "gzip"))
    if for_zstd > 0 and for_zstd >= for_gzip:
        return "zstd"
    return "gzip" if for_gzip > 0 else ""


def _weight(parameter: str) -> float:
    name, _, value = parameter.strip().partition("=")
    if name.strip() != "q":
        return 1.0
    try:
        return float(value)
    except ValueError:
        return 0.0


async def decompress(coding: str, data: bytes, bytes_max: int) -> bytes:
    """Decompress a request body whose `Content-Encoding` is `coding`. Raises `ValueError` for
    corrupt or truncated data.

    To stop decompression bombs, the output is cut off at `bytes_max` + 1 bytes. The extra byte
    tells the caller that the body is too large.
    """
    work = _unzstd if coding == "zstd" else _inflate
    # In a thread: a few thousand bytes can expand to the limit, which takes milliseconds.
    return await in_thread(work, coding, data, bytes_max + 1)


def _unzstd(_: str, data: bytes, output_bytes_max: int) -> bytes:
    try:
        return (
            zstandard.ZstdDecompressor(max_window_size=ZSTD_WINDOW_BYTES_MAX)
            .stream_reader(data, read_across_frames=True)
            .read(output_bytes_max)
        )
    except zstandard.ZstdError as error:
        raise ValueError(str(error)) from None


def _inflate(coding: str, data: bytes, output_bytes_max: int) -> bytes:
    """Decompress gzip or deflate data, up to `output_bytes_max` bytes. Deflate is accepted both
    with the zlib header that RFC 9110, 8.4.1.2 requires and without it, as some clients send it."""
    if coding == "gzip":
        window_bits = 16 + zlib.MAX_WBITS
    else:
        # A zlib header has the method 8 in its low four bits. Negative `window_bits` select raw
        # data.
        window_bits = zlib.MAX_WBITS if data[:1] and data[0] & 0xF == 8 else -zlib.MAX_WBITS
    parts = []
    for _ in range(GZIP_MEMBERS_MAX):
        stream = zlib.decompressobj(window_bits)
        try:
            parts.append(stream.decompress(data, output_bytes_max))
        except zlib.error as error:
            raise ValueError(str(error)) from None
        output_bytes_max -= len(parts[-1])
        if output_bytes_max <= 0:
            return b"".join(parts)
        if not stream.eof:
            raise ValueError("the data is truncated")
        data = stream.unused_data
        if not data:
            return b"".join(parts)
    raise ValueError(f"more than {GZIP_MEMBERS_MAX} gzip members")
