"""Builds the aiohttp application: authentication, error responses, models, health and metrics."""

import asyncio
import ipaddress
from collections.abc import AsyncIterable, AsyncIterator
from contextlib import suppress

from aiohttp import web
from aiohttp.typedefs import Handler
from prometheus_client import CONTENT_TYPE_LATEST, generate_latest

from context_gateway.admission import Admission
from context_gateway.protocol.compression import decompressed
from context_gateway.protocol.errors import ApiError, needs_store, not_found
from context_gateway.routes import completions, conversations, responses
from context_gateway.routes.calls import (
    BODY,
    SERVICES,
    TENANT,
    as_api_error,
    bearer_key,
    respond,
    written,
)
from context_gateway.services import running_services
from context_gateway.settings import Settings

ADMISSION = web.AppKey("admission", Admission)

WITHOUT_STORE = ("/v1/chat/completions", "/v1/responses", "/v1/responses/input_tokens")
"""The API routes that work without a store, in addition to `/v1/models`."""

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
    app = web.Application(middlewares=[_answer_errors, _authenticate, _admit])
    app[ADMISSION] = Admission(settings.memory_bytes)
    app.cleanup_ctx.append(services)
    app.on_shutdown.append(begin_to_drain)
    app.add_routes([*completions.routes, *responses.routes, *conversations.routes, *routes])
    return app


@web.middleware
async def _answer_errors(request: web.Request, handler: Handler) -> web.StreamResponse:
    try:
        response = await handler(request)
    except Exception as cause:
        error = as_api_error(cause)
        response = respond({"error": error.body()}, error.status)
        if error.retry_after:
            response.headers["Retry-After"] = error.retry_after
    resource = request.match_info.route.resource
    if resource is not None and request.path.startswith("/v1/"):
        request.app[SERVICES].metrics.requests.labels(resource.canonical, response.status).inc()
    return response


@web.middleware
async def _authenticate(request: web.Request, handler: Handler) -> web.StreamResponse:
    if not request.path.startswith("/v1/") or request.match_info.http_exception is not None:
        return await handler(request)
    services = request.app[SERVICES]
    # A local store needs no API key, so any web page could otherwise use it through the gateway.
    if "Origin" in request.headers:
        raise ApiError(403, "browser_refused", "Call the gateway from your server, not a browser.")
    if services.tenants is not None:
        # Check the key before reading the body, because parsing a large body stalls other callers.
        request[TENANT] = await services.tenants.check(
            bearer_key(request),
            needs_store=request.path.startswith(("/v1/responses", "/v1/conversations")),
        )
    elif request.path not in WITHOUT_STORE and not request.path.startswith("/v1/models"):
        raise needs_store()
    is_open = TENANT not in request or not request[TENANT].has_key
    if is_open and not services.settings.allow_open and not _is_local(request):
        text = (
            "The gateway checks no API keys, so it serves only this machine. Give it a store with"
        )
        raise ApiError(403, "open_store", f"{text} keys, or use --allow-open.")
    return await handler(request)


@web.middleware
async def _admit(request: web.Request, handler: Handler) -> web.StreamResponse:
    if not request.path.startswith("/v1/") or request.match_info.http_exception is not None:
        return await handler(request)
    pieces: AsyncIterable[bytes] = request.content.iter_any()
    length = request.content_length if request.body_exists else 0
    coding = request.headers.get("Content-Encoding", "identity").lower()
    if request.body_exists and coding != "identity":
        pieces, length = decompressed(pieces, coding), None
    # Without a store, API keys are not verified, so all callers share one memory quota.
    key_id = request[TENANT].key.id if TENANT in request else ""
    async with request.app[ADMISSION].admitted(key_id, length, pieces) as request[BODY]:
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
        for model in await request.app[SERVICES].upstream.models(bearer_key(request))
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
