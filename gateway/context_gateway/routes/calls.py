"""Helpers that the route handlers share: reading requests, writing responses, errors and paging."""

import asyncio
import logging
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, aclosing, nullcontext, suppress

import msgspec
from aiohttp import web

import contextstore
from context_gateway.base.admission import in_thread_if_large
from context_gateway.handlers.services import Services
from context_gateway.protocol.errors import (
    ApiError,
    Json,
    Overflow,
    Reply,
    invalid,
    not_found,
    upstream_failed,
)
from context_gateway.protocol.ids import digest_text
from context_gateway.protocol.items import as_listed
from context_gateway.protocol.other_apis import MESSAGES
from context_gateway.recording.chain import Chain
from context_gateway.recording.retries import Attempt
from context_gateway.recording.tenants import Tenant
from contextstore.policies import SIMPLE_STRATEGIES

logger = logging.getLogger(__name__)

PAGE_ITEMS, PAGE_ITEMS_MAX = 20, 100
WRITE_S, WRITE_BYTES_PER_S = 30.0, 64 << 10
"""The timeout for one write to a caller: `WRITE_S` seconds, plus the time to transfer the data at
`WRITE_BYTES_PER_S`."""


SERVICES = web.AppKey("services", Services)
TENANT = web.RequestKey("tenant", Tenant)
"""The key under which an aiohttp request holds the caller's store client and permissions (a
`Tenant`). It is not set if the gateway has no store."""
BODY = web.RequestKey("body", bytearray)


async def parsed[Result](request: web.Request, parse: Callable[[bytearray], Result]) -> Result:
    """Parse the request body with `parse`, and then free the raw bytes. Call it once per
    request."""
    found = await in_thread_if_large(lambda: parse(request[BODY]))
    request[BODY].clear()
    return found


def caller_key(request: web.Request) -> str:
    """Return the API key from the header `Authorization`, or else from Anthropic's `X-Api-Key`, or
    else an empty string."""
    scheme, _, key = request.headers.get("Authorization", "").partition(" ")
    return key if scheme.lower() == "bearer" else request.headers.get("X-Api-Key", "")


def answering(request: web.Request) -> AbstractAsyncContextManager[None]:
    """Return a context manager that checks the API key's permission and limit for a model call.
    Without a store it does nothing, so only the model server's limits apply."""
    return request[TENANT].answering() if TENANT in request else nullcontext()


async def written(request: web.Request, writing: Awaitable[None], size_bytes: int) -> None:
    """Await a write to the caller, with a timeout.

    If the caller has stopped reading, this closes the connection and raises `ConnectionError`, so
    that the request releases its memory and its model call.
    """
    try:
        async with asyncio.timeout(WRITE_S + size_bytes / WRITE_BYTES_PER_S):
            await writing
    except TimeoutError:
        logger.warning(
            "A caller has stopped reading its response, and is disconnected.",
            extra={"event": "caller_disconnected"},
        )
        if request.transport is not None:
            request.transport.abort()
        raise ConnectionAbortedError from None


async def write(request: web.Request, response: web.StreamResponse, data: bytes) -> None:
    """Write `data` to a streaming response. Raises `ConnectionError` if the caller has disconnected
    or stopped reading."""
    await written(request, response.write(data), len(data))


async def relayed(
    request: web.Request,
    replies: AsyncGenerator[Reply],
    own_headers: Callable[[], dict[str, str]] = dict,
) -> web.StreamResponse:
    """Send the fragments of the model server's response to the caller, and close `replies`.
    `own_headers` is called once the server has responded. Raises `ApiError`."""
    async with aclosing(replies):
        try:
            first = await anext(replies, None)
        except ApiError as error:
            if (reply := error.reply) is None:
                raise
            # Forward the model server's error unchanged. Apps recognize these errors, and some
            # react by summarizing the chat.
            headers = [*reply.headers, *own_headers().items()]
            return web.Response(status=reply.status, headers=headers, body=reply.body)
        if first is None:
            raise upstream_failed("The model's server sent an empty response. Retry.")
        # Without this header, nginx would buffer the events of a stream.
        own = {**own_headers(), "X-Accel-Buffering": "no"}
        response = web.StreamResponse(status=first.status, headers=[*first.headers, *own.items()])
        with suppress(ConnectionError):  # The caller has disconnected.
            await response.prepare(request)
            await write(request, response, first.body)
            await _pass_on(request, response, replies)
        return response


async def _pass_on(
    request: web.Request, response: web.StreamResponse, replies: AsyncIterator[Reply]
) -> None:
    try:
        async for reply in replies:
            await write(request, response, reply.body)
    except ApiError as error:
        if response.content_type == "text/event-stream":
            # Anthropic's SDKs ignore an event without a name.
            name = b"event: error\n" if request.path == MESSAGES else b""
            data = msgspec.json.encode(error_body(request, error))
            await write(request, response, b"\n\n%bdata: %b\n\n" % (name, data))
        elif request.transport is not None:
            # A truncated body must not look like a complete response.
            request.transport.abort()


