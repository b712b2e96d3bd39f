"""Runs a node as a server process, with its HTTP API and background jobs, until a signal stops it.

On SIGTERM or SIGINT, the node fails its readiness probe but keeps serving for `drain_s` seconds, so
that load balancers can react. It then finishes the running requests, flushes its data and exits
with code 0. A second signal ends it immediately.

A failed start exits with code 2, and a disk failure while serving exits with code 1. Both print a
short message instead of a traceback.

API keys, certificates and the cluster secret are reloaded when their files change.
"""

import asyncio
import errno
import gc
import logging
import os
import random
import signal
import socket
import sys
import time
from collections.abc import Callable, Collection, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import apsw
import click
import uvloop
from aiohttp import web
from prometheus_client import CollectorRegistry

from context_node import __version__, vocabularies
from context_node.base.config.settings import Settings, listen_host
from context_node.base.memory_limit import memory_limit
from context_node.base.security.api_keys import KeyFileError, KeyRing, keys_from_environment
from context_node.base.security.cluster_secrets import ClusterSecrets, SecretError
from context_node.base.security.files import Reloadable
from context_node.base.security.tls import Credentials, TlsError, TlsFiles
from context_node.base.telemetry.logs import configure_logging
from context_node.base.telemetry.tracing import TracingError, create_tracer
from context_node.base.timers import coalesced
from context_node.cluster.nodes.members import address
from context_node.control.admin import balancer
from context_node.control.health.services import OutsideService
from context_node.http.app import build_app
from context_node.http.environment import HttpCounts
from context_node.http.server import HttpServer, serve
from context_node.jobs.summaries.runner import STOP_S as COMPACTORS_STOP_S
from context_node.jobs.summaries.runner import Compactors
from context_node.server.connections import connection_limits, stream_bytes, stream_memory
from context_node.server.exits import WORK_FAILED, CannotStart, stopped_by
from context_node.server.memory import free_memory, tune_allocator, watch_memory
from context_node.server.metrics import node_registry
from context_node.server.node import Node, Tasks
from context_node.server.options import NodeOptions, node_options
from context_node.state.api.errors import Unavailable
from context_node.state.api.requests import ListContexts
from context_node.storage.disk import REAL_DISK
from context_node.storage.errors import DiskFull, OtherVersion, StorageCorrupt, StorageError
from context_windows.models.catalog import model_profile

logger = logging.getLogger("contextstore.process")

SWITCH_INTERVAL_S = 0.0005
"""The value for `sys.setswitchinterval`. It is a tenth of Python's default, so that a worker thread
holding the GIL delays the event loop less."""
AFTER_CORRUPTION = (
    "The files are kept. Restore a backup, or make one of what is intact with `contextstore backup"
    " create DESTINATION --from-data-dir DIR`."
)

STOP_TIMEOUT_S = 30.0
"""How long a graceful shutdown may take before the process exits by force. The setting `drain_s`
and the request timeout are added to this time."""

# A burst of a few hundred requests allocates fewer objects than the first value. The other two
# delay a full collection until two million objects have survived.
GC_THRESHOLDS = (30_000, 1, 40)
"""Arguments for `gc.set_threshold` that make Python's garbage collector run rarely. A collection
blocks the event loop and frees little, because requests leave almost no reference cycles."""


@dataclass(slots=True)
class Shutdown:
    """Whether the process must stop, and the fatal error if there was one."""

    requested: asyncio.Event = field(default_factory=asyncio.Event)
    fatal: BaseException | None = None

    def signalled(self, number: int) -> None:
        if self.requested.is_set():
            # Acknowledged writes are in the fsynced log. An immediate exit only makes the next
            # start longer.
            os._exit(stopped_by(number))
        logger.info("stopping", extra={"event": "stopping", "signal": signal.Signals(number).name})
        self.requested.set()

    def failed(self, error: BaseException) -> None:
        if self.fatal is None:
            self.fatal = error
            reason = str(error) or type(error).__name__
            if isinstance(error, StorageCorrupt):
                reason += f". {AFTER_CORRUPTION}"
            logger.critical("the node failed", extra={"event": "node_failed", "reason": reason})
        self.requested.set()


