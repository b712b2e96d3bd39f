"""Handlers for health checks, metrics, the API documentation and the console.

These routes need no key and also respond under overload. `/metrics` contains rates and sizes, never
ids.
"""

import asyncio

import msgspec
from aiohttp import web
from prometheus_client import generate_latest

from context_node.http.environment import ENVIRONMENT
from context_node.http.responses import json_response
from context_node.http.schema.responses import HealthResponse

METRICS_TYPE = "text/plain; version=0.0.4; charset=utf-8"
_ENCODE = msgspec.json.Encoder().encode


async def live(request: web.Request) -> web.Response:
    """GET /health/live: 200 while the process responds."""
    environment = request.app[ENVIRONMENT]
    return json_response(200, _ENCODE(HealthResponse("live", environment.version)))


async def ready(request: web.Request) -> web.Response:
    """GET /health/ready: 200 if the store is recovered and the node is not draining. It does not
    depend on leadership or quorum."""
    environment = request.app[ENVIRONMENT]
    is_ready, reason = environment.service.ready()
    if environment.is_draining:
        is_ready, reason = False, "the node is stopping"
    if is_ready:
        return json_response(200, _ENCODE(HealthResponse("ready", environment.version)))
    return json_response(
        503,
        _ENCODE(HealthResponse("not_ready", environment.version, reason)),
        (("Retry-After", "1"),),
    )


async def metrics(request: web.Request) -> web.Response:
    """GET /metrics"""
    environment = request.app[ENVIRONMENT]
    return web.Response(
        body=generate_latest(environment.registry), headers={"Content-Type": METRICS_TYPE}
    )


async def page(request: web.Request) -> web.Response:
    """GET /, /docs, /runbook and /openapi.json"""
    static = await asyncio.to_thread(request.app[ENVIRONMENT].page, request.path)
    return web.Response(body=static.body, headers=static.headers)
