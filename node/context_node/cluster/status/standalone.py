"""The state of a node without a cluster, as a cluster of one node."""

from collections.abc import Callable

from context_node.cluster.rpc import NodeHealth, NodeStatus
from context_node.cluster.status.members_watch import MemberAbsence
from context_node.cluster.status.overview import cluster_view
from context_node.cluster.status.reporter import describe_replica
from context_node.contexts.shard.cluster_state import NodeRecord
from context_node.health.cluster_view import ArchiveView, ClusterView
from context_node.health.conditions import NodeCondition, Readiness
from context_node.replication.replica_store import FIRST_NODE, ReplicaStore


class StandaloneStatus:
    """Serves `GET /v1/cluster`. The arguments are as in `StatusReporter`."""

    def __init__(
        self,
        store: ReplicaStore,
        name: str,
        version: str,
        revision: int,
        ready: Callable[[], Readiness],
        archive_health: Callable[[], ArchiveView | None],
        health: Callable[[], NodeHealth],
    ) -> None:
        self._store = store
        self._name = name
        self._version = version
        self._revision = revision
        self._ready = ready
        self._archive_health = archive_health
        self._health = health

    async def get_cluster(self) -> ClusterView:
        """The node and its shards. `cluster_id` is empty, because there is no cluster to join."""
        is_ready, reason = self._ready()
        status = NodeStatus(
            FIRST_NODE,
            self._version,
            0,
            is_ready,
            reason,
            tuple(describe_replica(replica) for replica in self._store.shards.all()),
            factor=1,
            level=self._revision,
            revision=self._revision,
            has_slow_disk=self._store.has_slow_disk,
            archive=self._archive_health(),
            health=self._health(),
            last_backup=self._store.shards.last_backup,
        )
        return cluster_view(
            FIRST_NODE,
            "",
            self._store.shards.count,
            [NodeRecord(FIRST_NODE, "", self._name, "", "", "", 0, revision=self._revision)],
            {FIRST_NODE: status},
            self._revision,
            lambda _node: MemberAbsence(NodeCondition.UNREACHABLE, ""),
        )
