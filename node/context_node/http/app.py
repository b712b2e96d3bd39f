"""Assembles the HTTP API of one node from its service and its settings."""

import os
import time
from collections.abc import Callable, Iterable
from functools import cache, partial
from typing import TYPE_CHECKING

from aiohttp import web
from prometheus_client import CollectorRegistry

from context_node.admission.scheduler import Admission
from context_node.admission.storage_limits import StorageLimits
from context_node.cluster.admin import ClusterAdmin
from context_node.cluster.status.reporter import LocalStatus
from context_node.config.settings import HttpLimits
from context_node.http import openapi
from context_node.http.auth import Access, Hosts, KeyVerifier
from context_node.http.connections import track_request
from context_node.http.environment import ENVIRONMENT, Environment, OpenStreams
from context_node.http.metrics import HttpMetrics
from context_node.http.middlewares import Deadlines, Middlewares
from context_node.http.routes import add_routes, all_routes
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
    keyring: KeyVerifier | None = None,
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
    clock: Callable[[], float] = time.perf_counter,
    now: Callable[[], float] = time.time,
    random: Callable[[int], bytes] = os.urandom,
) -> web.Application:
    """Build the HTTP API of one node, ready for `serve`.

    Pass either a `keyring` or `open_mode`: a forgotten argument must not open a node to everyone.
    `ticket_keys` sign stream tickets. Nodes that share one of these keys accept each other's
    tickets; without `ticket_keys`, a ticket is valid only on this node. `host` is the address to
    listen on. In open mode, `host` and `allowed_hosts` limit the accepted `Host` headers (`Hosts`).
    `admission` is the node's, which calls of other nodes pass too. `registry` gets the API's
    metrics, and is what `/metrics` returns. With a `tracer`, requests have spans. `admin` is None
    on a standalone node. `clock` returns monotonic seconds, and `now` seconds since the epoch.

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
    metrics = HttpMetrics(registry, admission, routes)
    streams = OpenStreams(limits.streams_max, metrics)
    if keyring is not None:
        keyring.on_change(lambda: streams.stop_revoked(access.still_allows))
    deadlines = Deadlines(limits.request_timeout_s)
    own_key, boot_id = random(32), random(6).hex()

    async def measure(prefix: str) -> int:
        return (await service.lists.totals([prefix]))[0].bytes

    app = web.Application()
    app[ENVIRONMENT] = environment = Environment(
        service=service,
        limits=limits,
        admission=admission,
        storage_limits=StorageLimits(measure, clock),
        metrics=metrics,
        registry=registry,
        streams=streams,
        tickets=Tickets(ticket_keys or (lambda: (own_key,)), limits.ticket_ttl_s, now),
        renew_deadline=deadlines.renew,
        clock=clock,
        version=version,
        node_name=node_name,
        access=access,
        routes=add_routes(app.router, routes),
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
