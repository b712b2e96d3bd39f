"""Writes the changes of a replica's state machine to its database, and knows how far they are
stored and durable.

    await replica.flusher.stored()    # before a read of the database that needs all changes

`maintenance` decides when to flush and checkpoint otherwise.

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
"""Maximum number of passes that compress new messages ahead of a flush while writes continue. The
flush does the rest itself, which blocks the event loop."""

SLICE_BYTES, THREAD_ABOVE_BYTES = 8 << 10, 64 << 10
"""Ahead of a flush, `SLICE_BYTES` of messages are compressed in each event loop iteration, and a
message above `THREAD_ABOVE_BYTES` goes to a thread. For smaller ones, competing for the interpreter
lock would cost more than it saves."""


class Source(Protocol):
    """The attributes of a `Replica` that its `Flusher` reads."""

    applied_index: int
    applied_term: int
    conf_state: bytes
    failure: str | None


class Flusher:
    """Writes one replica's applied changes to its database, which must be up to date when this
    object is created. `on_storage_error` is called if a flush for a read fails."""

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
        """Log index of the newest membership change applied since the start. Maintenance makes it
        durable soon, because after a crash it takes effect only if it is known to be committed."""
        self.lock = asyncio.Lock()
        """Held while a worker checkpoints, vacuums or hashes the database. No flush may run
        then."""
        self.dirty_since: float | None = None
        """When the oldest change was applied that is not in the database; None without changes."""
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
        """Flush once no other job uses the database, so that applied state can be read from it.
        Raises `Unavailable`."""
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
        """Return the steps that would prepare the next flush; empty if the flush is quick
        anyway."""
        return self._store.prepared.steps_for(self._machine.changes)

    def flush(self) -> None:
        """Write applied changes to the state database, in one transaction with the applied index.
        Without fsync: the log has them."""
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
