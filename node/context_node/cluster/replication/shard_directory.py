"""Finds the replica of a shard or of a context on this node."""

from context_node.cluster.replication.replica import Replica
from context_node.cluster.replication.shards import SYSTEM_SHARD
from context_node.control.placement.shard_ids import shard_for
from context_node.state.api.errors import Unavailable
from context_node.state.shard.cluster_state import BackupRecord


class ShardDirectory:
    """The replicas of this node by shard. Refuses all requests until `open`."""

    def __init__(self, count: int) -> None:
        self.count = count
        """Number of context shards in the cluster, not only of those on this node."""
        self.closed_reason: str | None = "The node is starting."
        self._replicas: dict[int, Replica] = {}

    def open(self, replicas: dict[int, Replica]) -> None:
        """Serve requests from these replicas."""
        self._replicas = replicas
        self.closed_reason = None

    def close(self, reason: str) -> None:
        """Refuse every request from now on; `reason` is the message."""
        self.closed_reason = reason

    def replica_for(self, context_id: str) -> Replica:
        """Return the replica that holds a context. Raises `Unavailable` if this node has none, is
        not serving, or is restoring a backup."""
        replica = self.replica(shard_for(context_id, self.count))
        replica.machine.check_serves()
        return replica

    def replica(self, shard: int) -> Replica:
        """The replica of a shard. Raises `Unavailable` if this node has none or is not serving."""
        if self.closed_reason is not None:
            raise Unavailable(self.closed_reason, retry_after_s=1)
        replica = self._replicas.get(shard)
        if replica is None:
            raise Unavailable(
                "This node does not hold that shard; try again shortly.", retry_after_s=1
            )
        return replica

    async def current(self, shard: int) -> Replica:
        """Return a shard's replica once it has applied all acknowledged writes (H5). Raises
        `Unavailable`."""
        replica = self.replica(shard)
        await replica.read_barrier()
        return replica

    def held(self, shard: int) -> Replica | None:
        """The replica of a shard; None if this node has none or is not serving."""
        return self._replicas.get(shard) if self.closed_reason is None else None

    @property
    def last_backup(self) -> BackupRecord | None:
        """The cluster's newest complete backup; None if there is none, or if this node has no
        replica of the cluster-wide state."""
        system = self.held(SYSTEM_SHARD)
        return None if system is None else system.machine.cluster.last_backup

    def replicas(self) -> list[Replica]:
        """Return this node's replicas that hold contexts, sorted by shard number. Raises
        `Unavailable` if the node is not serving."""
        if self.closed_reason is not None:
            raise Unavailable(self.closed_reason, retry_after_s=1)
        return [
            replica for shard, replica in sorted(self._replicas.items()) if shard != SYSTEM_SHARD
        ]

    def all(self) -> list[Replica]:
        """Return all of this node's replicas, including the one for cluster-wide state; empty if
        the node is not serving."""
        return list(self._replicas.values()) if self.closed_reason is None else []
