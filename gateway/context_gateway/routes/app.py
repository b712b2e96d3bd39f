"""Builds the aiohttp application: authentication, error responses, models, health and metrics."""

import asyncio
import ipaddress
from collections.abc import AsyncIterable, AsyncIterator
from contextlib import suppress

from aiohttp import web
from aiohttp.typedefs import Handler
from prometheus_client import CONTENT_TYPE_LATEST, generate_latest

from context_gateway.base.admission import Admission
from context_gateway.base.settings import Settings
from context_gateway.handlers.services import running_services
from context_gateway.protocol.compression import decompressed
from context_gateway.protocol.errors import ApiError, needs_store, not_found
from context_gateway.protocol.other_apis import MESSAGES, PASSTHROUGH_ROUTES
from context_gateway.routes import completions, conversations, passthrough, responses
from context_gateway.routes.calls import (
    BODY,
    SERVICES,
    TENANT,
    as_api_error,
    caller_key,
    error_body,
    respond,
    written,
)

ADMISSION = web.AppKey("admission", Admission)

WITHOUT_STORE = (
    *("/v1/chat/completions", "/v1/responses", "/v1/responses/input_tokens"),
    *PASSTHROUGH_ROUTES,
)
"""The API routes that work without a store, in addition to `/v1/models`."""
MONITORING = ("/health/live", "/health/dependencies", "/metrics")
"""The only routes that need no API key."""

routes = web.RouteTableDef()


def make_app(settings: Settings) -> web.Application:
    async def services(app: web.Application) -> AsyncIterator[None]:
        async with running_services(settings) as app[SERVICES]:
            yield
            for task in draining:
                task.cancel()

    async def drain(app: web.Application) -> None:
        """Wait for the shutdown grace period, and then abort the model calls that are still
        running."""
        await asyncio.sleep(settings.drain_s)
        await app[SERVICES].upstream.close()

    async def begin_to_drain(app: web.Application) -> None:
        draining.append(asyncio.create_task(drain(app)))

    draining: list[asyncio.Task[None]] = []
    app = web.Application(middlewares=[_answer_preflights, _answer_errors, _authenticate, _admit])
    app[ADMISSION] = Admission(settings.memory_bytes)
    app.cleanup_ctx.append(services)
    app.on_shutdown.append(begin_to_drain)
    app.on_response_prepare.append(_add_cors_headers)
    app.add_routes([*completions.routes, *responses.routes, *conversations.routes])
    app.add_routes([*passthrough.routes, *routes])
    return app


