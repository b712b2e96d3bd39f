"""Tracks the health of all nodes and shards, as seen from this node. This lets healthy nodes export
metrics about one that no longer responds.

Health is inferred from the nodes' connections and routine status reports, without extra requests.
"""

import asyncio
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from datetime import timedelta
from typing import NamedTuple

from context_node.cluster.nodes.clock import ClusterClock
from context_node.cluster.nodes.connections import MemberConnections
from context_node.cluster.nodes.members import Members
from context_node.cluster.nodes.moves import CAUGHT_UP_ENTRIES
from context_node.cluster.nodes.reports import Reports
from context_node.cluster.nodes.rpc import ReportedShard
from context_node.cluster.replication.replica import Replica
from context_node.cluster.replication.replica_store import ReplicaStore
from context_node.cluster.replication.shards import SYSTEM_SHARD, host_node
from context_node.control.health.conditions import NodeCondition
from context_node.control.placement.machines import TOLERANT_VOTERS_MIN, is_fatal
from context_node.control.placement.planner import largest_odd
from context_node.state.shard.cluster_state import NodeRecord

RESTART_S_MAX = 330.0
"""If a node reports that it is in a crash loop and then stops responding, its status is
"restarting" for this many seconds, and "unreachable" after that. The value allows for Kubernetes'
restart delay of up to five minutes."""


PARTITIONED_S = 10.0
"""If this node cannot reach a member that other nodes can reach, it reports a network partition
after this many seconds. The delay gives a restarted member time to connect to everyone."""

CHECK_GAP_S_MAX = 5.0
"""The most seconds by which one health check may increase another node's recorded downtime.

Without this cap, a long freeze of our own process would count as a long outage of that node.
"""


class MemberCondition(NamedTuple):
    """A problem that one member has, such as a full disk."""

    node: NodeRecord
    condition: str
    """The name of the problem: a `NodeCondition` value, or an unknown name from a node with a newer
    release."""


class MemberAbsence(NamedTuple):
    """The reason why another node of the cluster is not responding."""

    condition: NodeCondition
    reason: str
    """Why the node does not respond, as text for administrators."""


