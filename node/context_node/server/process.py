"""Runs a node as a process: starts it, reports that it is ready, and stops it on a signal.

The order of a stop matters: readiness fails; the node serves for `drain_s` more, until load
balancers have noticed; it refuses new requests and finishes current ones; it stores everything and
exits with 0. A second signal exits at once.

A failed start ends with one sentence and exit code 2, and a disk failure while serving with one log
line and exit code 1. Neither shows a traceback.
"""

import asyncio
import errno
import gc
import logging
import os
import signal
import sys
from collections.abc import Collection, Coroutine, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from typing import Any

import apsw
import click
import uvloop
from aiohttp import web

from context_node import __version__
from context_node.admin import balancer
from context_node.compactors.runner import STOP_S as COMPACTORS_STOP_S
from context_node.config.settings import Settings
from context_node.contexts.api.errors import Unavailable
from context_node.contexts.api.requests import ListContexts
from context_node.http.server import HttpServer, serve
from context_node.security.api_keys import KeyRing
from context_node.security.cluster_secrets import ClusterSecrets, SecretError
from context_node.security.tls import Credentials
from context_node.server.assembly import build_compactors, build_http_api, client_url, now_ms
from context_node.server.exits import WORK_FAILED, CannotStart, stopped_by
from context_node.server.node import Node
from context_node.server.options import node_options
from context_node.server.reload import Reloaded, credentials, key_ring, reload_all, watch_files
from context_node.storage.errors import DiskFull, StorageCorrupt, StorageError
from context_node.telemetry.logs import configure_logging
from context_node.tokens import preload

logger = logging.getLogger("contextstore.process")

AFTER_CORRUPTION = (
    "The files are kept. Restore a backup, or make one of what is intact with `contextstore backup"
    " create DESTINATION --from-data-dir DIR`."
)

STOP_TIMEOUT_S = 30.0
"""Maximum time of a stop, in addition to `drain_s` and the request timeout."""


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

    def watch(self, work: Coroutine[Any, Any, None], name: str) -> "asyncio.Task[None]":
        """Start a task whose failure stops the process."""
        task = asyncio.create_task(work, name=name)
        task.add_done_callback(self._task_ended)
        return task

    def _task_ended(self, task: "asyncio.Task[None]") -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            self.failed(error)


def run_process(settings: Settings, *, warnings: Iterable[str] = (), is_dev: bool) -> int:
    """Run a node until a signal or a fatal error. Returns the exit code. Raises CannotStart."""
    configure_logging(settings.log_format, settings.log_level)
    sys.setswitchinterval(settings.switch_interval_s)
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
    """Log an error that no part of the node has expected."""
    logger.error(
        "%s",
        context.get("message"),
        exc_info=context.get("exception"),
        extra={"event": "internal_error"},
    )


async def run(settings: Settings, *, is_dev: bool) -> int:
    """As `run_process`, in the running event loop."""
    shutdown = Shutdown()
    client_tls = credentials(settings.tls_cert_file, settings.tls_key_file)
    peer_tls = credentials(
        settings.peer_tls_cert_file, settings.peer_tls_key_file, settings.peer_tls_ca_file
    )
    try:
        options = node_options(settings, peer_tls)
        node = Node(options, now_ms=now_ms, random_bytes=os.urandom, on_fatal=shutdown.failed)
    except SecretError as error:
        raise CannotStart(f"{error}.") from error
    secrets = None if node.cluster is None else node.cluster.connections.secrets
    keyring = key_ring(settings, secrets)
    # `is not None`, as an empty key ring is false but its file must be watched too.
    named: list[tuple[str, KeyRing | Credentials | ClusterSecrets | None]] = [
        ("keys", keyring),
        ("certificate", client_tls),
        ("certificate", peer_tls),
        ("cluster_secret", secrets),
    ]
    files = [Reloaded(name, one) for name, one in named if one is not None]
    listen_to_signals(shutdown, files)
    archiver, archive_metrics = None, None
    if settings.archive.is_on:
        from context_node.server.archive import connect_archive  # It loads asyncpg.

        archiver, archive_metrics = connect_archive(node, now_ms)
    compactors = build_compactors(node)
    http_api = build_http_api(node, keyring, secrets, archive_metrics, compactors)
    # Listen before the node is ready, so that probes find a live process and clients get the reason
    # for the wait.
    server = await listen(http_api, settings, client_tls)
    if node.cluster is not None:
        node.cluster.membership.advertise(client_url(settings, server.port))
    files_watch = shutdown.watch(watch_files(files), "files")
    node.health.use(
        lambda: server.environment.metrics.refused_overload,
        compactors.paused_count,
        [one for one in (client_tls, peer_tls) if one is not None],
    )
    services: list[asyncio.Task[None]] = []
    try:
        with explained_start_errors(settings):
            if node.cluster is not None:
                # At the first write, loading the vocabulary would slow all other requests, just
                # when the node has received leaderships. A single node can wait until it is used.
                await asyncio.to_thread(preload, options.defaults.tokenizer)
            await start_or_stop(node, shutdown)
        if not shutdown.requested.is_set():
            if node.admin is not None and settings.cluster.rebalance == "auto":
                balancing = balancer.run(node.admin, repair_after_s=settings.cluster.repair_after_s)
                services.append(shutdown.watch(balancing, "balancer"))
            if archiver is not None:
                services.append(shutdown.watch(archiver.run(), "archive"))
            services.append(shutdown.watch(compactors.run(), "compactors"))
            services.append(shutdown.watch(node.health.run(node.conditions), "health"))
            relieve_collector()
            await report_ready(settings, node, server, is_dev)
            await shutdown.requested.wait()
    finally:
        for task in (files_watch, *services):
            task.cancel()
        # The compactors report their unfinished runs, which needs a working node.
        await asyncio.wait([files_watch, *services], timeout=COMPACTORS_STOP_S)
        await stop(settings, node, server, shutdown)
        await asyncio.gather(files_watch, *services, return_exceptions=True)
    return WORK_FAILED if shutdown.fatal is not None else 0


