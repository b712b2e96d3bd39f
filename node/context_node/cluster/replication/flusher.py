"""Writes a replica's in-memory changes to its database.

Applying a Raft log entry changes only memory. The changes are written to SQLite later, many at a
time, which is called a *flush*. The `maintenance` package normally decides when. Code that queries
the database can force a flush first:

    await replica.flusher.stored()

Invariant: the buffer `machine.changes` holds the changes of exactly those entries that have been
applied but not flushed.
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
"""New messages are compressed in the background before a database write. More can arrive meanwhile,
so this step runs up to this many times. Any that remain are compressed during the write, which
blocks the event loop."""

SLICE_BYTES, THREAD_ABOVE_BYTES = 8 << 10, 64 << 10
"""Sizes that keep message compression from blocking the event loop.

Other tasks get a turn after every `SLICE_BYTES` compressed. A message larger than
`THREAD_ABOVE_BYTES` is compressed in a thread, which is not worth the overhead for smaller ones.
"""


class Source(Protocol):
    """The attributes of a replica that `Flusher` needs in order to save the replica's state to its
    database."""

    applied_index: int
    applied_term: int
    conf_state: bytes
    failure: str | None


class Flusher:
    """Writes a replica's in-memory changes to its SQLite database.

    Create it before the replica has any unsaved changes, because it assumes that the database
    starts out up to date.
    """

    def __init__(
        self,
        machine: Machine,
        store: StateStore,
        source: Source,
        on_storage_error: Callable[[StorageError], None],
    ) -> None:
        self.stored_index = source.applied_index
        """The index of the newest Raft log entry whose effects have been written to the replica's
        database. They may not have been fsynced yet."""
        self.stored_term = source.applied_term
        self.durable_index = source.applied_index
        """The index of the newest Raft log entry whose effects have been fsynced in the replica's
        database. Later entries must stay in the log, because they are needed to recover from a
        crash."""
        self.durable_term = source.applied_term
        self.members_index = source.applied_index
        """The Raft log index of the latest applied membership change. The database is fsynced soon
        after such a change, so that a crash does not bring back the old membership."""
        self.lock = asyncio.Lock()
        """Gives exclusive use of the replica's database. A background job, such as a checkpoint or
        a vacuum, holds it so that nothing else writes to the database meanwhile."""
        self.dirty_since: float | None = None
        """The event loop time of the replica's oldest change that has not been written to its
        database yet, or None if there is no such change."""
        self._machine = machine
        self._store = store
        self._source = source
        self._on_storage_error = on_storage_error

    @property
    def has_changes(self) -> bool:
        """Whether the replica has applied Raft log entries whose effects are not in its database
        yet."""
        return self.stored_index < self._source.applied_index

    def note_changes(self, now: float) -> None:
        """Record that the replica has in-memory changes that still have to be written to its
        database. `now` is the current event loop time."""
        if self.dirty_since is None:
            self.dirty_since = now

    def note_members(self, index: int) -> None:
        """Record that the shard's membership changed at Raft log entry `index`. This schedules an
        fsync of the database, so that a crash does not bring the old membership back."""
        self.members_index = index

    def note_durable(self, index: int, term: int) -> None:
        """Record that the replica's database has been fsynced up to the Raft log entry with this
        index and term."""
        self.durable_index, self.durable_term = index, term

    async def stored(self) -> None:
        """Write all of the replica's in-memory changes to its database, so that a following query
        sees them. If a background job is using the database, wait for it first. Raises
        `Unavailable` if the replica has stopped or the write fails."""
        if self._source.failure is None and not self.has_changes:
            return
        async with self.lock:
            await self.store_all()

    async def store_all(self) -> None:
        """Write all of the replica's in-memory changes to its database. The caller must hold
        `self.lock`. Raises `Unavailable` if the replica has stopped or the write fails."""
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
        """Compress and index new messages ahead of writing them to the database, so that the write
        itself blocks the event loop only briefly.

        The work is done in small slices, and `after_slice` is called between them. The caller must
        hold `self.lock`.
        """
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
        """Return tasks that compress and index new messages ahead of time, so that writing them to
        the database is quicker.

        Each task is a pair of (bytes to process, function to call). The list is empty if there is
        little to do.
        """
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