def error_body(request: web.Request, error: ApiError) -> Json:
    """Return the body of an error response, in the format of the API that the caller uses."""
    return error.anthropic_body() if request.path.startswith(MESSAGES) else {"error": error.body()}


def respond(body: Json, status: int = 200) -> web.Response:
    return web.Response(
        body=msgspec.json.encode(body), status=status, content_type="application/json"
    )


def attempt_of(request: web.Request) -> Attempt:
    """Read the headers by which a repeated request is recognized: `Idempotency-Key`, and the retry
    count that OpenAI's SDKs send."""
    if TENANT not in request:
        return Attempt()
    given = request.headers.get("Idempotency-Key", "")
    key = f"{request[TENANT].key.id} {given}".encode(errors="surrogateescape")
    is_retry = request.headers.get("X-Stainless-Retry-Count", "0") != "0"
    return Attempt(given and digest_text(key), is_retry)


def as_api_error(error: Exception) -> ApiError:
    """Convert any exception to the error that the caller receives. Unexpected exceptions are
    logged."""
    match error:
        case ApiError():
            return error
        case web.HTTPException():
            text = "The gateway serves routes for inference, such as POST /v1/chat/completions. For"
            text += " Ollama's own API, or to manage models, call the model's server directly."
            return ApiError(error.status, "unknown_url", f"{error.reason}. {text}")
        case contextstore.AccessDenied(status=401):
            text = "The API key is missing or unknown. Give the SDK a key of Context Store."
            return ApiError(401, "invalid_api_key", text)
        case contextstore.InvalidRequest(
            details={"field": "instructions" | "tools", "token_budget": _}
        ):
            return Overflow("Shorten the instructions or the tools.", None)
        case contextstore.NotFound(code="policy_not_found"):
            message = (
                f"The gateway's --policy is wrong. {error.message} Use one of"
                f" {', '.join(SIMPLE_STRATEGIES)}, or store a policy with its strategy and config:"
                " PUT /v1/policies/NAME."
            )
            return ApiError(500, error.code, message)
        case contextstore.NotFound() | contextstore.Deleted():
            return ApiError(404, "not_found", "The chat was deleted during this request.")
        case contextstore.RateLimited():
            return ApiError(429, "rate_limit_exceeded", error.message, None, "1")
        case contextstore.Unavailable():
            logger.warning(
                "The store is unavailable: %s", error.message, extra={"event": "store_unavailable"}
            )
            text = "The store of conversations is unavailable. Send the request again."
            return ApiError(503, "store_unavailable", text, None, "1")
        case contextstore.ContextStoreError():
            # Avoid the status 409, which the SDKs would retry.
            status = 400 if error.status in (409, 422) else error.status or 502
            return ApiError(
                status, error.code or "store_error", error.server_message or error.message
            )
    logger.error("A request has failed.", exc_info=error, extra={"event": "request_failed"})
    return ApiError(500, "server_error", "The gateway has failed. Its log has the reason.")


async def item_page(request: web.Request, chain: Chain, head_seq: int) -> web.Response:
    """Respond with one page of a stored chat's items, from the branch that ends at the message
    `head_seq`. The query parameters `limit`, `order` and `after` select the page."""
    limit, is_descending = _paging(request)
    low, high = 0, head_seq
    if after := request.query.get("after"):
        # An item that was erased while the client was paging still works as a cursor.
        if (cursor := await chain.message(after, media="reference")) is None:
            raise not_found("item", after, "after")
        seq = cursor["seq"]
        low, high = (low, min(high, seq - 1)) if is_descending else (seq, high)
    found = await chain.items(low, high, head_seq, limit, is_descending=is_descending)
    return respond(item_list([item for _, item in found.items], has_more=found.has_more))


def page_of(request: web.Request, items: list[Json]) -> web.Response:
    """Respond with one page of `items`, which must be ordered oldest first. The query parameters
    `limit`, `order` and `after` select the page."""
    limit, is_descending = _paging(request)
    items = items[::-1] if is_descending else items
    if after := request.query.get("after"):
        if after not in (ids := [item["id"] for item in items]):
            raise not_found("item", after, "after")
        items = items[ids.index(after) + 1 :]
    return respond(item_list(items[:limit], has_more=len(items) > limit))


def item_list(items: list[Json], *, has_more: bool = False) -> Json:
    first, last = (items[0].get("id"), items[-1].get("id")) if items else (None, None)
    data = [as_listed(item) for item in items]
    return {
        "object": "list",
        "data": data,
        "first_id": first,
        "last_id": last,
        "has_more": has_more,
    }


def _paging(request: web.Request) -> tuple[int, bool]:
    """Return the page size from the query, and whether the newest item comes first."""
    limit, order = request.query.get("limit", str(PAGE_ITEMS)), request.query.get("order", "desc")
    if not (
        limit.isascii() and limit.isdigit() and len(limit) < 4 and 0 < int(limit) <= PAGE_ITEMS_MAX
    ):
        raise invalid(f"limit must be a number from 1 to {PAGE_ITEMS_MAX}.", "limit")
    if order not in ("asc", "desc"):
        raise invalid("order must be asc or desc.", "order")
    return int(limit), order == "desc"
