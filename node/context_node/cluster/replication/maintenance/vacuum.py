"""Wipes the remains of purged contexts from the node's files, which is called a *vacuum*.
docs/api/contexts.md promises this within 10 minutes of a purge.

Each round of maintenance cleans a few shards' databases and truncates their Raft logs. At the end,
the shared log file is rewritten with the few entries that remain. The steps are small, because
writes have to wait for the disk during each.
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
"""Time budget for one step of wiping purged data from the disk. A step always cleans at least one
shard."""

STEPS_MAX = 32
"""Approximate maximum number of steps in which purged data is wiped from all shards. A node with
many shards cleans several in each step."""


class Vacuum:
    """Removes the remains of purged contexts from the node's files, in small steps.

    - `checkpoint`: stores a replica, truncates its log, and returns whether it was complete.
    - `delay_s`: time from a purge to the vacuum that it causes.
    - `step_bytes`: returns how much may be deleted between two checkpoints.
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
        """Number of times that purged data has been wiped from the node's files since the start."""
        self._engine = engine
        self._worker = worker
        self._loop = loop
        self._checkpoint = checkpoint
        self._delay_s = delay_s
        self._step_bytes = step_bytes
        self._purged_at: float | None = None
        self._shards: deque[int] | None = None
        """The shards that the current vacuum has not processed yet; None between vacuums."""
        self._shards_per_step = 0
        self._is_complete = True
        self._has_skipped = False
        """Whether the last vacuum may have left purged data on disk, because a replica or the log
        had failed. A retry would fail too, so the vacuum is repeated only at the node's next
        start."""
        # With two concurrent steps, one could find no shards left and rewrite the log before the
        # other has truncated it.
        self._lock = asyncio.Lock()

    def note_purge(self) -> None:
        """Schedule a vacuum, because the files may now hold remains of a purged context."""
        if self._purged_at is None:
            self._purged_at = self._loop.time()

    @property
    def is_under_way(self) -> bool:
        """Whether a vacuum has begun and is not finished."""
        return self._shards is not None

    @property
    def is_due(self) -> bool:
        """Whether a vacuum is pending or running, because files may hold bytes of a purged
        context."""
        return self._purged_at is not None or self.is_under_way

    @property
    def is_clean(self) -> bool:
        """Whether all purged contexts that this process knows of have been wiped from the node's
        files."""
        return not (self.is_due or self._has_skipped or self._engine.is_failed)

    async def run(self) -> None:
        """Wipe purged data from all of the node's files now, without the usual delay."""
        async with self._lock:
            self._begin()
            while self.is_under_way:
                await self._step()

    async def step(self) -> None:
        """Run the next step of a vacuum if one is due and no other step is running. Raises
        `StorageError`."""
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
