"""Creates the parts of a node from its settings: the node, its archiver and its HTTP API."""

import logging
import random
import time
from collections.abc import Callable
from functools import cache
from typing import TYPE_CHECKING

from aiohttp import web
from prometheus_client import CollectorRegistry, ProcessCollector

from context_node import __version__
from context_node.compactors.runner import CompactorOptions, Compactors
from context_node.config.settings import Settings
from context_node.http.app import build_app
from context_node.security.api_keys import KeyRing
from context_node.security.cluster_secrets import ClusterSecrets
from context_node.security.ticket_key import ticket_key
from context_node.server.embedding_metrics import EmbeddingMetrics
from context_node.server.exits import CannotStart
from context_node.server.key_metrics import KeyMetrics
from context_node.server.memory import memory_limit
from context_node.server.metrics import (
    ArchiveMetrics,
    CompactorMetrics,
    HealthMetrics,
    NodeMetrics,
    ShardMetrics,
)
from context_node.server.node import Node
from context_node.server.options import (
    client_url,
    connections_within,
    http_limits,
    raise_files_limit,
)
from context_node.telemetry.tracing import TracingError, create_tracer

if TYPE_CHECKING:
    from context_node.archive.archiver import Archiver

logger = logging.getLogger("contextstore.process")


def now_ms() -> int:
    return time.time_ns() // 1_000_000


def build_archiver(
    settings: Settings, node: Node
) -> "tuple[Archiver, ArchiveMetrics] | tuple[None, None]":
    """Connect a node to its archive. Returns the archiver and its metrics; None without one."""
    if settings.has_archive:
        from context_node.server.archive import connect_archive

        return connect_archive(settings, node, now_ms)
    if settings.archive_tail_keep is not None:
        reason = "archive_tail_keep has no effect without an archive; set archive_postgres_file"
        logger.warning("a setting is ignored", extra={"event": "setting_ignored", "reason": reason})
    return None, None


def build_compactors(settings: Settings, node: Node) -> Compactors:
    """The compactors that run outside the state machine."""
    return Compactors(
        node.runs,
        node.service.writes.compact,
        node.service.inlining.with_files,
        CompactorOptions(settings.compactor_keys_dir, settings.compactions_max),
        now_ms=now_ms,
        jitter=random.random,
    )


def build_http_api(
    settings: Settings,
    node: Node,
    keyring: KeyRing | None,
    secrets: ClusterSecrets | None,
    archive_metrics: ArchiveMetrics | None,
    compactors: Compactors,
) -> web.Application:
    registry = CollectorRegistry()
    ProcessCollector(registry=registry)
    registry.register(NodeMetrics(node, settings.memory_limit or memory_limit()))
    registry.register(ShardMetrics(node.shards))
    registry.register(HealthMetrics(node))
    registry.register(CompactorMetrics(compactors, node.runs.due))
    registry.register(KeyMetrics(keyring, node.admission.rates, node.shards))
    registry.register(EmbeddingMetrics(node.embeddings))
    if archive_metrics is not None:
        registry.register(archive_metrics)
    try:
        tracer = create_tracer(settings.node_name, __version__)
    except TracingError as error:
        raise CannotStart(str(error)) from error
    return build_app(
        node.service,
        version=__version__,
        node_name=settings.node_name,
        limits=http_limits(settings, connections_max(settings)),
        admission=node.admission,
        keyring=keyring,
        open_mode=settings.open_mode,
        registry=registry,
        cors_origins=settings.cors_origins,
        host=settings.host,
        allowed_hosts=allowed_hosts(settings),
        access_log=settings.access_log,
        tracer=tracer,
        admin=node.admin,
        overview=node.overview,
        ticket_keys=ticket_keys(settings, secrets),
    )


def allowed_hosts(settings: Settings) -> tuple[str, ...]:
    """The setting, and the host that a node of a cluster advertises."""
    if not settings.is_clustered:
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
    if allowed >= settings.connections_max:
        return settings.connections_max
    logger.warning(
        "the limit of open files allows fewer connections",
        extra={
            "event": "connections_lowered",
            "connections_max": allowed,
            "wished": settings.connections_max,
            "open_files_max": files_max,
        },
    )
    return allowed
