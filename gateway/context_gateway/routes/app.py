"""The application: who may call, what an error looks like, and the routes about the gateway."""

import asyncio
import ipaddress
from collections.abc import AsyncIterator
from contextlib import suppress

from aiohttp import web
from aiohttp.typedefs import Handler
from prometheus_client import CONTENT_TYPE_LATEST, generate_latest

from context_gateway.chains.tenants import Tenants
from context_gateway.metrics import Metrics
from context_gateway.protocol.errors import ApiError, not_found
from context_gateway.routes import conversations, responses
from context_gateway.routes.calls import SERVICES, TENANT, Services, as_api_error, respond
from context_gateway.settings import Settings
from context_gateway.upstream import Upstream

BODY_BYTES_MAX = 64 << 20

routes = web.RouteTableDef()


def make_app(settings: Settings) -> web.Application:
    async def services(app: web.Application) -> AsyncIterator[None]:
        metrics, tenants = Metrics(), Tenants(settings.url, settings.store_tls)
        upstream = Upstream(settings, metrics)
        await upstream.check()
        app[SERVICES] = Services(settings, tenants, upstream, metrics)
        checks = asyncio.create_task(upstream.keep_checking(), name="checks of the upstream")
        yield
        checks.cancel()
        with suppress(asyncio.CancelledError):
            await checks
        await upstream.close()
        await tenants.close()

    app = web.Application(
        middlewares=[_answer_errors, _authenticate], client_max_size=BODY_BYTES_MAX
    )
    app.cleanup_ctx.append(services)
    app.add_routes([*responses.routes, *conversations.routes, *routes])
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
    # A node on this machine needs no key, so any web page could use it through the gateway.
    scheme, _, key = request.headers.get("Authorization", "").partition(" ")
    if "Origin" in request.headers:
        raise ApiError(403, "browser_refused", "Call the gateway from your server, not a browser.")
    # Before the body is read: parsing a large one would stall all other callers.
    tenant = await services.tenants.check(
        key if scheme.lower() == "bearer" else "",
        needs_store=request.path.startswith(("/v1/responses", "/v1/conversations")),
    )
    if not tenant.has_key and not services.settings.allow_open and not _is_local(request):
        text = "The store needs no API key, so the gateway serves only this machine. Give the"
        raise ApiError(403, "open_store", f"{text} store keys, or use --allow-open.")
    request[TENANT] = tenant
    return await handler(request)


def _is_local(request: web.Request) -> bool:
    """A web page can give its own name a local address, so the header `Host` counts too."""
    return _is_loopback(request.remote or "") and _is_loopback(request.url.host or "")


def _is_loopback(host: str) -> bool:
    with suppress(ValueError):
        return ipaddress.ip_address(host).is_loopback
    return host == "localhost"


@routes.get("/v1/models")
@routes.get("/v1/models/{name:.+}")
async def models(request: web.Request) -> web.Response:
    defaults = {"object": "model", "created": 0, "owned_by": "upstream"}
    found = [defaults | model for model in await request.app[SERVICES].upstream.models()]
    if (name := request.match_info.get("name")) is None:
        return respond({"object": "list", "data": found})
    for model in found:
        if model.get("id") == name:
            return respond(model)
    raise not_found("model", name, "model")


@routes.get("/health/live")
async def live(request: web.Request) -> web.Response:
    return respond({"status": "ok"})


@routes.get("/health/upstream")
async def upstream_health(request: web.Request) -> web.Response:
    """What the last check of the model's server has found."""
    problem = request.app[SERVICES].upstream.problem
    return respond({"problem": problem}, 503 if problem else 200)


@routes.get("/metrics")
async def metrics(request: web.Request) -> web.Response:
    body = generate_latest(request.app[SERVICES].metrics.registry)
    return web.Response(body=body, headers={"Content-Type": CONTENT_TYPE_LATEST})