@dataclass(eq=False)
class MembersWatch:
    """Tracks the health of all nodes and shards, as seen from this node. The `own` callback returns
    this node's own problems."""

    store: ReplicaStore
    members: Members
    connections: MemberConnections
    reports: Reports
    clock: ClusterClock
    own: Callable[[], tuple[NodeCondition, ...]]

    def __post_init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._reported_replicas: dict[int, int] = {}
        """For each shard, the number of reachable, up-to-date replicas that its leader last
        reported."""
        self._cut_since: dict[int, float] = {}
        """The nodes that this node cannot reach although others can, as `{node number: event loop
        time at which that was first noticed}`."""
        self._unreachable_s: dict[int, float] = {}
        self._looked_at = self._loop.time()
        self.reports.on_led(self._note_replicas)

    def _note_replicas(self, _node: int, led: ReportedShard) -> None:
        self._reported_replicas[led.shard] = led.replicas_reachable

    # --- nodes --------------------------------------------------------------------------------

    def conditions(self) -> Iterator[MemberCondition]:
        """Yield each current problem of each node, such as a full disk or being unreachable."""
        for node in self.members.all():
            if node.number == self.members.number:
                known: tuple[str, ...] = self.own()
            elif self.connections.is_connected(node.number):
                received = self.reports.received.get(node.number)
                known = () if received is None else received.report.conditions
            elif self.reports.relays_to(node.number):
                known = ()  # the nodes that reach it report its conditions
            else:
                known = (self.absence(node).condition,)
            for condition in known:
                yield MemberCondition(node, condition)

    def absence(self, node: NodeRecord) -> MemberAbsence:
        """Return the likely reason why another node is not responding, such as a restart or a
        network failure."""
        why, is_silent, has_secret_mismatch = self.connections.absence(node.number)
        if why.startswith("cannot"):
            why = f"{self.members.name} {why}"
        if self._has_lost_data(node):
            return MemberAbsence(
                NodeCondition.DATA_LOST, "a node with this name has joined without data"
            )
        if (received := self.reports.received.get(node.number)) is not None:
            is_recent = self._loop.time() - received.at_s < RESTART_S_MAX
            if NodeCondition.RESTARTING in received.report.conditions and is_recent:
                return MemberAbsence(NodeCondition.RESTARTING, received.reason or why)
            if NodeCondition.FAILED in received.report.conditions:
                return MemberAbsence(NodeCondition.FAILED, received.reason)
        if has_secret_mismatch:
            return MemberAbsence(NodeCondition.SECRET_MISMATCH, why)
        # A connected member that does not respond has stopped working a moment ago.
        is_stalled = is_silent or self.connections.is_connected(node.number)
        return MemberAbsence(
            NodeCondition.STALLED if is_stalled else NodeCondition.UNREACHABLE, why
        )

    def note_links(self) -> None:
        """Check the connections to all other nodes, and update how long each disconnected node has
        been out of reach. Call this regularly."""
        now = self._loop.time()
        # A member that stays unreachable gets replaced. A wider outage must not cause that, so time
        # counts only while the system group has a leader.
        passed_s = (
            min(now - self._looked_at, CHECK_GAP_S_MAX) if self._is_led(SYSTEM_SHARD) else 0.0
        )
        self._looked_at = now
        # A member that has just become unreachable starts at 0.
        self._unreachable_s = {
            node.number: self._unreachable_s.get(node.number, -passed_s) + passed_s
            for node in self.members.others()
            if not self._is_reached(node.number)
        }
        self._cut_since = {
            node.number: self._cut_since.get(node.number, now)
            for node in self.members.others()
            if not self.connections.is_connected(node.number)
            and self.reports.relays_to(node.number)
        }

    def unreachable_s(self) -> dict[int, float]:
        """Return `{node number: seconds of downtime}` for the nodes that no other node can reach.
        This decides when a node is replaced.

        So that a wider outage does not get nodes replaced, time counts only while the Raft group
        that stores the member list has a leader, as far as this node can see.
        """
        return self._unreachable_s

    def compare(self) -> dict[NodeCondition, str]:
        """Find problems by comparing this node with the others, such as a wrong clock or a network
        partition. Returns a human-readable explanation for each problem found."""
        found = {}
        now = self._loop.time()
        if cut := [node for node, since in self._cut_since.items() if now - since >= PARTITIONED_S]:
            reasons = (
                f"no connection to {self.members.node_name(node)}:"
                f" {self.connections.absence(node).why}"
                for node in cut
            )
            found[NodeCondition.PARTITIONED] = "; ".join(reasons)
        if skew_ms := self.clock.skew_ms():
            way = "ahead of" if skew_ms > 0 else "behind"
            length = timedelta(seconds=round(abs(skew_ms) / 1000))
            found[NodeCondition.CLOCK_SKEW] = f"its clock is {length} {way} the others"
        if reason := self._machine_majority():
            found[NodeCondition.MACHINE_MAJORITY] = reason
        return found

    def _machine_majority(self) -> str:
        """Return a warning if a failure of this node's machine would leave a shard without a
        quorum, or else an empty string. That can happen when several nodes share the machine."""
        machine = self.connections.options.machine
        if not machine:
            return ""
        here = {node.number for node in self.members.others() if node.machine == machine}
        if not here:
            return ""
        here.add(self.members.number)
        count = sum(
            len(voters := replica.members.voters) >= TOLERANT_VOTERS_MIN
            and replica.group.replica_id in voters
            and is_fatal(sum(host_node(voter) in here for voter in voters), len(voters))
            for replica in self.store.shards.all()
        )
        return f"{count} of its shards would stop without machine {machine}" if count else ""

    def _is_reached(self, number: int) -> bool:
        """Return whether any node of the cluster is known to be connected to node `number`."""
        return self.connections.is_connected(number) or bool(self.reports.relays_to(number))

    def _has_lost_data(self, node: NodeRecord) -> bool:
        """Return whether `node` has lost its data.

        A node that restarts with an empty disk joins the cluster as a new member. So this looks for
        a newer member with the same name and host.
        """
        return any(
            other.number > node.number
            and other.name == node.name
            and _host(other.peer) == _host(node.peer)
            for other in self.members.all()
        )

    def count_unreachable(self) -> int:
        """The number of members to which this node has no connection."""
        return sum(not self.connections.is_connected(node.number) for node in self.members.others())

    # --- shards -------------------------------------------------------------------------------

    def count_leaderless(self) -> int | None:
        """Count the shards that accept no writes, because they have no leader with a quorum.
        Returns None while this node is starting or has not joined a cluster."""
        if self.store.shards.closed_reason is not None:
            return None
        return sum(not self._is_led(shard) for shard in self._shards())

    def _is_led(self, shard: int) -> bool:
        leader = self.reports.find_leader(shard)
        if leader != self.members.number:
            return bool(leader) and self._is_reached(leader)
        replica = self.store.shards.held(shard)
        # A quiesced leader does not notice that the others are unreachable.
        return (
            replica is not None
            and replica.leads
            and 2 * self.count_reachable(replica) > len(replica.members.voters)
        )

    def count_under_replicated(self) -> int:
        """Count the shards that have fewer reachable, up-to-date replicas than they should."""
        system = self.members.system_state()
        staying = sum(not node.draining for node in self.members.all())
        wanted = largest_odd(min(system.factor, staying)) if system is not None else 0
        return sum(self._count_replicas(shard, wanted) < wanted for shard in self._shards())

    def _shards(self) -> range:
        return range(self.store.shards.count)

    def _count_replicas(self, shard: int, wanted: int) -> int:
        replica = self.store.shards.held(shard)
        if replica is not None and replica.leads:
            return self.count_reachable(replica)
        return self._reported_replicas.get(shard, wanted)

    def count_reachable(self, leader: Replica) -> int:
        """Count a shard's voting replicas that are reachable and have caught up with `leader`,
        which must be on this node."""
        voters = leader.members.voters
        reached = {
            voter
            for voter in voters
            if voter == leader.group.replica_id or self.connections.is_connected(host_node(voter))
        }
        if leader.is_quiesced:
            return len(reached)  # all members have all entries then
        status = leader.group.status()
        late = {
            one.replica_id
            for one in status.progress
            if one.replica_id != status.replica_id
            and one.match_index + CAUGHT_UP_ENTRIES < status.last_index
        }
        return len(reached - late)


def _host(address: str) -> str:
    return address.rpartition(":")[0]
