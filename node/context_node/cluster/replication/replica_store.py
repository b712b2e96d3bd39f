"""Opens, creates and removes a node's replicas, and installs Raft snapshots atomically.

Two safety rules apply (see `docs/internals/architecture.md`):

- A replica keeps its Raft vote when it is reopened or replaced by a snapshot.
- A replica that is too corrupt to open is *quarantined*: it never runs or votes
  again. Its files are kept until the shard has a replacement.
"""

import asyncio
from collections import defaultdict
from collections.abc import Callable
from contextlib import suppress

from context_node.cluster.replication.engine import Engine
from context_node.cluster.replication.pending import ApplyPace
from context_node.cluster.replication.replica import Replica, ReplicaOptions
from context_node.cluster.replication.shard_directory import ShardDirectory
from context_node.cluster.replication.shards import SYSTEM_SHARD, replica_id_on
from context_node.raft import ConfState, Group, HardState
from context_node.state.api.errors import Unavailable
from context_node.state.shard.shard_state import Event
from context_node.storage.data_directory import FIRST_INDEX, DataDirectory
from context_node.storage.databases import snapshots
from context_node.storage.databases.rows import read_machine
from context_node.storage.databases.snapshots import (
    IncomingSnapshot,
    Manifest,
    Snapshot,
    SnapshotRefused,
    remove_database,
)
from context_node.storage.databases.state_store import StateStore
from context_node.storage.disk import DiskSpace, Worker
from context_node.storage.errors import DiskFull, StorageCorrupt, StorageError, StorageFailed
from context_node.storage.log.log_store import LogStore
from context_node.storage.log.records import LogIdentity, RecoveredShard

FIRST_NODE = 1
"""The node number given to the node that founds a cluster. A standalone node uses it too."""


