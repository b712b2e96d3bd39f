"""The status that a node reports: its replicas, their progress and their named policies.

A node that ends before it takes part in the cluster sends no reports. It sends a notice with the
reason why it does not serve; without that, the others could only say that it is unreachable.

A node without a cluster describes itself as a cluster of one node.
"""

import asyncio
from collections.abc import Callable

from context_node.cluster import rpc
from context_node.cluster.connections import MemberConnections
from context_node.cluster.endpoint import Endpoint
from context_node.cluster.members import Members, recorded_nodes
from context_node.cluster.membership import ClusterBootstrap
from context_node.cluster.reports import ReceivedReport, Reports
from context_node.cluster.rpc import Follower, NodeHealth, NodeStatus, ReplicaStatus, Report
from context_node.cluster.status.members_watch import MemberAbsence
from context_node.cluster.status.overview import cluster_view
from context_node.contexts.shard.cluster_state import NodeRecord
from context_node.contexts.shard.policies import Policy
from context_node.health.cluster_view import ArchiveView, ClusterView, NodePolicies, SelfView
from context_node.health.conditions import NodeCondition, Readiness
from context_node.replication.replica import Replica
from context_node.replication.replica_store import FIRST_NODE, ReplicaStore
from context_node.replication.shards import host_node


class StatusReporter:
    """Handles the calls for this node's status, and the notices of all nodes."""

    def __init__(
        self,
        store: ReplicaStore,
        members: Members,
        connections: MemberConnections,
        reports: Reports,
        endpoint: Endpoint,
        bootstrap: ClusterBootstrap,
        version: str,
        ready: Callable[[], Readiness],
        archive_health: Callable[[], ArchiveView | None],
        policy_errors: Callable[[], dict[str, str]],
        health: Callable[[], NodeHealth],
        unreachable_s: Callable[[], dict[int, float]],
    ) -> None:
        """`ready` returns whether the node serves, and the reason if it does not. `archive_health`
        returns None without an archive. `policy_errors` as in `NodePolicies`."""
        self._store = store
        self._members = members
        self._connections = connections
        self._reports = reports
        self._endpoint = endpoint
        self._bootstrap = bootstrap
        self._version = version
        self._ready = ready
        self._archive_health = archive_health
        self._policy_errors = policy_errors
        self._health = health
        self._unreachable_s = unreachable_s
        endpoint.serve(rpc.describe, self._describe)
        endpoint.serve(rpc.describe_other, self._describe_other)
        endpoint.serve(rpc.notice, self._take_notice)
        endpoint.serve(rpc.policies, self._policies)

    def describe(self) -> NodeStatus:
        """This node and its replicas, for other nodes."""
        is_ready, reason = self._ready()
        log, system = self._store.log, self._members.system_state()
        epoch, factor = (
            (system.epoch, system.factor) if system is not None and system.members else (0, 0)
        )
        return NodeStatus(
            self._members.number,
            self._version,
            log.notes.boot if log is not None else 0,
            is_ready,
            reason,
            tuple(describe_replica(replica) for replica in self._store.shards.all()),
            epoch,
            factor,
            self._members.level(),
            self._members.revision,
            self._store.has_slow_disk,
            self._archive_health(),
            self._connections.secrets.names,
            self._health(),
            last_backup=self._store.shards.last_backup,
            unreachable_s=self._unreachable_s(),
        )

    def describe_self(self) -> SelfView:
        """This node and its state for an administrator, also while it waits for a cluster."""
        log, engine, number = self._store.log, self._store.engine, self._members.number
        is_ready, reason = self._ready()
        is_member = log is not None and (log.notes.shards is not None or number != 0)
        return SelfView(
            name=self._members.name,
            number=number,
            store=log.notes.identity.store_uuid if log is not None else "",
            cluster_id=log.notes.identity.cluster_id if log is not None and is_member else "",
            state="member"
            if is_member
            else "waiting"
            if log is not None and self._bootstrap.is_waiting
            else "starting",
            replicas=len(engine.replicas) if engine is not None else 0,
            is_ready=is_ready,
            reason=reason,
            version=self._version,
            archive=self._archive_health(),
        )

    async def send_notice(self, conditions: tuple[str, ...], reason: str) -> None:
        """Tell all known members, at any time while the log is open. Takes at most
        `ASK_ONCE_S`, and ignores members that do not respond."""
        if (log := self._store.log) is None:
            return
        identity, nodes = log.notes.identity, recorded_nodes(log.notes.nodes)
        me = next((node for node in nodes if node.store == identity.store_uuid), None)
        if me is None or me.removed:
            return
        self._members.become(me.number, identity.cluster_id)
        others = [node.peer for node in nodes if node is not me and not node.removed]
        request = rpc.notice.encode(me.number, conditions, reason)
        await self._connections.ask_once(identity.store_uuid, others, request)

    async def _take_notice(self, number: int, conditions: tuple[str, ...], reason: str) -> None:
        """Keep the notice of another node until its next report."""
        now = asyncio.get_running_loop().time()
        self._reports.received[number] = ReceivedReport(
            Report((), conditions=conditions), now, reason=reason
        )

    async def _describe(self) -> NodeStatus:
        return self.describe()

    async def _describe_other(self, number: int) -> NodeStatus:
        return await self._endpoint.call(number, rpc.describe, timeout_s=1.0)

    async def _policies(self) -> NodePolicies:
        """The policies of this node's working replicas."""
        held = [one.machine.policies for one in self._store.shards.replicas() if not one.failure]
        generations = {
            name: min(_generation(policies.get(name)) for policies in held)
            for name in sorted(set().union(*held))
        }
        number, name = self._members.number, self._members.name
        return NodePolicies(number, name, True, len(held), generations, self._policy_errors())


def describe_replica(replica: Replica) -> ReplicaStatus:
    """The status of a replica. If its Raft group has failed, leader, term, commit and last index
    are 0."""
    status = None if replica.group.poisoned else replica.group.status()
    members = replica.members
    return ReplicaStatus(
        shard=replica.shard,
        replica_id=replica.group.replica_id,
        is_leader=replica.leads,
        leader=host_node(status.leader_id) if status else 0,
        term=status.term if status else 0,
        applied=replica.applied_index,
        commit=status.commit if status else 0,
        last_index=status.last_index if status else 0,
        log_bytes=replica.log_bytes,
        voters=members.voters,
        learners=members.learners,
        is_joint=members.joint,
        failure=replica.failure,
        followers=tuple(
            Follower(one.replica_id, one.match_index, one.state, one.recent_active)
            for one in (status.progress if status else ())
        ),
        is_corrupt=replica.store.corruption is not None,
        is_restoring=replica.machine.restore.is_running,
    )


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


def _generation(policy: Policy | None) -> int:
    return 0 if policy is None or policy.record.deleted else policy.record.generation
