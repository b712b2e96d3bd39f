"""Builds the aiohttp application for a node's HTTP API, with all its routes and middlewares."""

import os
import re
import time
from collections.abc import Callable, Iterable
from functools import cache, partial
from typing import TYPE_CHECKING

from aiohttp import web
from aiohttp.typedefs import Handler
from prometheus_client import CollectorRegistry

from context_node.admission.scheduler import Admission
from context_node.admission.storage_limits import StorageLimits
from context_node.base.config.settings import HttpLimits
from context_node.base.security.api_keys import KeyRing
from context_node.cluster.nodes.admin import ClusterAdmin
from context_node.cluster.nodes.status.reporter import LocalStatus
from context_node.http import openapi
from context_node.http.auth import Access, Hosts
from context_node.http.calls import audited, endpoint
from context_node.http.environment import ENVIRONMENT, Environment, HttpCounts, OpenStreams
from context_node.http.handlers import (
    answers,
    appends,
    backups,
    cluster,
    contexts,
    health,
    media,
    messages,
    policies,
    privacy,
    profiles,
    streams,
    usage,
    window,
)
from context_node.http.middlewares import Deadlines, Middlewares
from context_node.http.routing import Route
from context_node.http.server import track_request
from context_node.http.tickets import Tickets
from context_node.service.service import Service

if TYPE_CHECKING:
    from opentelemetry.trace import Tracer


def build_app(
    service: Service,
    *,
    version: str,
    node_name: str = "node-0",
    limits: HttpLimits | None = None,
    admission: Admission | None = None,
    keyring: KeyRing | None = None,
    open_mode: bool = False,
    registry: CollectorRegistry | None = None,
    cors_origins: Iterable[str] = (),
    host: str = "127.0.0.1",
    allowed_hosts: Iterable[str] = (),
    access_log: bool = False,
    tracer: "Tracer | None" = None,
    admin: ClusterAdmin | None = None,
    overview: ClusterAdmin | LocalStatus | None = None,
    ticket_keys: Callable[[], tuple[bytes, ...]] | None = None,
    now: Callable[[], float] = time.time,
) -> web.Application:
    """Build the aiohttp application for a node's HTTP API, ready for `serve`.

    - `keyring` verifies API keys, and `open_mode` serves without keys. Exactly one is required, so
      that a forgotten argument cannot open the node to everyone.
    - `host` (the listening address) and `allowed_hosts` are the `Host` headers that open mode
      accepts.
    - `ticket_keys` returns the keys that sign the tokens with which browsers open streams. Without
      it, such a token is valid only on this node.
    - `admission` queues requests under load. Pass the object that also queues other nodes' calls.
    - `registry` receives the API's metrics, and is served at `/metrics`.
    - `tracer` records a span for each request.
    - `admin` carries out changes to the cluster, and is None on a standalone node.
    - `now` returns seconds since the epoch.

    Raises `ValueError` for neither or both of `keyring` and `open_mode`, and if `cors_origins`
    contains `*` in open mode.
    """
    origins = frozenset(cors_origins)
    if open_mode == (keyring is not None):
        raise ValueError("give either a keyring or open_mode=True")
    if open_mode and "*" in origins:
        raise ValueError("open mode needs the exact cors_origins; * is not allowed")
    access = Access(keyring, origins, Hosts(host, allowed_hosts))
    limits = limits if limits is not None else HttpLimits()
    registry = registry if registry is not None else CollectorRegistry()
    routes = all_routes()
    admission = admission if admission is not None else Admission()
    metrics = HttpCounts()
    streams = OpenStreams(limits, admission, metrics)
    if keyring is not None:
        keyring.on_change(lambda: streams.stop_revoked(access.still_allows))
    deadlines = Deadlines(limits.request_timeout_s)
    own_key, boot_id = os.urandom(32), os.urandom(6).hex()

    async def measure(prefix: str) -> int:
        return (await service.lists.totals([prefix]))[0].bytes

    app = web.Application()
    if keyring is not None:
        service.tenants.use(keyring.tenant_of)
    app[ENVIRONMENT] = environment = Environment(
        service=service,
        limits=limits,
        admission=admission,
        storage_limits=StorageLimits(measure, time.perf_counter),
        metrics=metrics,
        registry=registry,
        streams=streams,
        tickets=Tickets(ticket_keys or (lambda: (own_key,)), limits.ticket_ttl_s, now),
        renew_deadline=deadlines.renew,
        clock=time.perf_counter,
        version=version,
        node_name=node_name,
        access=access,
        routes=_add_routes(app.router, routes),
        openapi=cache(partial(openapi.document, routes, version)),
        access_log=access_log,
        admin=admin,
        overview=overview or admin,
    )
    middlewares = Middlewares(environment, deadlines, boot_id)
    app.middlewares.append(track_request)  # The first is the outermost.
    if tracer is not None:
        from context_node.http.tracing import trace_requests  # needs the extra `tracing`

        app.middlewares.append(trace_requests(tracer))
    app.middlewares.extend((middlewares.respond, middlewares.admit))
    app.on_response_prepare.append(middlewares.add_headers)
    return app


def all_routes() -> tuple[Route, ...]:
    """Return every route, in the order of the documentation."""
    return (
        *contexts.routes,
        *appends.routes,
        *messages.routes,
        *media.routes,
        *window.routes,
        *messages.search_routes,
        *profiles.routes,
        *answers.routes,
        *streams.routes,
        *policies.routes,
        *usage.routes,
        *privacy.routes,
        *cluster.key_routes,
        *cluster.routes,
        *backups.backup_routes,
        *backups.restore_routes,
        *health.routes,
    )


def _add_routes(
    router: web.UrlDispatcher, routes: Iterable[Route]
) -> dict[web.AbstractRoute, Route]:
    """Register the routes, with HEAD for each GET that is not a stream. Returns the `Route` for
    each of aiohttp's routes. If two paths match a request, the first in `routes` wins."""
    by_path: dict[str, dict[str, Route]] = {}
    # The router tries paths in order, so the busiest routes come first.
    for route in sorted(routes, key=lambda route: not route.is_frequent):
        by_path.setdefault(route.path, {})[route.method] = route
        if route.method == "GET" and (route.has_ranges or not route.is_stream):
            by_path[route.path]["HEAD"] = route
    rows: dict[web.AbstractRoute, Route] = {}
    for path, methods in by_path.items():
        # A parameter matches any segment: the handler says what is wrong with it.
        resource = router.add_resource(re.sub(r"\{(\w+)\}", r"{\1:[^/]*}", path))
        for method, route in methods.items():
            handler = audited(route, endpoint(route)) if route.is_audited else endpoint(route)
            rows[resource.add_route(method, handler, expect_handler=_defer_continue)] = route
        resource.add_route("*", _reject_method(tuple(methods)), expect_handler=_defer_continue)
    # aiohttp's own 404 and 405 would first ask the client for the body.
    router.add_route("*", r"/{path:[\s\S]*}", _reject_path, expect_handler=_defer_continue)
    return rows


async def _defer_continue(request: web.Request) -> None:
    """Ignore `Expect: 100-continue` until the API key is checked. `read_body` responds to the
    header later."""


def _reject_method(allowed: tuple[str, ...]) -> Handler:
    async def reject(request: web.Request) -> web.Response:
        raise web.HTTPMethodNotAllowed(request.method, allowed)

    return reject


async def _reject_path(request: web.Request) -> web.Response:
    raise web.HTTPNotFound