class ReplicaStore:
    """Owns a node's replicas, their shared Raft log (`log`), and the loop that runs them
    (`engine`).

    `log` and `engine` are None while the node starts, restarts its storage or is stopped.
    """

    def __init__(
        self,
        directory: DataDirectory,
        shards: int,
        options: ReplicaOptions,
        *,
        loop: asyncio.AbstractEventLoop,
        random_bytes: Callable[[int], bytes],
        worker: Worker,
        on_event: Callable[[Replica, Event], None],
        on_compared: Callable[[Replica, str], None],
        on_purge: Callable[[int], None],
        level: Callable[[], int],
        known_level: Callable[[], int],
    ) -> None:
        """Prepare to manage the replicas in `directory`, without opening any file yet.

        - `worker` runs disk work in a thread, except for the Raft log's own writes.
        - `on_event` is called when a context changes.
        - `on_compared` is called when a replica should hash its data for a consistency check.
        - `on_purge` is called with a shard's number when its replica is removed, replaced or
          restarted. It should schedule the wiping of deleted data from the Raft log.
        - `level` returns the newest version of log commands that the cluster has enabled.
        - `known_level` does the same, but raises `Unavailable` while that may be outdated.
        """
        self.directory = directory
        self.shards = ShardDirectory(shards)
        self.log: LogStore | None = None
        self.engine: Engine | None = None
        self.space = DiskSpace(options.disk_reserve_bytes)
        self.quarantined: dict[int, list[str]] = {}
        """The paths of corrupt replicas' databases, by shard. They are kept until the replica is
        replaced."""
        self._releasing = asyncio.Lock()
        self._switching: defaultdict[int, asyncio.Lock] = defaultdict(asyncio.Lock)
        """Held while a shard's replica is removed or replaced, which takes several steps."""
        self._options = options
        self.pace = ApplyPace(loop)
        self._loop = loop
        self._random_bytes = random_bytes
        self._worker = worker
        self._on_event = on_event
        self._on_compared = on_compared
        self._on_purge = on_purge
        self._level = level
        self._known_level = known_level

    # --- life ---------------------------------------------------------------------------------

    def logged_ms(self) -> int:
        """Return the newest timestamp in any applied command, in Unix milliseconds; 0 if there is
        none."""
        return max((replica.machine.clock_ms for replica in self.shards.all()), default=0)

    def open_log(self, now_ms: int) -> LogStore:
        """Open the node's Raft log, creating it if necessary. A new log gets a random cluster id
        and a random id that identifies this data directory."""
        identity = LogIdentity(self._random_bytes(16).hex(), self._random_bytes(16).hex(), now_ms)
        self.log = self.directory.open_log(identity)
        return self.log

    def clear(self, now_ms: int) -> LogStore:
        """Delete all of this node's data, and return a new, empty Raft log."""
        log, self.log = self.log, None
        if log is not None:
            log.close()
        self.directory.clear()
        return self.open_log(now_ms)

    def bootstrap(self, log: LogStore) -> dict[int, RecoveredShard]:
        """Create all shards of a new cluster, each with a single replica on this node, and return
        their initial Raft state by shard. A crash leaves either all of them or none."""
        made: dict[int, RecoveredShard] = {}
        for shard in [*range(self.shards.count), SYSTEM_SHARD]:
            replica_id = replica_id_on(FIRST_NODE, self._random_bytes(5))
            generation = self._random_bytes(4).hex()
            conf_state = ConfState(voters=(replica_id,)).encode()
            self.directory.create_state(
                shard, self.directory.state_path(shard, generation), conf_state
            )
            hard_state = HardState(FIRST_INDEX, 0, FIRST_INDEX)
            log.install(shard, replica_id, generation, hard_state, FIRST_INDEX, FIRST_INDEX)
            made[shard] = RecoveredShard(
                replica_id, generation, hard_state, FIRST_INDEX, FIRST_INDEX, []
            )
        log.notes.note_shards(self.shards.count)
        log.notes.note_level(self._options.revision)
        log.commit()
        return made

    def check(self, log: LogStore, recovered: dict[int, RecoveredShard]) -> None:
        """Raise `StorageFailed` if the data on disk has a different number of shards than this node
        is configured for. That number can never change."""
        count = log.notes.shards
        if recovered and count != self.shards.count:
            what = (
                f"it holds {count} shards, not {self.shards.count}; the number of shards never"
                " changes"
            )
            raise StorageFailed(self.directory.path, "start", what)

    def remove_leftovers(self, recovered: dict[int, RecoveredShard]) -> None:
        """Delete the unused database files that a crash may have left behind. `recovered` holds the
        replicas that were found in the Raft log at startup.

        If the log was corrupt, a shard that is missing from `recovered` keeps its files. They may
        be the last copy of its data.
        """
        directory = self.directory
        kept = [directory.state_path(shard, found.generation) for shard, found in recovered.items()]
        self.quarantined = {}
        for shard, generation in directory.state_files() if directory.has_corrupt_log else ():
            if shard not in recovered:
                kept.append(path := directory.state_path(shard, generation))
                self.quarantined.setdefault(shard, []).append(path)
        directory.remove_leftovers(kept)
        if not self.quarantined:
            directory.end_quarantine()

    def open(
        self, engine: Engine, recovered: dict[int, RecoveredShard], *, is_replicated: bool
    ) -> None:
        """Open this node's replicas at startup, and run them in `engine`. `recovered` is what the
        Raft log holds for each shard.

        Raises `StorageError` if a replica cannot be opened. If other nodes have the data too
        (`is_replicated`), a corrupt replica is skipped instead.
        """
        self.engine = engine
        for shard, found in recovered.items():
            try:
                self._open_replica(shard, found, engine)
            except StorageCorrupt:
                if not (is_replicated and shard in self.quarantined):
                    raise

    def close(self, is_clean: Callable[[], bool] = lambda: False) -> None:
        """Close the Raft log and all of the replicas' databases.

        `is_clean` tells whether the files are free of traces of deleted data. If so, the next start
        skips wiping such traces.
        """
        engine, log = self.engine, self.log
        if engine is not None:
            engine.close()
            for replica in engine.replicas.values():
                replica.fail("The node is stopping.")
                # If the final checkpoint fails, the changes are still in the WAL and in the log.
                with suppress(StorageError):
                    replica.store.close()
        if log is not None:
            with suppress(StorageError):
                if is_clean():
                    log.notes.note_clean()
                    log.commit()
            with suppress(StorageError):
                log.close()
        self.engine = self.log = None

    # --- state --------------------------------------------------------------------------------

    def running_engine(self) -> Engine:
        """Return the loop that runs this node's Raft groups. Raises `Unavailable` if it has not
        started or has failed."""
        if self.engine is None or self.engine.is_failed:
            raise Unavailable("The node is not ready; try again shortly.", retry_after_s=1)
        return self.engine

    async def next_batch(self, timeout_s: float) -> None:
        """Wait until another request starts a write to the Raft log, or until `timeout_s` has
        passed. Call this before a write that is not urgent, so that both share one fsync. Each
        batch of writes wakes only one waiting caller. Returns at once if Raft is not running."""
        if self.engine is not None:
            await self.engine.writer.next_batch(timeout_s)

    def fail(self, error: StorageError) -> None:
        """Stop this node from accepting writes after a database error, so that unsaved changes do
        not pile up in memory. Acknowledged writes remain safe in the Raft log."""
        if self.engine is not None:
            self.engine.fail(error)

    @property
    def cluster_id(self) -> str:
        """The id of the cluster that this node's data belongs to, or an empty string while the
        node's storage is not open."""
        return self.log.notes.identity.cluster_id if self.log is not None else ""

    @property
    def has_slow_disk(self) -> bool:
        """Whether writes to the Raft log take too long. False once the log has failed
        altogether."""
        return (
            self.engine is not None
            and not self.engine.is_failed
            and self.engine.disk.is_slow(self._loop.time())
        )

    @property
    def has_full_disk(self) -> bool:
        """Whether the disk has no room for new data."""
        return self.space.is_full or (
            self.engine is not None and isinstance(self.engine.failure, DiskFull)
        )

    @property
    def has_corrupt_data(self) -> bool:
        """Whether this node has a corrupt replica that has not been replaced yet."""
        return bool(self.quarantined) or any(one.store.corruption for one in self.shards.all())

    # --- creating and removing replicas -------------------------------------------------------

    def _open_replica(self, shard: int, found: RecoveredShard, engine: Engine) -> Replica:
        """Open a shard's database and start its replica from the Raft state in `found`.

        Raises `StorageError` on failure. A corrupt database is not deleted, but listed in
        `self.quarantined`.
        """
        store = None
        try:
            store = self.directory.open_state(shard, found)
            if store.applied().index > engine.log.last_index(shard):
                what = f"it lacks entries that shard {shard} has applied"
                raise StorageCorrupt(engine.log.path, "start", what)
            replica = self._replica(shard, found, store, engine)
        except BaseException as error:
            if isinstance(error, StorageCorrupt) and error.path != engine.log.path:
                engine.replicas.pop(shard, None)
                self.quarantined[shard] = [error.path]
                if store is None:  # an open store reports it itself
                    self.directory.note_corruption(error)
            if store is not None:
                store.close()
            raise
        engine.add(replica)
        return replica

    def _replica(
        self, shard: int, found: RecoveredShard, store: StateStore, engine: Engine
    ) -> Replica:
        """Build a `Replica` from what is on disk: its database (`store`), and its Raft state and
        log entries (`found`)."""
        applied = store.applied()
        machine = read_machine(applied, store.policies())
        term, vote, commit = found.hard_state
        group = Group(
            group_id=shard,
            replica_id=found.replica_id,
            seed=int.from_bytes(self._random_bytes(8), "big"),
            term=term,
            vote=vote,
            # The state database can be ahead of the last hard state in the log.
            commit=max(commit, applied.index),
            snapshot_index=found.truncated_index,
            snapshot_term=found.truncated_term,
            conf_state=applied.conf_state,
            applied=applied.index,
            records=found.records,
            election_ticks=self._options.election_ticks,
            heartbeat_ticks=self._options.heartbeat_ticks,
        )
        return Replica(
            shard,
            group,
            machine,
            store,
            applied=applied,
            loop=self._loop,
            on_work=engine.queue,
            on_event=self._on_event,
            on_storage_error=self.fail,
            on_compared=self._on_compared,
            level=self._level,
            known_level=self._known_level,
            options=self._options,
            pace=self.pace,
            space=self.space,
        )

    async def create_replica(self, shard: int, replica_id: int) -> None:
        """Create an empty replica of a shard on this node, and wait until it is safely on disk. It
        gets its data and its Raft configuration later, in a snapshot from the shard's leader."""
        await self.drop_quarantined(shard)
        engine = self.running_engine()
        generation = self._random_bytes(4).hex()
        path = self.directory.state_path(shard, generation)
        await self._worker.run(lambda: self.directory.create_state(shard, path, b"", 0))
        hard_state = HardState(0, 0, 0)
        # The empty job after this change returns once the change is durable.
        engine.with_log(lambda log: log.install(shard, replica_id, generation, hard_state, 0, 0))
        await engine.log_job(lambda log: None)
        if engine.is_failed:
            raise engine.failure or AssertionError("an engine fails with a reason")
        found = RecoveredShard(replica_id, generation, hard_state, 0, 0, [])
        self._open_replica(shard, found, engine)

    async def drop_replica(self, shard: int, replica_id: int) -> None:
        """Remove this node's replica of a shard, and delete its files. Does nothing unless that
        replica's id is `replica_id`."""
        async with self._switching[shard]:
            await self._drop_replica(shard, replica_id)

    async def _drop_replica(self, shard: int, replica_id: int) -> None:
        engine = self.running_engine()
        replica = engine.replicas.get(shard)
        if replica is None or replica.group.replica_id != replica_id:
            return
        if replica.group.poisoned or replica.group.last_index:
            # This node will not apply later purges of the shard.
            self._on_purge(shard)
        engine.remove(replica, "This node does not hold that shard any more; try again shortly.")
        del engine.replicas[shard]
        engine.with_log(lambda log: log.remove(shard))
        with suppress(StorageError):
            await engine.log_job(lambda log: None)
        await self._close_store(replica)
        # If the log failed, its row may still name the files. The next start finds both or removes
        # leftovers.
        if not engine.is_failed:
            remove_database(replica.store.path, self.directory.disk)

    async def drop_quarantined(self, shard: int) -> None:
        """Delete the files of this node's corrupt replica of a shard, if there is one. Call this
        only after that replica has been removed from the shard's Raft group."""
        async with self._releasing:
            if shard not in self.quarantined:
                return
            engine = self.running_engine()
            engine.with_log(lambda log: log.remove(shard))
            with suppress(StorageError):
                await engine.log_job(lambda log: None)
            if engine.is_failed:
                return
            self._on_purge(shard)
            for path in self.quarantined.pop(shard):
                remove_database(path, self.directory.disk)
            if not self.quarantined:
                self.directory.end_quarantine()

    async def reopen_replica(self, replica: Replica) -> None:
        """Close a replica and open it again from its data on disk. Its Raft term and vote are
        preserved, so that it cannot vote twice in one term."""
        async with self._switching[replica.shard]:
            await self._reopen_replica(replica)

    async def _reopen_replica(self, replica: Replica) -> None:
        engine, shard = self.running_engine(), replica.shard
        if engine.replicas.get(shard) is not replica:
            return
        status = replica.group.status()
        self._on_purge(shard)
        engine.remove(replica, "This replica is restarting; try again shortly.")

        def keep_vote(log: LogStore) -> None:
            commit = max(min(status.commit, status.persisted), replica.flusher.durable_index)
            log.truncate(shard, 0, 0, HardState(status.term, status.vote, commit))

        engine.with_log(keep_vote)
        found: list[RecoveredShard] = []
        await engine.log_job(lambda log: found.append(log.reread(shard)))
        await self._close_store(replica)
        self._open_replica(shard, found[0], engine)

    async def _close_store(self, replica: Replica) -> None:
        """Close a replica's database after pending maintenance jobs."""
        async with replica.flusher.lock:
            # The worker runs jobs in order, so an empty job waits for all earlier ones.
            await self._worker.run(lambda: None)
            with suppress(StorageCorrupt):  # it is removed, or checked when it is opened
                replica.store.close()

    # --- snapshots ----------------------------------------------------------------------------

    async def take_snapshot(self, shard: int) -> Snapshot:
        """Copy a shard's state to a snapshot file, which the caller must discard. Leftover
        snapshots are removed at the next start."""
        replica = self.shards.replica(shard)
        path = self.directory.state_path(shard, f"snapshot-{self._random_bytes(4).hex()}")
        await replica.flusher.stored()
        return await snapshots.take(replica.store, path, self._worker, self.directory.disk)

    def incoming_snapshot(self, manifest: Manifest) -> IncomingSnapshot:
        """Return an object that assembles the chunks of a Raft snapshot in a new file as they are
        downloaded. `manifest` is the leader's description of the snapshot."""
        path = self.directory.state_path(manifest.shard, self._random_bytes(4).hex())
        return IncomingSnapshot(manifest, path, self.directory.state_options)

    async def install_snapshot(self, incoming: IncomingSnapshot, replica_id: int) -> None:
        """Atomically replace this node's replica of a shard with a snapshot that has been fully
        downloaded. The resulting replica has the id `replica_id`.

        Raises `SnapshotRefused`, and changes nothing, if the snapshot is damaged or is no newer
        than the replica's current state, or if the replica has been removed.
        """
        await self._worker.run(incoming.finish)
        async with self._switching[incoming.manifest.shard]:
            await self._switch_to(incoming, replica_id)

    async def _switch_to(self, incoming: IncomingSnapshot, replica_id: int) -> None:
        engine, manifest = self.running_engine(), incoming.manifest
        generation = incoming.path.removesuffix(".db").rpartition("-")[2]
        if (old := engine.replicas.get(manifest.shard)) is None:
            await asyncio.to_thread(incoming.discard)
            raise SnapshotRefused(f"this node no longer holds shard {manifest.shard}")
        hard_state = HardState(manifest.term, 0, manifest.index)
        status = old.group.status()
        if status.replica_id == replica_id:
            if manifest.index <= old.applied_index:
                raise SnapshotRefused(
                    f"shard {manifest.shard} is at entry {old.applied_index}, the snapshot at"
                    f" {manifest.index}"
                )
            if status.term >= manifest.term:
                # A replica never forgets a vote (I2).
                hard_state = HardState(status.term, status.vote, manifest.index)
        incoming.is_named = True
        if status.last_index:
            # The snapshot may include a purge of data that is in the log here.
            self._on_purge(manifest.shard)
        engine.remove(old, "This replica is being replaced by a snapshot; try again shortly.")
        # The switch is atomic, because it changes a single row of the log (P6).
        engine.with_log(
            lambda log: log.install(
                manifest.shard, replica_id, generation, hard_state, manifest.index, manifest.term
            )
        )
        # Comes after the commit that holds the switch.
        await engine.log_job(lambda log: None)
        if engine.is_failed:
            raise engine.failure or AssertionError("an engine fails with a reason")
        await self._close_store(old)
        remove_database(old.store.path, self.directory.disk)
        found = RecoveredShard(
            replica_id, generation, hard_state, manifest.index, manifest.term, []
        )
        replica = self._open_replica(manifest.shard, found, engine)
        if replica.is_only_voter:
            replica.group.campaign()
