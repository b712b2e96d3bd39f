"""Assembles the components that a node needs only in a cluster, such as membership and Raft's
transport."""

from collections.abc import Callable, Coroutine
from typing import Any

from context_node.cluster.nodes.admin import ClusterAdmin
from context_node.cluster.nodes.clock import ClusterClock
from context_node.cluster.nodes.connections import MemberConnections
from context_node.cluster.nodes.consistency_check import ConsistencyChecks
from context_node.cluster.nodes.endpoint import Endpoint
from context_node.cluster.nodes.heartbeat import Heartbeat, RaftMessages
from context_node.cluster.nodes.members import Members
from context_node.cluster.nodes.membership import ClusterBootstrap, Membership
from context_node.cluster.nodes.moves import ConfChanges, LeaderTransfers
from context_node.cluster.nodes.reports import Reports
from context_node.cluster.nodes.snapshot_transfer import SnapshotTransfers
from context_node.cluster.nodes.status.members_watch import MembersWatch
from context_node.cluster.nodes.status.reporter import LocalStatus, StatusReporter
from context_node.cluster.replication.replica_store import ReplicaStore
from context_node.cluster.transport.mesh import Transport
from context_node.control.health.conditions import NodeCondition
from context_node.server.options import NodeOptions
from context_node.storage.disk import Worker

Spawn = Callable[[Coroutine[Any, Any, None], str], None]
"""A function that runs a coroutine as a named background task."""


class ClusterParts:
    """Creates a node's cluster components and starts their background loops."""

    def __init__(
        self,
        options: NodeOptions,
        store: ReplicaStore,
        *,
        clock: ClusterClock,
        random_bytes: Callable[[int], bytes],
        worker: Worker,
        make_transport: Callable[..., Transport],
        local: LocalStatus,
        policy_errors: Callable[[], dict[str, str]],
        conditions: Callable[[], tuple[NodeCondition, ...]],
        spawn: Spawn,
        spawn_harmless: Spawn,
    ) -> None:
        """Create and connect the components that a node needs to take part in a cluster.

        `spawn` starts a background task whose failure ends the process. `spawn_harmless` starts one
        whose failure is only logged.
        """
        self.options, now_ms = options.cluster, clock.now_ms
        self.members = Members(store, options.node_name, options.revision)
        self.connections = MemberConnections(
            self.members, options.cluster, options.peer_tls, random_bytes, make_transport
        )
        self.reports = Reports(store, self.members, self.connections, clock)
        self.raft_messages = RaftMessages(store, self.connections)
        self.endpoint = Endpoint(
            store.shards,
            self.members,
            self.connections,
            self.reports,
            options.limits.request_timeout_s,
        )
        self.membership = Membership(
            store, self.members, self.connections, self.reports, self.endpoint, now_ms
        )
        self.conf_changes = ConfChanges(
            store, self.members, self.reports, self.endpoint, random_bytes, spawn_harmless
        )
        self.leader_transfers = LeaderTransfers(
            store, self.connections, self.reports, self.endpoint, clock
        )
        self.snapshot_transfers = SnapshotTransfers(store, self.endpoint, spawn_harmless)
        self.consistency_checks = ConsistencyChecks(store, self.endpoint, worker, now_ms, spawn)
        self.watch = MembersWatch(
            store, self.members, self.connections, self.reports, clock, conditions
        )
        self.heartbeat = Heartbeat(
            store,
            self.members,
            self.connections,
            self.reports,
            self.raft_messages,
            self.membership,
            self.watch,
            conditions,
        )
        self.bootstrap = ClusterBootstrap(store, self.members, self.connections, self.membership)
        self.status = StatusReporter(
            store,
            self.members,
            self.connections,
            self.reports,
            self.endpoint,
            self.bootstrap,
            local,
            policy_errors,
            self.watch.unreachable_s,
        )
        self.admin = ClusterAdmin(
            self.members,
            self.connections,
            self.reports,
            self.endpoint,
            store.shards.count,
            random_bytes,
            self.status.describe_self,
            self.bootstrap.begin_cluster,
            self.watch.absence,
        )
        self._spawn = spawn

    def start(self) -> None:
        """Connect to the other nodes and start the cluster's background tasks, such as Raft's
        timer. Call this after the replicas are open."""
        self.connections.connect_all()
        self._spawn(self.heartbeat.run_ticks(), "ticks")
        self._spawn(self.heartbeat.run_reports(), "reports")
        self._spawn(self.membership.run_registration(), "registration")
        self._spawn(self.membership.run_level_catch_up(), "level catch-up")
        self._spawn(self.snapshot_transfers.run_snapshots(), "snapshots")
        self._spawn(self.leader_transfers.run_fitness_watch(), "fitness watch")
