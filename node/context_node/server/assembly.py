"""Creates the compactors and the HTTP API of a node."""

import logging
import random
import resource
import time
from collections.abc import Callable
from dataclasses import replace
from functools import cache

from aiohttp import web

from context_node import __version__
from context_node.cluster.members import address
from context_node.compactors.runner import Compactors
from context_node.config.settings import Settings
from context_node.http.app import build_app
from context_node.security.api_keys import KeyRing
from context_node.security.cluster_secrets import ClusterSecrets
from context_node.security.ticket_key import ticket_key
from context_node.server.exits import CannotStart
from context_node.server.metrics import ArchiveMetrics, node_registry
from context_node.server.node import Node
from context_node.telemetry.tracing import TracingError, create_tracer

logger = logging.getLogger("contextstore.process")

FILES_RESERVED = 160
"""Open files reserved for the log, listening sockets, pipes, and connections that are being
refused."""

FILES_PER_SHARD = 3
"""Open files of one shard: its state database, the write-ahead log and the index of that. With 32
shards, 256 files are reserved in total."""

CONNECTIONS_MIN = 16
"""Minimum number of connections, regardless of the limit of open files."""


def now_ms() -> int:
    return time.time_ns() // 1_000_000


def build_compactors(node: Node) -> Compactors:
    """The compactors that run outside the state machine."""
    return Compactors(
        node.runs,
        node.service.compactions.compact,
        node.service.files.with_files,
        node.options.compactors,
        now_ms=now_ms,
        jitter=random.random,
    )


def build_http_api(
    node: Node,
    keyring: KeyRing | None,
    secrets: ClusterSecrets | None,
    archive_metrics: ArchiveMetrics | None,
    compactors: Compactors,
) -> web.Application:
    settings = node.options
    try:
        tracer = create_tracer(settings.node_name, __version__)
    except TracingError as error:
        raise CannotStart(str(error)) from error
    return build_app(
        node.service,
        version=__version__,
        node_name=settings.node_name,
        limits=replace(settings.limits, connections_max=connections_max(settings)),
        admission=node.admission,
        keyring=keyring,
        open_mode=settings.open_mode,
        registry=node_registry(node, keyring, compactors, archive_metrics),
        cors_origins=settings.cors_origins,
        host=settings.host,
        allowed_hosts=allowed_hosts(settings),
        access_log=settings.access_log,
        tracer=tracer,
        admin=node.admin,
        overview=node.overview,
        ticket_keys=ticket_keys(settings, secrets),
    )


def client_url(settings: Settings, port: int) -> str:
    """The URL that a node advertises to clients. `port` is the one that it listens on."""
    cluster = settings.cluster
    if cluster.client_url is not None:
        return cluster.client_url
    host = settings.host
    if host in ("0.0.0.0", "::"):
        host = address(cluster.peer_address)[0] if cluster.peer_address else cluster.peer_host
    scheme = "http" if settings.tls_cert_file is None else "https"
    return f"{scheme}://[{host}]:{port}" if ":" in host else f"{scheme}://{host}:{port}"


def allowed_hosts(settings: Settings) -> tuple[str, ...]:
    """The setting, and the host that a node of a cluster advertises."""
    if not settings.cluster.is_on:
        return settings.allowed_hosts
    return (*settings.allowed_hosts, client_url(settings, settings.port).partition("://")[2])


def ticket_keys(
    settings: Settings, secrets: ClusterSecrets | None
) -> Callable[[], tuple[bytes, ...]]:
    """The keys of stream tickets, read at the first ticket: then the data directory exists."""
    if secrets is not None:
        return lambda: secrets.keys(b"ctxp ticket")
    own = cache(ticket_key)
    return lambda: (own(settings.data_dir),)


def connections_max(settings: Settings) -> int:
    """The setting `connections_max`, or fewer, with a warning, if the limit of open files does not
    allow as many."""
    files_max = raise_files_limit()
    allowed = connections_within(files_max, settings.shards)
    if allowed >= settings.limits.connections_max:
        return settings.limits.connections_max
    logger.warning(
        "the limit of open files allows fewer connections",
        extra={
            "event": "connections_lowered",
            "connections_max": allowed,
            "wished": settings.limits.connections_max,
            "open_files_max": files_max,
        },
    )
    return allowed


def raise_files_limit() -> int:
    """Raise the soft limit of open files to the hard limit, which needs no privilege. Returns the
    limit in force.

    The soft limit is often 1024 for programs that use select(2); this program does not.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    try:
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    except (OSError, ValueError):
        return soft  # some systems refuse a limit above the kernel's own (macOS: "unlimited")
    return hard


def connections_within(files_max: int, shards: int) -> int:
    """The number of connections that a limit of `files_max` open files allows, at least
    CONNECTIONS_MIN.

    Files for the databases are reserved first: many clients must not make a write to disk fail.
    """
    if files_max == resource.RLIM_INFINITY:
        return 2**31
    return max(CONNECTIONS_MIN, files_max - FILES_RESERVED - FILES_PER_SHARD * shards)
