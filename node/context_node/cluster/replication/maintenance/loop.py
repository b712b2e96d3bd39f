"""The background loop that keeps a node's memory use, Raft log and database files from growing
without limit.

It repeats these tasks:

- Write the replicas' in-memory changes to their databases, and fsync those.
- Truncate the Raft log.
- Drop unused contexts from memory.
- Remove the remains of permanently deleted contexts from the disk.
- Return free database pages to the file system.

A log entry is removed only after its effects have been fsynced in the database.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from context_node.base.config.settings import MaintenanceLimits
from context_node.base.timers import coalesced
from context_node.cluster.replication.engine import Engine
from context_node.cluster.replication.maintenance.context_cache import ContextCache
from context_node.cluster.replication.maintenance.schedules import (
    CheckpointSchedule,
    FlushSchedule,
    truncate_log,
    truncation_index,
    wal_limit,
    would_shrink,
)
from context_node.cluster.replication.maintenance.vacuum import Vacuum
from context_node.cluster.replication.replica import Replica
from context_node.state.api.errors import Unavailable
from context_node.state.shard.file_state import CHUNK_BYTES
from context_node.storage.databases.state_store import STEP_BYTES
from context_node.storage.disk import DiskSpace, Worker
from context_node.storage.errors import StorageError

# After a power cut, damage to commits that the file has not counted looks like a torn write.
MARK_SYNC_S = 0.5
"""The minimum number of seconds between fsyncs of the Raft log's commit counter. The counter is
kept in a separate file, so that a restarting node can tell whether its log has lost commits."""

SPARE_SHARE = 1 / 32
"""A database file is shrunk once this fraction of it consists of free pages. When disk space is
low, the node does not wait for this threshold."""

SMALL_BYTES = 64 << 10
"""The least amount of disk space worth reclaiming from a database file or its write-ahead log."""

LONG_FLUSH_BYTES, PAUSE_S = 256 << 10, 0.005
"""Writing buffered changes to a database blocks the event loop. After writing more than
`LONG_FLUSH_BYTES`, or deleting contexts, the maintenance loop sleeps for `PAUSE_S` seconds so that
waiting requests can run."""

INDEXED_BYTES = 512 << 10
"""How many bytes of messages to add to the search index in each maintenance pass, when catching up
after search was turned off."""

UPLOAD_INTERVALS = 0.2
"""While files are being uploaded, the maintenance loop's sleep time is multiplied by this. Uploaded
data then reaches the database in smaller batches, which delay other requests less."""

IDLE_INTERVALS = 5
"""While a node has few writes, the maintenance loop's sleep time is multiplied by this, to save CPU
time."""

FEW_BYTES = 64 << 10
"""A node has few writes if its log has grown by less than this since the last round."""


class Maintenance:
    """Runs a node's background maintenance: saves the replicas' in-memory changes, truncates the
    Raft log, and frees memory and disk space.

    `on_error` is called if a replica's database fails. `phase` is a number in [0, 1) that should
    differ between nodes, so that they do not all run their SQLite checkpoints at the same time.
    """

    def __init__(
        self,
        engine: Engine,
        limits: MaintenanceLimits,
        worker: Worker,
        loop: asyncio.AbstractEventLoop,
        on_error: Callable[[StorageError], None],
        space: DiskSpace,
        phase: float = 0.0,
    ) -> None:
        self.checkpoints = 0
        self.flushes = 0
        self.dirty_bytes = 0
        self.cache = ContextCache(engine.replicas, limits.hot_bytes_max)
        forget_log = partial(self.checkpoint, keeps_for_others=False)
        self.vacuum = Vacuum(
            engine, worker, loop, forget_log, limits.vacuum_delay_s, self._step_bytes
        )
        self._space = space
        self._engine = engine
        self._limits = limits
        self._worker = worker
        self._loop = loop
        self._on_error = on_error
        self._flush_schedule = FlushSchedule(limits.dirty_age_s_max, limits.flush_bytes)
        self._checkpoint_schedule = CheckpointSchedule(phase)
        self._mark_synced_at = loop.time()
        self._has_uploads = False
        self._has_changes = False
        self._has_backlog = False
        self._progress_seen = (0, 0, 0, 0)

    async def run(self) -> None:
        """Run a round of maintenance at regular intervals, until cancelled."""
        logged_bytes = 0
        while True:
            before, logged_bytes = logged_bytes, self._engine.writer.record_bytes
            has_work = self._has_backlog or self._has_uploads or self.vacuum.is_under_way
            is_idle = logged_bytes - before < FEW_BYTES and not has_work
            intervals = IDLE_INTERVALS if is_idle else UPLOAD_INTERVALS if self._has_uploads else 1
            await asyncio.sleep(coalesced(self._limits.interval_s * intervals))
            try:
                await self.round()
            except StorageError as error:
                self._on_error(error)

    async def round(self) -> None:
        """Do one pass of the maintenance that is due. This saves the replicas' changes to SQLite,
        runs checkpoints, truncates the Raft log, and frees memory and disk space."""
        progress, self._has_backlog = self._progress(), False
        # On a node with many idle shards, checking each of them would be the largest cost.
        if progress != self._progress_seen or self._has_changes:
            self._progress_seen = progress
            await self._flush_due()
            await self._checkpoint_due()
            await self._truncate_due()
        await self._sweep_files()
        await self._shrink()
        await self._fill_index()
        self.cache.shrink()
        await self.vacuum.step()
        await self._sync_mark()

    async def _sweep_files(self) -> None:
        """Delete a batch of uploaded files that no context refers to any more. Later calls continue
        with the rest."""
        due = [one for one in self._engine.replicas.values() if one.store.has_files_to_sweep]
        due = [one for one in due if one.is_healthy and not one.flusher.lock.locked()]
        for replica in due:
            written = 0
            async with replica.flusher.lock:
                if replica.failure is None:
                    job = partial(replica.store.sweep_files, self._step_bytes())
                    written = await self._worker.run(job)
            if written >= CHUNK_BYTES:
                self._has_backlog = True
                await self.make_durable(replica)
                return

    async def _shrink(self) -> None:
        """Pick one database file that has many free pages, and shrink it a little to return the
        space to the file system."""
        share = 0 if self._space.is_low else SPARE_SHARE
        for replica in self._engine.replicas.values():
            store = replica.store
            is_due = store.spare_bytes >= max(SMALL_BYTES, share * store.file_bytes)
            if is_due and replica.is_healthy and not replica.flusher.lock.locked():
                async with replica.flusher.lock:
                    await self._worker.run(partial(store.shrink, self._step_bytes()))
                self._has_backlog = True
                await self.make_durable(replica)
                return

    def _step_bytes(self) -> int:
        """Return how many bytes of a database may be deleted or moved in one step of a cleanup.
        Such work needs temporary disk space, so the steps get smaller as the disk fills up."""
        return self._fitting(STEP_BYTES, wals=1)

    def _fitting(self, size_bytes: int, wals: int) -> int:
        """Return how large each of SQLite's write-ahead logs may grow. `wals` is the number of
        logs.

        The limit is normally `size_bytes`. It is lower on a nearly full disk, so that the logs do
        not use up the remaining space.
        """
        if (found := self._space.found) is None:
            return size_bytes
        return min(size_bytes, max(SMALL_BYTES, found.free_bytes // (4 * max(1, wals))))

    async def _fill_index(self) -> None:
        """Add a batch of messages that have not been indexed yet to one shard's search index.
        Messages are missing from the index if they were stored while search was turned off."""
        for replica in self._engine.replicas.values():
            if replica.store.is_index_due and replica.is_healthy and not replica.room.is_full:
                async with replica.flusher.lock:
                    if replica.failure is None:
                        await self._worker.run(partial(replica.store.fill_index, INDEXED_BYTES))
                self._has_backlog = True
                await self.make_durable(replica)
                return

    async def _sync_mark(self) -> None:
        log, now = self._engine.log, self._loop.time()
        if not log.is_mark_synced and now - self._mark_synced_at >= MARK_SYNC_S:
            self._mark_synced_at = now
            await self._worker.run(log.sync_mark)

    def _progress(self) -> tuple[int, int, int, int]:
        """Return a cheap fingerprint of how far this node's replicas have got in their Raft logs.
        If it has not changed since the last call, the node may be idle and can skip most
        maintenance."""
        applied = stored = durable = last = 0
        self._has_changes = self._has_uploads = False
        for replica in self._engine.replicas.values():
            applied += replica.applied_index
            stored += replica.flusher.stored_index
            durable += replica.flusher.durable_index
            if replica.failure is not None or replica.group.poisoned:
                continue  # It is no longer stored.
            last += replica.group.last_index
            self._has_uploads |= bool(replica.machine.uploads)
            self._has_changes |= (
                replica.flusher.stored_index < replica.applied_index
                or replica.flusher.durable_index < replica.flusher.members_index
            )
        return applied, stored, durable, last

    async def _flush_due(self) -> None:
        now = self._loop.time()
        replicas = list(self._engine.replicas.values())
        waiting = [
            one
            for one in replicas
            if one.failure is None and one.flusher.has_changes and not one.flusher.lock.locked()
        ]
        sizes = [one.machine.changes.pending_bytes for one in waiting]
        self.dirty_bytes = sum(sizes)
        since = [
            now if one.flusher.dirty_since is None else one.flusher.dirty_since for one in waiting
        ]
        due = self._flush_schedule.due(list(zip(since, sizes, strict=True)), now)
        # File chunks are flushed at once, because small flushes delay other writes less.
        due += [
            position
            for position, one in enumerate(waiting)
            if one.machine.changes.files.chunks and position not in due
        ]
        if self._is_short_of_memory(replicas):
            due = list(range(len(waiting)))
        for position in due:
            replica = waiting[position]
            # Checked again, because other tasks have run in between.
            if replica.failure is None and not replica.flusher.lock.locked():
                self.dirty_bytes -= sizes[position]
                await self.flush(replica)
                self._watch_log()

    def _is_short_of_memory(self, replicas: list[Replica]) -> bool:
        """Return whether changes that are buffered in memory have grown so large that every shard
        should write its buffer to the database now."""
        limits = self._limits
        pending_bytes = sum(one.machine.changes.pending_bytes for one in replicas)
        # A compaction writes few rows, but its window cannot be unloaded until they are stored.
        is_cache_overfull = self.cache.bytes > limits.hot_bytes_max + limits.flush_bytes
        return pending_bytes > limits.dirty_bytes_max or is_cache_overfull

    async def flush(self, replica: Replica) -> None:
        """Write a replica's in-memory changes to its database. Does nothing if the replica has
        stopped."""
        async with replica.flusher.lock:
            await replica.flusher.prepare(self._watch_log)  # Writes go on between the slices.
            changes = replica.machine.changes
            is_long = changes.pending_bytes > LONG_FLUSH_BYTES or bool(changes.purged)
            if replica.failure is None and replica.flusher.has_changes:
                self.flushes += 1
                replica.flusher.flush()
        # A flush blocks the event loop, so let requests run before the next one. A request takes
        # several turns, so after a long flush they get some time.
        await asyncio.sleep(PAUSE_S if is_long else 0)

    async def _checkpoint_due(self) -> None:
        waiting = {
            shard: one.store.wal_bytes
            for shard, one in self._engine.replicas.items()
            if one.failure is None
        }
        for shard in self._checkpoint_schedule.due(waiting, self._wal_limit()):
            replica = self._engine.replicas.get(shard)
            if replica is not None and replica.failure is None:
                await self.make_durable(replica)

    def _wal_limit(self) -> int:
        sizes = [one.store.file_bytes for one in self._engine.replicas.values()]
        return self._fitting(wal_limit(sizes, self._limits.wal_bytes_max), len(sizes))

    async def _truncate_due(self) -> None:
        limits = self._limits
        replicas = [
            replica for replica in self._engine.replicas.values() if replica.failure is None
        ]
        sizes = sorted(
            ((replica.group.log_bytes, replica.shard, replica) for replica in replicas),
            reverse=True,
        )
        total = self._watch_log()
        for size, _, replica in sizes:
            if replica.failure is not None:
                continue  # It failed during the checkpoint of another replica.
            kept_max = self._kept_max(total)
            is_long = size > limits.shard_log_bytes_max and would_shrink(
                replica, kept_max, replica.applied_index
            )
            has_new_members = replica.flusher.durable_index < replica.flusher.members_index
            if is_long or total > limits.node_log_bytes_max or has_new_members:
                if has_new_members or not would_shrink(
                    replica, kept_max, replica.flusher.durable_index
                ):
                    await self.checkpoint(replica)
                else:
                    self._truncate(replica, keeps_for_others=True)
                total = self._watch_log()

    def _watch_log(self) -> int:
        """Apply backpressure: make all replicas refuse writes if too much data is waiting for the
        disk, and accept them again once it has caught up.

        Returns the total size of the Raft logs held in memory, in bytes.
        """
        replicas, limits = self._engine.replicas.values(), self._limits
        total = sum(replica.log_bytes for replica in replicas)
        pending = sum(one.machine.changes.pending_bytes for one in replicas if one.failure is None)
        # This bounds the node's memory when the disk is too slow (promise S2 in docs/promises.md).
        is_behind = total + max(0, pending - limits.dirty_bytes_max) > 2 * limits.node_log_bytes_max
        for replica in replicas:
            replica.note_backlog(is_behind)
        return total

    async def checkpoint(self, replica: Replica, *, keeps_for_others: bool = True) -> bool:
        """Save a replica's state to its database, fsync it, and then drop the Raft log entries that
        are no longer needed for recovery.

        If `keeps_for_others` is true, entries that lagging followers still need are kept. Returns
        False, without dropping anything, if the database could not be fsynced.
        """
        await self.flush(replica)
        if not await self.make_durable(replica):
            return False
        if replica.failure is None:
            self._truncate(replica, keeps_for_others)
        return True

    async def make_durable(self, replica: Replica) -> bool:
        """Make a replica's database durable with a SQLite checkpoint. Returns False if a reader
        blocked the checkpoint or the replica has stopped."""
        async with replica.flusher.lock:
            if replica.failure is not None:
                return False
            stored = (replica.flusher.stored_index, replica.flusher.stored_term)
            is_done = await self._worker.run(partial(replica.store.checkpoint, self._wal_limit()))
        self.checkpoints += 1
        if is_done:
            replica.flusher.note_durable(*stored)
        return bool(is_done)

    def _truncate(self, replica: Replica, keeps_for_others: bool) -> None:
        with suppress(Unavailable), replica.guarding():
            index, term = replica.flusher.durable_index, replica.flusher.durable_term
            total = sum(one.log_bytes for one in self._engine.replicas.values())
            if (
                keeps_for_others
                and (kept := truncation_index(replica, self._kept_max(total), index)) < index
            ):
                known = replica.group.term_at(kept)
                if known is None:
                    return
                index, term = kept, known
            self._engine.with_log(lambda log: truncate_log(log, replica, index, term))
            replica.group.compact(index)

    def _kept_max(self, total: int) -> int:
        """Return how many bytes of old Raft log entries one replica may keep for lagging followers.
        The allowance shrinks when `total`, the size of all Raft logs on this node, nears its
        limit."""
        limits = self._limits
        # Be generous while there is room, because a follower that has just received a snapshot
        # needs every later entry. Cut back before the logs grow so large that writes are refused.
        if total <= limits.node_log_bytes_max * 3 // 4:
            return limits.node_log_bytes_max // 2
        return min(
            limits.shard_log_bytes_max,
            limits.node_log_bytes_max // max(1, len(self._engine.replicas)),
        )