@web.middleware
async def _answer_preflights(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Answer a browser's CORS preflight request without authentication, because such a request
    carries no API key. Other requests go on to `handler`."""
    if request.method != "OPTIONS" or "Origin" not in request.headers:
        return await handler(request)
    allowed = {
        "Access-Control-Allow-Methods": "GET, POST, DELETE",
        # Each SDK adds headers of its own.
        "Access-Control-Allow-Headers": request.headers.get("Access-Control-Request-Headers", ""),
        "Access-Control-Max-Age": "600",
    }
    return web.Response(status=204, headers=allowed if _has_allowed_origin(request) else None)


async def _add_cors_headers(request: web.Request, response: web.StreamResponse) -> None:
    if _has_allowed_origin(request) and request.path not in MONITORING:
        response.headers["Access-Control-Allow-Origin"] = request.headers["Origin"]
        response.headers["Access-Control-Expose-Headers"] = "*"
        response.headers.add("Vary", "Origin")


def _has_allowed_origin(request: web.Request, *, allows_wildcard: bool = True) -> bool:
    origin, origins = request.headers.get("Origin"), request.app[SERVICES].settings.cors_origins
    return origin is not None and (origin in origins or (allows_wildcard and "*" in origins))


@web.middleware
async def _answer_errors(request: web.Request, handler: Handler) -> web.StreamResponse:
    try:
        response = await handler(request)
    except Exception as cause:
        error = as_api_error(cause)
        response = respond(error_body(request, error), error.status)
        if error.retry_after:
            response.headers["Retry-After"] = error.retry_after
    resource = request.match_info.route.resource
    if resource is not None and request.path not in MONITORING:
        request.app[SERVICES].metrics.requests.labels(resource.canonical, response.status).inc()
    return response


@web.middleware
async def _authenticate(request: web.Request, handler: Handler) -> web.StreamResponse:
    if request.path in MONITORING or request.match_info.http_exception is not None:
        return await handler(request)
    services = request.app[SERVICES]
    if services.tenants is not None:
        # Check the key before reading the body, because parsing a large body stalls other callers.
        request[TENANT] = await services.tenants.check(
            caller_key(request),
            needs_store=request.path.startswith(("/v1/responses", "/v1/conversations")),
        )
    elif request.path not in WITHOUT_STORE and not request.path.startswith("/v1/models"):
        raise needs_store()
    is_open = TENANT not in request or not request[TENANT].has_key
    # Without API keys, any web page that the user visits could otherwise use the gateway.
    if "Origin" in request.headers and not _has_allowed_origin(
        request, allows_wildcard=not is_open
    ):
        text = "Add the web page's origin to the gateway's --cors-origins. * needs API keys."
        raise ApiError(403, "browser_refused", text)
    if is_open and not services.settings.allow_open and not _is_local(request):
        text = (
            "The gateway checks no API keys, so it serves only this machine. Give it a store with"
        )
        raise ApiError(403, "open_store", f"{text} keys, or use --allow-open.")
    return await handler(request)


@web.middleware
async def _admit(request: web.Request, handler: Handler) -> web.StreamResponse:
    if request.path in MONITORING or request.match_info.http_exception is not None:
        return await handler(request)
    pieces: AsyncIterable[bytes] = request.content.iter_any()
    length = request.content_length if request.body_exists else 0
    coding = request.headers.get("Content-Encoding", "identity").lower()
    if request.body_exists and coding != "identity":
        pieces, length = decompressed(pieces, coding), None
    # Without a store, API keys are not verified, so all callers share one memory quota.
    key_id = request[TENANT].key.id if TENANT in request else ""
    is_decoded = request.path == MESSAGES or request.path not in PASSTHROUGH_ROUTES
    admitted = request.app[ADMISSION].admitted(key_id, length, pieces, is_decoded=is_decoded)
    async with admitted as request[BODY]:
        response = await handler(request)
        with suppress(ConnectionError):  # The caller has disconnected.
            await response.prepare(request)
            await written(request, response.write_eof(), response.content_length or 0)
        if isinstance(response, web.Response):
            response.body = None  # Free the body: an idle connection keeps its last response.
        return response


def _is_local(request: web.Request) -> bool:
    """Whether the request comes from this machine and is addressed to it. The `Host` header is
    checked too, because a web page can point its own domain at a local address (DNS rebinding)."""
    return _is_loopback(request.remote or "") and _is_loopback(request.url.host or "")


def _is_loopback(host: str) -> bool:
    with suppress(ValueError):
        return ipaddress.ip_address(host).is_loopback
    return host == "localhost"


@routes.get("/v1/models")
@routes.get("/v1/models/{name:.+}")
async def models(request: web.Request) -> web.Response:
    defaults = {"object": "model", "created": 0, "owned_by": "upstream"}
    found = [
        defaults | model
        for model in await request.app[SERVICES].upstream.models(caller_key(request))
    ]
    if (name := request.match_info.get("name")) is None:
        return respond({"object": "list", "data": found})
    for model in found:
        if model.get("id") == name:
            return respond(model)
    raise not_found("model", name, "model")


@routes.get("/health/live")
async def live(request: web.Request) -> web.Response:
    return respond({"status": "ok"})


@routes.get("/health/dependencies")
async def dependencies(request: web.Request) -> web.Response:
    """Report the problems found by the latest health checks of the model server and the store. The
    status is 503 if there are any."""
    services = request.app[SERVICES]
    check = services.store_check
    problems = {"upstream": services.upstream.problem, "store": check.problem if check else None}
    return respond(problems, 503 if any(problems.values()) else 200)


@routes.get("/metrics")
async def metrics(request: web.Request) -> web.Response:
    body = generate_latest(request.app[SERVICES].metrics.registry)
    return web.Response(body=body, headers={"Content-Type": CONTENT_TYPE_LATEST})