def run_process(settings: Settings, *, warnings: Iterable[str] = (), is_dev: bool) -> int:
    """Run a node until a signal or a fatal error. Returns the exit code. Raises CannotStart."""
    configure_logging(settings.log_format, settings.log_level)
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    tune_allocator(settings.memory_limit or memory_limit())
    if settings.archive.tail_keep is not None and not settings.archive.is_on:
        unused = "archive_tail_keep has no effect without an archive; set archive_postgres_file"
        warnings = (*warnings, unused)
    for warning in warnings:
        logger.warning(
            "a setting is ignored", extra={"event": "setting_ignored", "reason": warning}
        )
    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.get_loop().set_exception_handler(log_internal_error)
        return runner.run(run(settings, is_dev=is_dev))


def log_internal_error(_loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """Log an unhandled exception. This is the event loop's exception handler."""
    logger.error(
        "%s",
        context.get("message"),
        exc_info=context.get("exception"),
        extra={"event": "internal_error"},
    )


async def run(settings: Settings, *, is_dev: bool) -> int:
    """Run a node in the current event loop until a signal or a fatal error. Returns the exit code.
    Raises `CannotStart`."""
    shutdown = Shutdown()
    try:
        client_tls = credentials(settings.tls_cert_file, settings.tls_key_file)
        peer_tls = credentials(
            settings.peer_tls_cert_file, settings.peer_tls_key_file, settings.peer_tls_ca_file
        )
        options = node_options(settings, peer_tls)
        node = Node(options, now_ms=now_ms, random_bytes=os.urandom, on_fatal=shutdown.failed)
    except (TlsError, SecretError) as error:
        raise CannotStart(f"{error}.") from error
    secrets = None if node.cluster is None else node.cluster.connections.secrets
    keyring = key_ring(settings, secrets)
    files = reloadable_files(keyring, client_tls, peer_tls, secrets)
    handle_signals(shutdown, files)
    compactors = build_compactors(node, keyring)
    registry, archiver = node_registry(node, keyring, compactors), None
    if settings.archive.is_on:
        from context_node.server.archive import connect_archive  # It loads asyncpg.

        archiver = connect_archive(node, registry)
    node.services[OutsideService.SUMMARIES] = compactors.health
    http_api = build_http_api(node, keyring, registry)
    # Listen before the node is ready, so that probes find a live process and clients get the reason
    # for the wait.
    server = await listen(http_api, settings, client_tls)
    if node.cluster is not None:
        node.cluster.membership.advertise(client_url(settings, server.port))
    tasks = Tasks(lambda _task, error: shutdown.failed(error))
    tasks.spawn(watch_files(files), "files")
    beyond = memory_beyond_limit(options, server.environment.metrics)
    tasks.spawn(watch_memory(options.memory_bytes, node.windows.release, beyond), "memory")
    node.admission.queue.free_bytes = free_memory(options.memory_bytes, beyond)
    node.health.use(
        lambda: server.environment.refused_overload,
        [one for one in (client_tls, peer_tls) if one is not None],
    )
    try:
        with explained_start_errors(settings):
            await warm_up(node)
            await start_or_stop(node, shutdown)
        if not shutdown.requested.is_set():
            if node.admin is not None and settings.cluster.rebalance == "auto":
                balancing = balancer.run(node.admin, repair_after_s=settings.cluster.repair_after_s)
                tasks.spawn(balancing, "balancer")
            if archiver is not None:
                tasks.spawn(archiver.run(), "archive")
            tasks.spawn(compactors.run(), "compactors")
            tasks.spawn(node.health.run(node.conditions), "health")
            tune_garbage_collector()
            await report_ready(settings, node, server, is_dev)
            notify_systemd()
            await shutdown.requested.wait()
    finally:
        cancelling = asyncio.create_task(tasks.cancel())
        # The compactors report their unfinished runs, which needs a working node.
        await asyncio.wait([cancelling], timeout=COMPACTORS_STOP_S)
        await stop(settings, node, server, shutdown)
        await cancelling
    return WORK_FAILED if shutdown.fatal is not None else 0


def memory_beyond_limit(options: NodeOptions, counts: HttpCounts) -> Callable[[], int]:
    """Return a function that says how many bytes the node may use beyond its memory limit.

    If that limit is only assumed, streams come on top of it, and so do not empty the caches. Their
    peak counts, because a heap seldom shrinks.
    """
    room_bytes, each_bytes = stream_memory(options) - options.memory_bytes, stream_bytes(options)
    return lambda: min(room_bytes, counts.streams_peak * each_bytes)


def now_ms() -> int:
    return time.time_ns() // 1_000_000


async def warm_up(node: Node) -> None:
    """Preload the table of known models and the default tokenizer, so that the first requests do
    not wait for them."""
    model_profile("any")  # The first call reads the table of models, for 0.1 s.
    await vocabularies.load(node.options.defaults.tokenizer)


def build_compactors(node: Node, keyring: KeyRing | None) -> Compactors:
    return Compactors(
        node.runs,
        node.service.compactions.compact,
        node.service.files.with_files,
        node.options.compactors,
        now_ms=node.clock.now_ms,
        jitter=random.random,
        tenant_of=(lambda _: "") if keyring is None else keyring.tenant_of,
    )


def build_http_api(
    node: Node, keyring: KeyRing | None, registry: CollectorRegistry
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
        limits=connection_limits(settings),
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
        ticket_keys=node.signing_keys,
    )


def client_url(settings: Settings, port: int) -> str:
    """Return the URL that a node advertises to clients. `port` is the one that it listens on."""
    cluster = settings.cluster
    if cluster.client_url is not None:
        return cluster.client_url
    host = settings.host
    if host in ("0.0.0.0", "::"):
        host = address(cluster.peer_address)[0] if cluster.peer_address else cluster.peer_host
    scheme = "http" if settings.tls_cert_file is None else "https"
    return f"{scheme}://[{host}]:{port}" if ":" in host else f"{scheme}://{host}:{port}"


def allowed_hosts(settings: Settings) -> tuple[str, ...]:
    """Return the setting `allowed_hosts`, plus the host that a node in a cluster advertises to
    clients."""
    if not settings.cluster.is_on:
        return settings.allowed_hosts
    return (*settings.allowed_hosts, client_url(settings, settings.port).partition("://")[2])


async def listen(app: web.Application, settings: Settings, tls: Credentials | None) -> HttpServer:
    """Start the HTTP server. Raises CannotStart if it cannot listen on the address."""
    host = listen_host(settings.host, settings.port, dual_stack=settings.cluster.dual_stack)
    try:
        return await serve(app, host, settings.port, None if tls is None else tls.listening)
    except OSError as error:
        where = f"{settings.host}:{settings.port}"
        if error.errno == errno.EADDRINUSE:
            raise CannotStart(
                f"Port {settings.port} on {settings.host} is in use. Stop the process that listens"
                " there, or give another --port."
            ) from error
        if error.errno == errno.EACCES:
            raise CannotStart(
                f"This user may not listen on {where}: ports below 1024 need a privilege. Give"
                " another --port."
            ) from error
        raise CannotStart(
            f"Cannot listen on {where}: {error.strerror or error}. Check --host and --port."
        ) from error


async def start_or_stop(node: Node, shutdown: Shutdown) -> None:
    """Start the node, but give up early if a shutdown is requested meanwhile. Errors from
    `Node.start` propagate."""
    starting = asyncio.ensure_future(node.start())
    stopping = asyncio.ensure_future(shutdown.requested.wait())
    try:
        await asyncio.wait({starting, stopping}, return_when=asyncio.FIRST_COMPLETED)
        if starting.done():
            starting.result()
    finally:
        for task in (starting, stopping):
            task.cancel()
        await asyncio.gather(starting, stopping, return_exceptions=True)


@contextmanager
def explained_start_errors(settings: Settings) -> Iterator[None]:
    """Convert startup errors to `CannotStart`, with a message that tells the user what to do."""
    directory = settings.data_dir
    try:
        yield
    except StorageCorrupt as error:
        raise CannotStart(f"{error}. {AFTER_CORRUPTION}") from error
    except OtherVersion as error:
        raise CannotStart(f"{error}. Nothing was changed.") from error
    except StorageError as error:
        if isinstance(error.cause, apsw.BusyError | apsw.LockedError):
            raise CannotStart(
                f"The data directory {directory} is in use by another process. Stop it, or give"
                " another --data-dir."
            ) from error
        if isinstance(error, DiskFull):
            REAL_DISK.drop_ballast(str(directory))  # For the next start.
            raise CannotStart(
                f"The disk of {directory} is full. Free some space and start again; no data was"
                " lost."
            ) from error
        if isinstance(error.cause, apsw.CantOpenError | apsw.ReadOnlyError | PermissionError):
            raise CannotStart(
                f"The data directory {directory} cannot be written: {error.cause}. Check its owner"
                " and permissions."
            ) from error
        raise CannotStart(f"The data directory {directory} cannot be used: {error}.") from error
    except OSError as error:
        raise CannotStart(
            f"The data directory {directory} cannot be used: {error.strerror or error}. Check"
            " --data-dir."
        ) from error
    except RuntimeError as error:  # a peer address in use, a refused join, an unsafe SQLite
        raise CannotStart(str(error)) from error


def tune_garbage_collector() -> None:
    """Exclude all existing objects from garbage collection. Modules, routes and replicas live as
    long as the process, and each scan of them would block the event loop for tens of
    milliseconds."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(*GC_THRESHOLDS)


async def report_ready(settings: Settings, node: Node, server: HttpServer, is_dev: bool) -> None:
    """Log that the node serves requests, and print the banner of `contextstore dev`."""
    if is_dev:
        with suppress(Unavailable):  # a corrupt shard, which the log has reported
            views, cursor = await node.service.lists.list_contexts(ListContexts(limit=1000))
            click.echo(banner(settings, server.url, len(views), is_all=cursor is None))
    logger.info(
        "ready",
        extra={
            "event": "ready",
            "url": server.url,
            "data_dir": str(settings.data_dir),
            "version": __version__,
            "open_mode": settings.open_mode,
        },
    )


def notify_systemd() -> None:
    """Tell systemd that the node is ready, if it runs as a `Type=notify` service. See
    sd_notify(3)."""
    if path := os.environ.get("NOTIFY_SOCKET"):
        # A container may inherit the variable without the socket.
        with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
            # A leading @ stands for Linux's abstract socket namespace.
            systemd.sendto(b"READY=1", "\0" + path[1:] if path.startswith("@") else path)


def banner(settings: Settings, url: str, contexts: int, *, is_all: bool) -> str:
    """Return the text that `contextstore dev` prints when the node is ready. `contexts` is the
    number of stored contexts: exact if `is_all`, and otherwise a lower bound."""
    held = f"{contexts:,}" if is_all else f"more than {contexts - 1:,}"
    word = "context" if contexts == 1 and is_all else "contexts"
    access = "clients with an API key"
    if settings.open_mode:
        access = "any client that can connect (--open)"
        if settings.on_loopback:
            access = "any client on this machine (no API key)"
    key = "" if settings.open_mode else " -H 'Authorization: Bearer '$KEY"
    return f"""
Context Store {__version__} is ready.

  URL     {url}  (API reference: {url}/docs)
  Data    {settings.data_dir.resolve()}, {held} {word}
  Access  {access}

Try it:

  curl -X POST '{url}/v1/contexts/hello/messages?create=true'{key} \\
    -H 'Content-Type: application/json' \\
    -d '{{"message": {{"role": "user", "content": "Hi there"}}}}'
  curl {url}/v1/contexts/hello/context{key}

Ctrl-C stops it.
"""


async def stop(settings: Settings, node: Node, server: HttpServer, shutdown: Shutdown) -> None:
    """Drain and stop the HTTP server, then stop the node. A failed node is not drained, because it
    can no longer serve."""
    was_ready = node.state.is_ready
    if shutdown.fatal is None:
        node.health.note_stop()
    node.state.close("The node is stopping.")
    try:
        async with asyncio.timeout(
            settings.drain_s + STOP_TIMEOUT_S + settings.limits.request_timeout_s
        ):
            await server.stop(settings.drain_s if was_ready and shutdown.fatal is None else 0.0)
            await node.stop(shutdown.fatal)
    except TimeoutError:
        logger.error("the stop took too long", extra={"event": "stop_timed_out"})
        os._exit(WORK_FAILED)
    logger.info("stopped", extra={"event": "stopped"})


FILES_POLL_S = 1.0
"""How often the node checks whether the files with its API keys, certificates or cluster secret
have changed."""


def credentials(
    certificate: Path | None, key: Path | None, authority: Path | None = None
) -> Credentials | None:
    """Load the TLS credentials of a port, or return None without TLS. Raises `TlsError`."""
    if certificate is None or key is None:
        return None
    return Credentials(TlsFiles(certificate, key, authority))


def key_ring(settings: Settings, secrets: ClusterSecrets | None) -> KeyRing | None:
    """Load the API keys that the node accepts: the configured keys, and those derived from the
    cluster's shared secret. Returns None if authentication is off. Raises `CannotStart` if a key or
    its file is invalid."""
    if settings.open_mode:
        return None
    try:
        given = keys_from_environment(settings.api_keys)
        derived = tuple if secrets is None else secrets.api_keys
        ring = KeyRing(settings.api_keys_file, given, derived)
    except (KeyFileError, ValueError) as error:
        raise CannotStart(f"{error}.") from error
    if secrets is not None:
        secrets.on_change(ring.refresh)
    return ring


@dataclass(slots=True)
class Reloaded:
    """Reloads keys, certificates or secrets from their files, and logs the result. If the new files
    are invalid, the last valid content stays in use."""

    name: str
    held: Reloadable
    complaint: str = ""
    """The error from the last attempt to reload a key or certificate file, or empty if it
    succeeded. Kept to avoid logging the same error repeatedly."""

    def reload(self, *, only_if_changed: bool) -> None:
        """Reload the keys, certificate or secret from disk, and log whether that worked."""
        try:
            if only_if_changed:
                was_read = self.held.reload_if_changed()
            else:
                self.held.reload()
                was_read = True
        except (KeyFileError, TlsError, SecretError) as error:
            if str(error) != self.complaint:
                self.complaint = str(error)
                logger.error(
                    "the changed files are not valid",
                    extra={"event": f"{self.name}_not_reloaded", "reason": self.complaint},
                )
            return
        self.complaint = ""
        if was_read:
            match self.held:
                case KeyRing():
                    logger.info(
                        "reloaded the API keys",
                        extra={"event": "keys_reloaded", "keys": len(self.held)},
                    )
                case ClusterSecrets():
                    logger.info(
                        "reloaded the cluster secret",
                        extra={"event": "cluster_secret_reloaded", "secrets": len(self.held)},
                    )
                case Credentials():
                    logger.info("reloaded the certificate", extra={"event": "certificate_reloaded"})


def reloadable_files(
    keyring: KeyRing | None,
    client_tls: Credentials | None,
    peer_tls: Credentials | None,
    secrets: ClusterSecrets | None,
) -> list[Reloaded]:
    """List the credentials that the node should reload when their files change."""
    # `is not None`, as an empty key ring is false but its file must be watched too.
    named: list[tuple[str, Reloadable | None]] = [
        ("keys", keyring),
        ("certificate", client_tls),
        ("certificate", peer_tls),
        ("cluster_secret", secrets),
    ]
    return [Reloaded(name, one) for name, one in named if one is not None]


def handle_signals(shutdown: Shutdown, files: Collection[Reloaded]) -> None:
    """Stop on SIGTERM and SIGINT, and reload keys and certificates on SIGHUP."""
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, shutdown.signalled, number)
    loop.add_signal_handler(signal.SIGHUP, reload_all, files)


def reload_all(files: Collection[Reloaded]) -> None:
    for one in files:
        one.reload(only_if_changed=False)


async def watch_files(files: Collection[Reloaded]) -> None:
    """Reload API keys, certificates and secrets whenever their files change, until cancelled.
    Returns at once if `files` is empty."""
    while files:
        await asyncio.sleep(coalesced(FILES_POLL_S))
        for one in files:
            one.reload(only_if_changed=True)
