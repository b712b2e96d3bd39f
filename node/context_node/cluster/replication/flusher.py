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
"""How often a flush is prepared while more changes arrive. Then it holds them up."""

SLICE_BYTES, THREAD_ABOVE_BYTES = 8 << 10, 64 << 10
"""Size of the messages that are prepared for a flush in one turn, and of one that needs a thread.
Smaller ones are faster on the event loop, which a thread would keep from the interpreter's lock."""


class Source(Protocol):
    """What a flusher reads of its `Replica`."""

    applied_index: int
    applied_term: int
    conf_state: bytes
    failure: str | None


class Flusher:
    """Stores the changes of one replica. At first, `store` has all that `source` has applied.
    `on_storage_error` is called if a flush for a read fails."""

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
        """The entry of the newest configuration applied since the start. After a crash it counts
        only if it is known to be committed, so maintenance makes it durable soon."""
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
        """The replica has applied entries at this time of the event loop."""
        if self.dirty_since is None:
            self.dirty_since = now

    def note_members(self, index: int) -> None:
        """The replica has applied a configuration at entry `index`."""
        self.members_index = index

    def note_durable(self, index: int, term: int) -> None:
        """The database has fsynced everything up to entry `index` of `term`."""
        self.durable_index, self.durable_term = index, term

    async def stored(self) -> None:
        """Flush once no other job uses the database, so that applied state can be read from it.
        Raises `Unavailable`."""
        if self._source.failure is None and not self.has_changes:
            return
        async with self.lock:
            await self.store_all()

    async def store_all(self) -> None:
        """As `stored`, for a caller that holds `lock`."""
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
                "The disk refuses a write that this read needs; try again later.", retry_after_s=1
            ) from error

    async def prepare(self, after_slice: Callable[[], object] = lambda: None) -> None:
        """Do most of the work of a large flush in slices. The caller holds `lock`."""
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
        """The work that `prepare` would do now; none if a flush is quick."""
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
