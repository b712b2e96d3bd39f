"""HTTP handlers for the leases and the live text of 0.3's clients. The next release drops them."""

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from typing import Any, TypeVar

import msgspec
from aiohttp import web
from aiohttp.http_exceptions import HttpProcessingError

from context_node.http.calls import Call, check_content_type, send_continue
from context_node.http.routing import CONTEXT, JSON, JSON_LINES, PATH, WRITE, WRITE_ERRORS, Routes
from context_node.http.schema import parsing
from context_node.http.schema.bodies import AcquireBody
from context_node.http.schema.queries import ReleaseQuery
from context_node.state.api.answers import PIECE_CHARS_MAX, LeaseView, Piece, Renewal
from context_node.state.api.errors import (
    InvalidRequest,
    Overloaded,
    RateLimited,
    TooLarge,
    Unavailable,
)

routes = Routes("Leases", errors=WRITE_ERRORS)
LEASE = CONTEXT + "/leases/{lease}"

LINE_BYTES_MAX = 12 * PIECE_CHARS_MAX + 256
"""The maximum size of one line when an app streams an answer to the node as JSON Lines. JSON
escaping can take up to 12 bytes per character."""

PIECE_INTERVAL_S = 0.02
"""While an app streams an answer to the node, the node reads the request body at most once in this
many seconds. Fewer, larger reads save CPU time."""

Result = TypeVar("Result")
_SMALL_BODY: dict[str, Any] = {"is_body_optional": True, "body_bytes_max": lambda _: 1024}
_PIECE = msgspec.json.Decoder(Piece)


@routes.add("POST", LEASE, WRITE, PATH, **_SMALL_BODY)
async def acquire_lease(call: Call, context_id: str, lease: str, body: AcquireBody) -> LeaseView:
    """Acquire the lease that lets one worker answer a question.

    A lease is an expiring lock that keeps two processes of your app from answering the same user
    message. You choose its id, in the form `TURN:WORKER`: TURN identifies the user message, and
    WORKER your process.

    If another process already holds the lease, the response has the status `lost`. To save a
    request, you can instead send the id in the `Context-Lease` header when you append the user
    message.
    """
    await call.service.leases.check_level()
    return await call.service.leases.acquire_lease(context_id, lease, body.seq)


@routes.add("PUT", LEASE, WRITE, PATH, is_waiting=True, is_frequent=True, **_SMALL_BODY)
async def renew_lease(call: Call, context_id: str, lease: str, body: Renewal) -> LeaseView:
    """Renew a lease, and learn whether the answer has live readers or was stopped.

    A lease is a lock that one process of your app holds while it generates an answer. It expires 12
    seconds after the process last renewed it or saved the answer. The unfinished answer is then
    marked as `abandoned`.
    """
    leases = call.service.leases
    await leases.check_level()
    if body.wait_s:
        # The long poll must return well before the request times out.
        wait_s = min(body.wait_s, call.limits.request_timeout_s / 2)
        waiting = msgspec.structs.replace(body, wait_s=wait_s)
        with suppress(RateLimited, Overloaded):  # A lack of streams must not cost the lease.
            return await _as_stream(call, lambda: leases.renew_lease(context_id, lease, waiting))
    return await leases.renew_lease(context_id, lease, msgspec.structs.replace(body, wait_s=0))


@routes.add("DELETE", LEASE, WRITE, PATH)
async def release_lease(call: Call, context_id: str, lease: str, query: ReleaseQuery) -> None:
    """Release a lease, the lock that your app holds while it answers a user's question.

    The question can then be asked again at once. An unfinished answer is marked as ended. The query
    parameter `ending` records why, and defaults to `abandoned`.
    """
    await call.service.leases.check_level()
    await call.service.leases.release_lease(context_id, lease, query.seq, query.ending)


@routes.add(
    "POST",
    CONTEXT + "/live",
    WRITE,
    PATH,
    body=Piece,
    body_types=(JSON_LINES, JSON),
    is_stream=True,
    is_waiting=True,
)
async def send_live_text(call: Call, context_id: str) -> None:
    """Show an answer's newest text to readers without saving it.

    Use this while a model generates an answer, so that the clients following the chat see it grow.
    Keep the request open, and write one line of JSON for each update.
    """
    check_content_type(call.request, (JSON_LINES, JSON))
    await call.service.leases.check_level()
    await _as_stream(call, lambda: _show_pieces(call, context_id))


async def _as_stream(call: Call, work: Callable[[], Coroutine[Any, Any, Result]]) -> Result:
    """Run a long-lived request, and count it against the limits on open streams. Raises
    `Unavailable` if the node stops or the API key is revoked before it ends."""
    with call.environment.streams.slot(call.identity, None, WRITE) as slot:
        slot.attach(task := asyncio.create_task(work()))
        try:
            return await task
        except asyncio.CancelledError:
            if not slot.stop_reason:
                raise
            raise Unavailable(f"The request has ended: {slot.stop_reason}.") from None


async def _show_pieces(call: Call, context_id: str) -> None:
    clock, limits = call.environment.clock, call.limits
    # Pieces are not counted against a storage limit, so such a key's pieces are never stored.
    may_store = not call.identity.storage_bytes
    if "Expect" in call.request.headers:
        send_continue(call.request)
    rest, read_at_s = b"", 0.0
    while (chunk := await _read_chunk(call)) or rest:
        # At the end of the body, a last line without a newline counts as complete.
        complete, _, rest = (rest + (chunk or b"\n")).rpartition(b"\n")
        # Each piece replaces the one before it, so only the last of a burst matters.
        line = complete.rstrip().rpartition(b"\n")[2]
        if max(len(line), len(rest)) > LINE_BYTES_MAX:
            text = f"A piece may have {PIECE_CHARS_MAX} characters; save the draft instead."
            raise TooLarge(text, field="body", bytes_max=LINE_BYTES_MAX)
        if line:
            piece = parsing.decode(line, _PIECE, limits.json_depth_max)
            with suppress(Unavailable, Overloaded):  # The next piece makes up for this one.
                await call.service.live_text.show_piece(
                    context_id, piece, limits.message_bytes_max, may_store
                )
        if clock() - read_at_s < PIECE_INTERVAL_S:
            await asyncio.sleep(PIECE_INTERVAL_S)
        read_at_s = clock()


async def _read_chunk(call: Call) -> bytes:
    """Read the next chunk of the request body. Returns empty bytes at its end."""
    try:
        async with asyncio.timeout(call.limits.request_timeout_s):
            chunk = await call.request.content.readany()
    except (TimeoutError, HttpProcessingError, web.RequestPayloadError, ConnectionError):
        text = "The body has stalled or broken off; begin a new request when there is text."
        raise InvalidRequest(text, field="body") from None
    call.environment.metrics.bytes_in += len(chunk)
    return chunk
