"""Serves the files of messages.

Users choose the contents and their media types. So no response may act as a page or a script of
this origin: only types that browsers merely display keep their name.
"""

import asyncio
import logging
import re
from typing import Final

from aiohttp import web

from context_node.contexts.api.errors import ApiError
from context_node.contexts.window.items import FileRef
from context_node.http.calls import Call
from context_node.http.responses import RangeNotSatisfiable, error_response
from context_node.http.routing import CONTEXT, PATH, READ, Routes
from context_node.security.key_format import Scope
from context_node.service.files.files import file_not_found

logger = logging.getLogger("contextstore.http")
routes = Routes("Messages", is_stream=True, has_ranges=True, ignores_query=True, content_type="*/*")

_RANGE: Final = re.compile(r"bytes=([0-9]{0,18})-([0-9]{0,18})\Z")
_DISPLAYED: Final = re.compile(
    r"(image/(png|jpeg|gif|webp|avif|heic|heif|bmp)|text/plain"
    r"|(audio|video)/(mpeg|mp3|mp4|ogg|webm|wav|x-wav|flac|aac|quicktime))\Z"
)


@routes.add(
    "GET", CONTEXT + "/files/{sha256}", READ, PATH, statuses=(200, 206, 304), errors=(404, 416)
)
async def get_file(call: Call, context_id: str, digest: bytes) -> web.StreamResponse:
    """Download a file that a message of the context has.

    Images, audio, video and plain text have their media type. Other files are downloads, so that a
    browser never runs them."""
    request = call.request
    found = await call.service.files.find_files(context_id, [digest])
    if not found:
        raise file_not_found(digest)
    size, headers = found[0].size_bytes, _headers(found[0])
    known = request.headers.get("If-None-Match", "")
    if headers["ETag"] in known or known == "*":
        return web.Response(status=304, headers=headers)
    wanted = None
    if request.headers.get("If-Range", headers["ETag"]) == headers["ETag"]:
        wanted = byte_range(request.headers.get("Range", ""), size)
    start, stop = wanted or (0, size)
    if start >= stop:
        text = f"The file has {size} bytes; ask for a range within them."
        refusal = error_response(RangeNotSatisfiable(text, size_bytes=size))
        refusal.headers["Content-Range"] = f"bytes */{size}"
        return refusal
    if wanted is not None:
        headers["Content-Range"] = f"bytes {start}-{stop - 1}/{size}"
    response = web.StreamResponse(status=200 if wanted is None else 206, headers=headers)
    response.content_length = stop - start
    if request.method != "HEAD":
        await _send(call, response, context_id, digest, start, stop)
    return response


def byte_range(header: str, size: int) -> tuple[int, int] | None:
    """The bytes [start, stop) that a `Range` header asks for; empty if the file has none of them.
    None if the header is ignored: it is invalid, or has several ranges (RFC 9110, section 14.2)."""
    match = _RANGE.match(header)
    if match is None or not any(match.groups()):
        return None
    first, last = match.groups()
    if not first:
        return max(0, size - int(last)), size
    if last and int(last) < int(first):
        return None
    return int(first), min(size, int(last) + 1) if last else size


def _headers(file: FileRef) -> dict[str, str]:
    media_type = file.media_type.partition(";")[0].strip().lower()
    is_displayed = _DISPLAYED.match(media_type) is not None
    if media_type == "text/plain":
        media_type += "; charset=utf-8"
    elif not is_displayed and media_type != "application/pdf":
        media_type = "application/octet-stream"
    return {
        "Content-Type": media_type,
        "Content-Disposition": "inline" if is_displayed else "attachment",
        "Content-Security-Policy": "sandbox; default-src 'none'; media-src 'self'",
        "Accept-Ranges": "bytes",
        "ETag": f'"{file.digest.hex()}"',
        # A browser asks again before each use, so it does not show a file that was erased.
        "Cache-Control": "private, no-cache",
    }


async def _send(
    call: Call, response: web.StreamResponse, context_id: str, digest: bytes, start: int, stop: int
) -> None:
    environment = call.environment
    try:
        async for piece in environment.service.files.file_pieces(context_id, digest, start, stop):
            environment.access.check_still_allowed(call.identity, Scope.READ)
            await response.prepare(call.request)  # Until here an error can set the status.
            environment.metrics.bytes_out += len(piece)
            async with asyncio.timeout(environment.limits.stream_write_timeout_s):
                await response.write(piece)
    except (ApiError, TimeoutError, ConnectionError) as error:
        if not response.prepared:
            raise
        if isinstance(error, ApiError):
            fields = {"context_id": context_id, "reason": error.message}
            logger.warning("a download ended early", extra={"event": "file_read_failed", **fields})
        call.abort()
