"""Handlers for health checks, metrics, the API documentation and the console.

These routes need no key and also respond under overload. `/metrics` contains rates and sizes, never
ids.
"""

import asyncio
from collections.abc import Callable
from functools import partial

from aiohttp import web
from prometheus_client import generate_latest

from context_node.http import pages
from context_node.http.calls import Call
from context_node.http.routing import Routes
from context_node.http.schema.responses import HealthResponse

routes = Routes("Node", is_exempt=True, ignores_query=True)

METRICS_TYPE = "text/plain; version=0.0.4; charset=utf-8"


@routes.add("GET", "/health/live", None)
async def get_live(call: Call) -> HealthResponse:
    """Check that the process responds."""
    return HealthResponse("live", call.environment.version)


@routes.add("GET", "/health/ready", None, statuses=(200, 503))
async def get_ready(call: Call) -> HealthResponse:
    """Check that the node can serve requests."""
    # 200 if the store is recovered and the node is not draining. It does not depend on leadership
    # or quorum.
    is_ready, reason = call.service.ready()
    if call.environment.is_draining:
        is_ready, reason = False, "the node is stopping"
    if is_ready:
        return HealthResponse("ready", call.environment.version)
    call.status, call.headers["Retry-After"] = 503, "1"
    return HealthResponse("not_ready", call.environment.version, reason)


@routes.add("GET", "/metrics", None, content_type="text/plain")
async def get_metrics(call: Call) -> web.Response:
    """Metrics for Prometheus."""
    text = generate_latest(call.environment.registry)
    return web.Response(body=text, headers={"Content-Type": METRICS_TYPE})


@routes.add("GET", "/openapi.json", None, returns=dict)
async def get_openapi(call: Call) -> web.Response:
    """This OpenAPI document."""
    call.headers["Cache-Control"] = "no-cache"
    return call.respond(await asyncio.to_thread(call.environment.openapi))


@routes.add("GET", "/docs", None, content_type="text/html")
async def get_docs(call: Call) -> web.Response:
    """This documentation as a page."""
    needs_key = call.environment.access.keyring is not None
    return await _static_page(partial(pages.reference, needs_key=needs_key))


@routes.add("GET", "/runbook", None, content_type="text/html")
async def get_runbook(call: Call) -> web.Response:
    """What to do when something is wrong, as a page."""
    return await _static_page(pages.runbook)


@routes.add("GET", "/", None, content_type="text/html")
async def get_console(call: Call) -> web.Response:
    """The console: conversations and their windows, in a browser."""
    return await _static_page(pages.console)


async def _static_page(build: Callable[[], pages.StaticPage]) -> web.Response:
    page = await asyncio.to_thread(build)
    return web.Response(body=page.body, headers=page.headers)
