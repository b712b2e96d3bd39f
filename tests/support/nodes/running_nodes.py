"""Runs nodes in the test's process: start, stop, kill and restart.

`kill` stores nothing more and ends all threads of the node.
"""

import asyncio
import itertools
import os
import traceback
from collections.abc import Callable, Coroutine, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import msgspec
import uvloop

from context_node.config.settings import MaintenanceLimits
from context_node.contexts.api.errors import ContextNotFound
from context_node.contexts.api.requests import Append, ListContexts, NewMessage, ReadWindow
from context_node.contexts.api.results import Appended
from context_node.replication.engine import Engine
from context_node.replication.maintenance.loop import Maintenance
from context_node.replication.replica import Replica
from context_node.server.node import Node
from context_node.server.options import NodeOptions
from context_node.service.service import Service
from context_node.storage.disk import Worker
from context_node.storage.sqlite import abandon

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


class Clock:
    """A clock in Unix milliseconds that advances by one with every call, so that the same calls
    always get the same times."""

    def __init__(self, start_ms: int = 1_700_000_000_000) -> None:
        self.now_ms = start_ms

    def __call__(self) -> int:
        self.now_ms += 1
        return self.now_ms


_running: list["NodeLife"] = []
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

    async def start(self) -> "NodeLife":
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

    async def restart(self, *, hard: bool = False, **changes: Any) -> "NodeLife":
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


_texts = itertools.count(1)


def message(text: str | None = None, role: str = "user", **more: Any) -> NewMessage:
    """A message of one text part."""
    return NewMessage(
        role,
        [{"type": "text", "text": text if text is not None else f"message number {next(_texts)}"}],
        **more,
    )


async def append(service: Service, context_id: str, *texts: str, **more: Any) -> Appended:
    """Append one message per text, as one batch. Creates the context if it does not exist."""
    messages = [message(text) for text in texts or (None,)]
    return await service.appends.append(
        context_id, Append(messages, **{"create": True, "batch": len(messages) > 1, **more})
    )


async def history(service: Service, context_id: str, limit: int = 1000) -> list[dict[str, Any]]:
    """All messages of a context, parsed. `limit` is the page size."""
    found: list[dict[str, Any]] = []
    start: int | None = 1
    while start is not None:
        page = await service.reads.page(context_id, start, limit, False)
        found += [msgspec.json.decode(body) for body in page.messages]
        start = page.next_seq
    return found


def message_texts(messages: Iterable[Mapping[str, Any]]) -> list[str]:
    return [one["parts"][0]["text"] for one in messages]


async def list_ids(service: Service, limit: int = 1000, **request: Any) -> list[str]:
    """The ids of all listed contexts. `limit` is the page size."""
    found: list[str] = []
    cursor: str | None = None
    while True:
        views, cursor = await service.lists.list_contexts(
            ListContexts(limit=limit, cursor=cursor, **request)
        )
        found += [view.id for view in views]
        if cursor is None:
            return found


async def everything(service: Service, ids: Iterable[str] | None = None) -> dict[str, Any]:
    """Everything that readers can see of these contexts, by default of all: view, windows, pages,
    tail and export."""
    seen: dict[str, Any] = {}
    for context_id in await list_ids(service, status="any") if ids is None else ids:
        try:
            view = await service.reads.get_context(context_id)
        except ContextNotFound:
            seen[context_id] = None
            continue
        window = await service.windows.window(context_id, ReadWindow())
        small = await service.windows.window(
            context_id, ReadWindow(budget_tokens=max(1, view.used_tokens // 2))
        )
        pages = [
            (await service.reads.page(context_id, start, 7, start < 0)) for start in (1, 5, -1)
        ]
        tail = await service.reads.tail(context_id, 2, 5)
        export = b"".join([chunk async for chunk in service.reads.export(context_id)])
        seen[context_id] = (view, window, small, pages, tail, export)
    return seen
