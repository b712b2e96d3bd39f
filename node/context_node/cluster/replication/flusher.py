"""Writes a replica's in-memory changes to its database (a *flush*), and tracks up to which log
entry they are written and fsynced.

    await replica.flusher.stored()    # before a read of the database that needs all changes

Apart from such reads, `maintenance` decides when to flush and checkpoint.

Invariant: `machine.changes` contains exactly the changes of the entries after `stored_index`.
"""

import asyncio
from collections.abc import Callable
from typing import Protocol

from context_node.state.api.errors import Unavailable
from context_node.state.apply.machine import Machine
from context_node.storage.databases.prepared_rows import Step
from context_node.storage.databases.rows import state_changes
from context_node.storage.databases.state_store import StateStore
from context_node.storage.errors import StorageCorrupt, StorageError

FLUSH_PREPARATIONS = 3
"""New messages are compressed in the background before they are written to the database, and more
may arrive in that time. After this many passes, the rest are compressed during the write, which
blocks the event loop."""

SLICE_BYTES, THREAD_ABOVE_BYTES = 8 << 10, 64 << 10
"""Before messages are written to the database, they are compressed at `SLICE_BYTES` per event loop
iteration. Only a message above `THREAD_ABOVE_BYTES` is compressed in a thread, because for smaller
ones a thread costs more than it saves."""


class Source(Protocol):
    """The attributes of a `Replica` that its `Flusher` reads."""

    applied_index: int
    applied_term: int
    conf_state: bytes
    failure: str | None


class Flusher:
    """Writes a replica's in-memory changes to its database, which must be up to date when this
    object is created. `on_storage_error` is called if such a write fails while a request waits for
    it."""

    def __init__(
        self,
        machine: Machine,
        store: StateStore,
        source: Source,
        on_storage_error: Callable[[StorageError], None],
    ) -> None:
        self.stored_index = source.applied_index
        """The newest entry whose effects were written to the database, maybe without a sync."""
        self.stored_term = source.applied_term
        self.durable_index = source.applied_index
        """The newest entry whose effects the database has synced. The log may be truncated up to
        here (P7)."""
        self.durable_term = source.applied_term
        self.members_index = source.applied_index
        """Log index of the newest change to the shard's set of replicas. The database is fsynced up
        to here soon. Otherwise, after a crash, the replica might not know that the change was
        committed, and use the old set."""
        self.lock = asyncio.Lock()
        """Held while a worker checkpoints, vacuums or hashes the database. No flush may run
        then."""
        self.dirty_since: float | None = None
        """Since when the replica has had changes that are not written to its database, in the event
        loop's time; None if it has none."""
        self._machine = machine
        self._store = store
        self._source = source
        self._on_storage_error = on_storage_error

    @property
    def has_changes(self) -> bool:
        """Whether the database lacks effects of applied entries."""
        return self.stored_index < self._source.applied_index

    def note_changes(self, now: float) -> None:
        """Record that the replica has unflushed changes. `now` is the event loop's time."""
        if self.dirty_since is None:
            self.dirty_since = now

    def note_members(self, index: int) -> None:
        """Record that the replica has applied a membership change at entry `index`."""
        self.members_index = index

    def note_durable(self, index: int, term: int) -> None:
        """Record that the database has fsynced everything up to entry `index` of `term`."""
        self.durable_index, self.durable_term = index, term

    async def stored(self) -> None:
        """Write all of the replica's in-memory changes to its database, so that a following query
        sees them. Waits for any job that is using the database. Raises `Unavailable`."""
        if self._source.failure is None and not self.has_changes:
            return
        async with self.lock:
            await self.store_all()

    async def store_all(self) -> None:
        """Write all applied changes to the database. The caller must hold `lock`. Raises
        `Unavailable`."""
        await self.prepare()
        if self._source.failure is not None:
            raise Unavailable(self._source.failure)
        try:
            self.flush()
        except StorageError as error:
            self._on_storage_error(error)
            if isinstance(error, StorageCorrupt):
                raise
            raise Unavailable(
                "The node cannot write to its disk, which this read requires; try again later.",
                retry_after_s=1,
            ) from error

    async def prepare(self, after_slice: Callable[[], object] = lambda: None) -> None:
        """Compress and index pending messages in small steps, so that a large flush blocks the
        event loop only briefly. The caller must hold `lock`."""
        for _ in range(FLUSH_PREPARATIONS):
            if not (steps := self.steps()):
                return
            sliced_bytes = 0
            for size_bytes, run in steps:
                if size_bytes > THREAD_ABOVE_BYTES:
                    await asyncio.to_thread(run)
                    continue
                run()
                if (sliced_bytes := sliced_bytes + size_bytes) >= SLICE_BYTES:
                    sliced_bytes = 0
                    after_slice()
                    await asyncio.sleep(0)

    def steps(self) -> list[Step]:
        """Return the jobs that compress and index new messages before they are written to the
        database; empty if there is too little work to be worth doing ahead."""
        return self._store.prepared.steps_for(self._machine.changes)

    def flush(self) -> None:
        """Write the replica's in-memory changes and its applied index to its database, in one
        transaction. This needs no fsync, because after a crash the changes are replayed from the
        Raft log."""
        if not self.has_changes:
            return
        machine, source = self._machine, self._source
        index, term = source.applied_index, source.applied_term
        changes = state_changes(machine, index, term, source.conf_state)
        self._store.flush(changes)
        for context in machine.changes.contexts.values():
            context.note_stored()
        machine.changes = type(machine.changes)()
        self.stored_index, self.stored_term = index, term
        self.dirty_since = None
