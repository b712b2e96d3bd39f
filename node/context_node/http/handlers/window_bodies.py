"""Sends a window without joining or compressing it, unless the client may be far away.

A large window is ready in pieces. To join them costs as much as to send them. gzip costs ten times
as much, and on a local network it also takes longer than the bytes that it saves. Most HTTP clients
ask for it without being told.
"""

from collections.abc import AsyncIterator, Sequence
from functools import lru_cache
from ipaddress import ip_address

from aiohttp import web

from context_node.http.environment import ENVIRONMENT
from context_node.http.handlers.media import inline_response
from context_node.http.responses import json_response
from context_node.messages.file_stubs import inline_bytes

JOINED_BYTES_MAX = 64 * 1024
"""Pieces are joined up to this size: a copy costs less than another call of the kernel."""

_PROXY_HEADERS = ("Forwarded", "X-Forwarded-For", "Via")


async def window_with_files(
    request: web.Request,
    status: int,
    pieces: Sequence[bytes],
    keys: frozenset[str],
    headers: Sequence[tuple[str, str]],
) -> web.Response:
    """As `window_response`, for a window that may have stubs with these keys. A patch often has
    none. Raises as `inline_response`."""
    if not any(inline_bytes(piece, keys) for piece in pieces):
        return window_response(request, status, pieces, headers)
    context_id = request.match_info["id"]
    return await inline_response(
        request, status, [(context_id, one) for one in pieces], keys, headers
    )


def window_response(
    request: web.Request, status: int, pieces: Sequence[bytes], headers: Sequence[tuple[str, str]]
) -> web.Response:
    """A response with the JSON in `pieces`."""
    environment = request.app[ENVIRONMENT]
    if environment.limits.compression and _may_be_far(request):
        return json_response(status, b"".join(pieces), headers)
    size = sum(map(len, pieces))
    environment.metrics.bytes_out += size
    if size <= JOINED_BYTES_MAX:
        # The middlewares count and compress only `bytes`.
        return json_response(status, bytearray().join(pieces), headers)
    headers = [*headers, ("Content-Type", "application/json"), ("Content-Length", str(size))]
    return web.Response(status=status, body=_writes(pieces), headers=headers)


def _may_be_far(request: web.Request) -> bool:
    """Whether the client has a public address, or a proxy hides it."""
    return any(name in request.headers for name in _PROXY_HEADERS) or _is_public(request.remote)


@lru_cache(maxsize=1024)
def _is_public(address: str | None) -> bool:
    try:
        found = ip_address((address or "").removeprefix("::ffff:"))
    except ValueError:
        return False
    return found.is_global


async def _writes(pieces: Sequence[bytes]) -> AsyncIterator[bytes]:
    """The pieces, with small ones joined."""
    joined: list[bytes] = []
    size = 0
    for piece in pieces:
        if joined and size + len(piece) > JOINED_BYTES_MAX:
            yield b"".join(joined)
            joined, size = [], 0
        joined.append(piece)
        size += len(piece)
    yield b"".join(joined)
