"""Wipes the remains of permanently deleted contexts from the node's disk.

Deleted data lingers in the shards' databases and in the Raft log. This cleanup, called a *vacuum*,
removes it within the 10 minutes that `docs/promises.md` promises (H8).

Only a few shards are cleaned at a time, because a vacuum delays other writes.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable
from functools import partial

from context_node.cluster.replication.engine import Engine
from context_node.cluster.replication.replica import Replica
from context_node.storage.disk import Worker
from context_node.storage.errors import StorageError

STEP_S = 0.01
"""The time budget, in seconds, for one round of wiping deleted data from the disk. Short rounds let
other writes run in between. A round always cleans at least one shard."""

STEPS_MAX = 32
"""A node wipes deleted data from disk in steps, a few shards at a time. The steps are sized so that
about this many, at most, cover all of its shards."""


class Vacuum:
    """Wipes permanently deleted contexts from the node's files, where their bytes would otherwise
    linger.

    Args:
        checkpoint: Saves a replica's state, truncates its Raft log, and returns True
            on success.
        delay_s: How long to wait after a deletion.
        step_bytes: Returns how many bytes to delete from a database at a time.
    """

    def __init__(
        self,
        engine: Engine,
        worker: Worker,
        loop: asyncio.AbstractEventLoop,
        checkpoint: Callable[[Replica], Awaitable[bool]],
        delay_s: float,
        step_bytes: Callable[[], int],
    ) -> None:
        self.count = 0
        """How many times this node has wiped the remains of deleted data from its files since it
        started."""
        self._engine = engine
        self._worker = worker
        self._loop = loop
        self._checkpoint = checkpoint
        self._delay_s = delay_s
        self._step_bytes = step_bytes
        self._purged_at: float | None = None
        self._shards: deque[int] | None = None
        """The shards from which deleted data still has to be wiped in the current pass, or None if
        no pass is running."""
        self._shards_per_step = 0
        self._is_complete = True
        self._has_skipped = False
        """Whether the last vacuum skipped a database because its replica or the Raft log had
        failed. If so, deleted data may remain on disk until the node restarts."""
        # With two concurrent steps, one could find no shards left and rewrite the log before the
        # other has truncated it.
        self._lock = asyncio.Lock()

    def note_purge(self) -> None:
        """Record that data has been permanently deleted, so that its remains are wiped from the
        node's files after the configured delay."""
        if self._purged_at is None:
            self._purged_at = self._loop.time()

    @property
    def is_under_way(self) -> bool:
        """Whether the node is in the middle of wiping deleted data from its files."""
        return self._shards is not None

    @property
    def is_due(self) -> bool:
        """Whether deleted data is waiting to be wiped from the node's files, or is being wiped
        now."""
        return self._purged_at is not None or self.is_under_way

    @property
    def is_clean(self) -> bool:
        """Whether all permanently deleted contexts that this process knows of have been wiped from
        the node's files."""
        return not (self.is_due or self._has_skipped or self._engine.is_failed)

    async def run(self) -> None:
        """Wipe the remains of permanently deleted data from the node's files now, instead of
        waiting for the background cleanup."""
        async with self._lock:
            self._begin()
            while self.is_under_way:
                await self._step()

    async def step(self) -> None:
        """Do a small part of the work of wiping deleted data from the node's files. Does nothing if
        no such work is due, or if another call is still running. Raises `StorageError` if the disk
        fails."""
        if self._lock.locked():
            return
        async with self._lock:
            is_late = (
                self._purged_at is not None and self._loop.time() - self._purged_at >= self._delay_s
            )
            if is_late and not self.is_under_way:
                self._begin()
            if self.is_under_way:
                await self._step()

    def _begin(self) -> None:
        self._purged_at = None
        self._shards = deque(self._engine.replicas)
        self._shards_per_step = len(self._shards) // STEPS_MAX
        self._has_skipped = False
        self._is_complete = True

    async def _step(self) -> None:
        until, shards_min = self._loop.time() + STEP_S, self._shards_per_step
        while self._shards:
            try:
                await self._vacuum_state(self._shards.popleft())
            except StorageError:
                self._has_skipped = True
                raise
            shards_min -= 1
            if shards_min <= 0 and self._loop.time() >= until:
                return
        await self._vacuum_log()

    async def _vacuum_state(self, shard: int) -> None:
        # Looked up now: since the vacuum began, the replica may have been replaced by one with
        # other files.
        replica = self._engine.replicas.get(shard)
        if replica is None:
            return
        if replica.failure is None:
            self._is_complete &= await self._checkpoint(replica)
        async with replica.flusher.lock:
            if replica.failure is None:
                job = partial(replica.store.vacuum, self._step_bytes())
                self._is_complete &= await self._worker.run(job)
            else:
                self._has_skipped = True

    async def _vacuum_log(self) -> None:
        await self._engine.log_job(lambda log: log.vacuum())
        self._has_skipped |= self._engine.is_failed
        self._shards = None
        self.count += 1
        if not self._is_complete:
            # A flush or a reader blocked a database. Try again later.
            self.note_purge()
