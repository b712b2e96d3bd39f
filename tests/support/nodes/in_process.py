"""Runs a node in the test's process: start, stop, kill and restart.

    node = await life(tmp_path).start()       # the test stops or kills it
    async with running(tmp_path) as node: …   # it stops at the end
    async with served(tmp_path) as one: …     # the same, with its HTTP API

`kill` stores nothing more and ends all threads of the node.
"""

import asyncio
import os
import time
import traceback
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, cast

import aiohttp
import pytest
import uvloop

from context_node.base.config.settings import MaintenanceLimits
from context_node.base.security.api_keys import KeyRing
from context_node.cluster.replication.engine import Engine
from context_node.cluster.replication.maintenance.loop import Maintenance
from context_node.cluster.replication.replica import Replica
from context_node.http.app import build_app
from context_node.http.server import serve
from context_node.server.node import Node
from context_node.server.options import NodeOptions
from context_node.service.service import Service
from context_node.storage.disk import Worker
from context_node.storage.sqlite import abandon
from support.api.controlled_service import ControlledService
from support.api.http_api import Api
from support.api.service_calls import list_ids
from support.machine import coroutines

DEADLINE_S = 120.0

SHARDS = 2
"""Number of shards unless a test asks for another. Each costs a database at every start."""

BY_HAND = MaintenanceLimits(interval_s=1e6)
"""Limits under which maintenance runs only when a test starts it."""

EAGER = MaintenanceLimits(
    dirty_age_s_max=0.0,
    flush_bytes=2_000,
    shard_log_bytes_max=10_000,
    node_log_bytes_max=50_000,
    interval_s=0.001,
)
"""Limits under which maintenance flushes and truncates all the time."""


def run(work: Coroutine[Any, Any, None], deadline_s: float = DEADLINE_S) -> None:
    """Run a test's coroutine on the event loop that the node runs on in production."""

    async def bounded() -> None:
        try:
            async with asyncio.timeout(deadline_s):
                await work
        except BaseException:
            # Print the error now, in case the cleanup below hangs.
            traceback.print_exc()
            # A node that still runs would keep the loop from closing, and pytest would never report
            # the failure.
            for each in list(_running):
                with suppress(Exception):
                    await each.kill()
            raise
        finally:
            _running.clear()

    with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
        runner.run(bounded())


def now_ms() -> int:
    return time.time_ns() // 10**6


class Clock:
    """A clock in Unix milliseconds that advances by one with every call, so that the same calls
    always get the same times."""

    def __init__(self, start_ms: int = 1_700_000_000_000) -> None:
        self.now_ms = start_ms

    def __call__(self) -> int:
        self.now_ms += 1
        return self.now_ms


_running: list[NodeLife] = []
"""The running nodes of the current test."""


@dataclass
class NodeLife:
    """A data directory and the node that runs on it. Call `start` first."""

    options: NodeOptions
    clock: Callable[[], int] = field(default_factory=Clock)
    random_bytes: Callable[[int], bytes] = os.urandom
    make_worker: Callable[[asyncio.AbstractEventLoop, str], Worker] = Worker
    fatal: list[BaseException] = field(default_factory=list)
    node: Node = field(init=False)

    async def start(self) -> NodeLife:
        """Start a new node on the data directory. Raises the errors of `Node.start`."""
        self.node = Node(
            self.options,
            now_ms=self.clock,
            random_bytes=self.random_bytes,
            on_fatal=self.fatal.append,
            make_worker=self.make_worker,
        )
        self._forget()
        _running.append(self)
        await self.node.start()
        return self

    @property
    def service(self) -> Service:
        return self.node.service

    @property
    def engine(self) -> Engine:
        assert self.node.store.engine is not None
        return self.node.store.engine

    @property
    def maintenance(self) -> Maintenance:
        assert self.node.maintenance is not None
        return self.node.maintenance

    @property
    def replicas(self) -> list[Replica]:
        return list(self.engine.replicas.values())

    async def stop(self) -> None:
        """Stop the node as on SIGTERM. A fatal error since its start fails the test."""
        await self.node.stop()
        self._forget()
        assert not self.fatal, self.fatal

    async def kill(self) -> None:
        """Close everything without storing more data. A running job of a worker still finishes, as
        a write in the kernel does. Does nothing if the node is dead already."""
        self._forget()
        if not self.node._maintenance_worker.is_closed:
            await kill(self.node)

    def _forget(self) -> None:
        _running[:] = [each for each in _running if each is not self]

    async def restart(self, *, hard: bool = False, **changes: Any) -> NodeLife:
        """Stop the node (with `hard` kill it) and start it again, with changed options if any are
        given."""
        await (self.kill() if hard else self.stop())
        self.options = replace(self.options, **changes)
        return await self.start()

    def forget_all(self) -> None:
        """Drop every context that has no unstored changes from memory, as a full cache does."""
        for replica in self.replicas:
            contexts, dirty = replica.machine.contexts, replica.machine.changes.contexts
            for context_id in [context_id for context_id in contexts if context_id not in dirty]:
                del contexts[context_id]

    async def vacuum(self) -> None:
        """Remove purged data from the files. Like the node, it repeats a vacuum that a concurrent
        write has left incomplete."""
        await self.maintenance.vacuum.run()
        while self.maintenance.vacuum.is_due:
            await self.maintenance.vacuum.run()

    async def flush_all(self) -> None:
        """Store the changes of every replica. Like the node, it waits for a checkpoint that is
        under way, which has the database's write lock."""
        for replica in self.replicas:
            await self.maintenance.flush(replica)


