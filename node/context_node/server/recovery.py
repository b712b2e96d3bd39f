"""Loads a node's replicas from its data directory, at startup and after a disk fault.

The loaded data is synced to disk before the node serves it, so that a power failure cannot undo
what clients have seen (rule P9 in docs/internals/architecture.md).
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

from context_node.cluster.nodes.members import recorded_nodes
from context_node.cluster.nodes.membership import StoreCopied, StoreRemoved
from context_node.cluster.replication.engine import Engine
from context_node.cluster.replication.replica_store import ReplicaStore
from context_node.control.health.conditions import NodeCondition
from context_node.server.cluster_parts import ClusterParts
from context_node.server.health import HealthWatch
from context_node.server.options import NodeOptions
from context_node.storage.errors import StorageCorrupt, StorageError, StorageFailed
from context_node.storage.log.log_store import LogStore
from context_node.storage.log.metadata import LogNotes
from context_node.storage.log.records import RecoveredShard

NEEDS_CLUSTER_SECRET = (
    "this data directory belongs to a cluster; start it with the cluster's secret (see"
    " `contextstore serve --help`)"
)

REPLICATED_NODES_MIN = 3
"""Minimum cluster size at which data is replicated. A smaller cluster has one replica of each
shard, so it cannot repair a damaged one."""


@dataclass(frozen=True, slots=True)
class Recovery:
    """Recovers a node's replicas from disk, at startup and after a disk fault."""

    store: ReplicaStore
    cluster: ClusterParts | None
    """The node's cluster components, or None on a standalone node."""
    health: HealthWatch
    options: NodeOptions
    now_ms: Callable[[], int]

    async def open(
        self, make_engine: Callable[[LogStore], Engine], *, is_process_start: bool
    ) -> tuple[Engine, LogNotes]:
        """Read the Raft log, join the cluster and open the replicas. Returns the Raft engine and
        the node's saved metadata.

        If `is_process_start` is true, the start is recorded so that repeated crashes can be
        detected. On failure, all files and ports are closed; see `Node.start` for the errors.
        """
        store, cluster = self.store, self.cluster
        store.directory.create()
        now_ms = self.now_ms()
        log = store.open_log(now_ms)
        try:
            if log.notes.is_removed and cluster is not None and cluster.options.renew_removed:
                log = store.clear(self.now_ms())
            if is_process_start:
                await self._note_start(log, now_ms)
            recovered = await self._recover(log)
            engine = make_engine(log)
            store.open(engine, recovered, is_replicated=self._is_replicated(log.notes.nodes))
        except BaseException as error:
            try:
                if isinstance(error, asyncio.CancelledError):
                    with suppress(StorageError):  # a stop is no crash
                        log.notes.forget_starts()
                        log.notes.commit()
                elif is_process_start:
                    await self.report_failure(error)
            finally:
                store.close()
                if cluster is not None:
                    await cluster.connections.stop()
            raise
        return engine, log.notes

    def replace_corrupt_log(self, error: StorageCorrupt) -> bool:
        """Replace a corrupt Raft log with an empty one, so that the node can rejoin its cluster.
        The node loses its replicas, which cannot safely run without their Raft votes and entries.

        Returns False, and keeps the log, if no other node has the data or if `error` is about
        another file.
        """
        directory = self.store.directory
        if error.path != directory.log_path:
            return False
        directory.note_corruption(error)
        member = directory.member()
        if member is None or not self._is_replicated(member.nodes):
            return False
        directory.replace_log(member)
        return True

    async def catch_up(self, engine: Engine) -> None:
        """At startup, bring up the shards in which this node is the only Raft voter. Returns once
        the node leads them and has replayed their logs."""
        replicas = engine.replicas
        # Replayed entries may change the voters, so the list is computed again in each round.
        while waiting := [
            replica
            for replica in replicas.values()
            if replica.is_only_voter and not replica.is_caught_up
        ]:
            if engine.is_failed:
                raise engine.failure or AssertionError("an engine fails with a reason")
            for replica in waiting:
                if replica.failure is not None:
                    stopped = StorageFailed(str(self.options.data_dir), "start", replica.failure)
                    raise replica.store.corruption or stopped
                if not replica.leads:
                    replica.group.campaign()
                    engine.queue(replica)
            # Without flushes, the changes of a long replay would pile up in memory.
            for replica in replicas.values():
                if (
                    replica.is_healthy
                    and replica.machine.changes.pending_bytes > self.options.maintenance.flush_bytes
                ):
                    replica.flusher.flush()
            await asyncio.sleep(0.001)
        if self.cluster is None and not all(replica.is_only_voter for replica in replicas.values()):
            self.store.close()
            raise StorageFailed(str(self.options.data_dir), "start", NEEDS_CLUSTER_SECRET)

    async def report_failure(self, error: BaseException) -> None:
        """Report this node's fatal error to the other nodes."""
        if self.cluster is not None and not isinstance(error, StoreRemoved | StoreCopied):
            restarting = (NodeCondition.RESTARTING,) if self.health.is_restarting else ()
            reason = str(error) or type(error).__name__
            await self.cluster.status.send_notice((*restarting, NodeCondition.FAILED), reason)

    async def _note_start(self, log: LogStore, now_ms: int) -> None:
        """Record on disk that the process has started, so that repeated crashes can be detected.
        Call this before loading the data, which is when the node is most likely to run out of
        memory."""
        log.notes.note_start(now_ms)
        log.notes.commit()
        # A node in a crash loop may not live until its first regular report, so it tells its peers
        # now.
        if self.cluster is not None and self.health.is_restarting:
            await self.cluster.status.send_notice((NodeCondition.RESTARTING,), "")

    async def _recover(self, log: LogStore) -> dict[int, RecoveredShard]:
        """Return the replicas found in the Raft log, or create new ones if the data directory is
        empty."""
        store, cluster = self.store, self.cluster
        recovered = log.recover()
        if cluster is not None:
            cluster.bootstrap.check_cluster(log, bool(recovered))
        if not recovered and log.notes.shards is None:
            store.directory.check_is_empty()
            if cluster is None or not cluster.options.join:
                recovered = store.bootstrap(log)
        elif not recovered and cluster is None:
            # A member stays a member after all its replicas have moved away.
            raise StorageFailed(str(self.options.data_dir), "start", NEEDS_CLUSTER_SECRET)
        store.check(log, recovered)
        # A member that was started without its secret fails later, and must keep its level.
        is_alone = cluster is None and len(recorded_nodes(log.notes.nodes)) <= 1
        if is_alone and log.notes.level < self.options.revision:
            # Without other nodes, no agreement on the feature level is needed.
            log.notes.note_level(self.options.revision)
            log.commit()
        store.remove_leftovers(recovered)
        return recovered if cluster is None else await cluster.bootstrap.enter(log, recovered)

    def _is_replicated(self, nodes: bytes) -> bool:
        return self.cluster is not None and len(recorded_nodes(nodes)) >= REPLICATED_NODES_MIN