def listen_to_signals(shutdown: Shutdown, files: Collection[Reloaded]) -> None:
    loop = asyncio.get_running_loop()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, shutdown.signalled, number)
    loop.add_signal_handler(signal.SIGHUP, reload_all, files)


async def listen(app: web.Application, settings: Settings, tls: Credentials | None) -> HttpServer:
    """Start the HTTP server. Raises CannotStart if it cannot listen on the address."""
    try:
        return await serve(
            app, settings.host, settings.port, None if tls is None else tls.listening
        )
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
    """Start the node, and return early if the process must stop. Raises as `Node.start`."""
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
    """Turn the errors of a start into `CannotStart`, with a message that says what to do."""
    directory = settings.data_dir
    try:
        yield
    except StorageCorrupt as error:
        raise CannotStart(f"{error}. {AFTER_CORRUPTION}") from error
    except StorageError as error:
        if isinstance(error.cause, apsw.BusyError | apsw.LockedError):
            raise CannotStart(
                f"The data directory {directory} is in use by another process. Stop it, or give"
                " another --data-dir."
            ) from error
        if isinstance(error, DiskFull):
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


COLLECTED_AFTER = (30_000, 1, 40)
"""Thresholds of the cyclic garbage collector (`gc.set_threshold`).

Requests leave almost no cycles, so a collection blocks the event loop for nothing. The first
threshold is above the objects of some hundred waiting requests, whose number swings under load. A
full collection runs after two million surviving objects. Python's own rule, that a quarter of all
objects must be new, does not help while there are few objects.
"""


def relieve_collector() -> None:
    """Exclude all existing objects from garbage collection. Modules, routes and replicas live as
    long as the process, and each scan of them would block the event loop for tens of
    milliseconds."""
    gc.collect()
    gc.freeze()
    gc.set_threshold(*COLLECTED_AFTER)


async def report_ready(settings: Settings, node: Node, server: HttpServer, is_dev: bool) -> None:
    """Log that the node serves requests, and print the banner of `contextstore dev`."""
    if is_dev:
        with suppress(Unavailable):  # a corrupt shard, which the log has reported
            contexts, is_all = await count_contexts(node)
            click.echo(banner(settings, server.url, contexts, is_all=is_all))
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


def banner(settings: Settings, url: str, contexts: int, *, is_all: bool) -> str:
    """The text that `contextstore dev` prints when the node is ready. `is_all`: whether there are
    no more than `contexts`."""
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


async def count_contexts(node: Node) -> tuple[int, bool]:
    """The number of active contexts on one page of the list, and whether there are no more."""
    views, more = await node.service.lists.list_contexts(ListContexts(limit=1000))
    return len(views), more is None


async def stop(settings: Settings, node: Node, server: HttpServer, shutdown: Shutdown) -> None:
    """Stop the node in the order of the module's docstring. A failed node does not drain, as it can
    no longer serve."""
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