async def kill(node: Node) -> None:
    """See `NodeLife.kill`."""
    engine, log = node.store.engine, node.store.log
    if engine is not None:
        # Makes the engine ignore outcomes that still arrive.
        engine.writer.failure = engine.failure or RuntimeError("killed")
    node.state.close("killed")  # Or a balancer would take its replicas for lost, and remove them.
    node.shards.close("killed")
    await node._end_tasks()
    if node.cluster is not None:
        await node.cluster.connections.stop()
    node._maintenance_worker.close()
    if engine is not None:
        engine.close()
        for replica in engine.replicas.values():
            replica.fail("killed")
            abandon(replica.store._database)
    if log is not None:
        abandon(log._file.database)
        log._file.unlock()
    node.store.engine = node.store.log = None


def options(data_dir: Path | str, **changes: Any) -> NodeOptions:
    """Options for a small node, with these `changes`."""
    return NodeOptions(data_dir=Path(data_dir), **{"shards": SHARDS, **changes})


def life(data_dir: Path | str, **changes: Any) -> NodeLife:
    """A node on `data_dir` that is not started yet."""
    return NodeLife(options(data_dir, **changes))


@asynccontextmanager
async def running(
    data_dir: Path | str, clock: Callable[[], int] | None = None, **changes: Any
) -> AsyncIterator[NodeLife]:
    """Run a node until the block ends."""
    node = await NodeLife(options(data_dir, **changes), clock or Clock()).start()
    try:
        yield node
    finally:
        await node.stop()


def call_with_node(pyfuncitem: pytest.Function) -> bool | None:
    """For the hook `pytest_pyfunc_call`: runs a coroutine, and the node of its fixture `node`."""
    test, node = pyfuncitem.obj, pyfuncitem.funcargs.get("node")

    async def with_node(**arguments: object) -> None:
        assert isinstance(node, NodeLife)
        await node.start()
        try:
            await test(**arguments)
        finally:
            await node.stop()

    if isinstance(node, NodeLife):
        pyfuncitem.obj = with_node
    return coroutines.pytest_pyfunc_call(pyfuncitem)


@asynccontextmanager
async def http_api(
    service: Service | ControlledService | None = None, **of_app: Any
) -> AsyncIterator[Api]:
    """Run a server for `service` on a free port; by default for that of a new node. It needs no key
    unless `keyring` is given."""
    of_app.setdefault("open_mode", "keyring" not in of_app)
    service = service or ControlledService()
    async with AsyncExitStack() as stack:
        if isinstance(service, ControlledService):
            folder = stack.enter_context(TemporaryDirectory())
            node = await stack.enter_async_context(running(folder, shards=1, **service.options))
            service.node = node.node
        app = build_app(cast(Service, service), version="0.0.0", **of_app)
        server = await serve(app, "127.0.0.1", 0)
        stack.push_async_callback(server.stop)
        async with aiohttp.ClientSession(auto_decompress=False) as session:
            yield Api(server, session)


@dataclass
class Served:
    node: NodeLife
    api: Api
    clock: Clock

    @property
    def url(self) -> str:
        return self.api.server.url

    async def ask(self, method: str, path: str, body: Any = None) -> Any:
        """The JSON of a successful request to a path below /v1."""
        response = await self.api.call(method, f"/v1{path}", body)
        assert response.status < 300, response.body
        return response.json if response.body else None

    async def chat(self, context_id: str, *texts: str, **settings: Any) -> None:
        await self.ask("PUT", f"/contexts/{context_id}", settings)
        for text in texts:
            message = {"role": "user", "content": text}
            await self.ask("POST", f"/contexts/{context_id}/messages", {"message": message})

    async def fork(self, source_id: str, **body: Any) -> str:
        return str((await self.ask("POST", f"/contexts/{source_id}/fork", body))["id"])

    async def purge(self, context_id: str) -> None:
        await self.ask("DELETE", f"/contexts/{context_id}?purge=true")

    async def ids(self) -> set[str]:
        return set(await list_ids(self.node.service, status="any"))


@asynccontextmanager
async def served(
    path: Path, clock: Clock | None = None, keyring: KeyRing | None = None, **changes: Any
) -> AsyncIterator[Served]:
    """Run a node with its HTTP API, and a clock that the test moves."""
    clock, keys = clock or Clock(), {"keyring": keyring} if keyring else {}
    async with (
        running(path, clock, **changes) as node,
        http_api(node.service, overview=node.node.overview, **keys) as api,
    ):
        yield Served(node, api, clock)


@asynccontextmanager
async def node_api(data_dir: Path, *, shards: int = SHARDS, **of_app: Any) -> AsyncIterator[Api]:
    """Run a node with the real time, for tests that need only its HTTP API."""
    async with (
        running(data_dir, now_ms, shards=shards) as node,
        http_api(node.service, **of_app) as api,
    ):
        yield api
