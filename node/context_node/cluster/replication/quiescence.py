"""Idle groups quiesce: they get no ticks and send no heartbeats, so that idle shards cost nothing.

A leader quiesces at the first tick at which all members have all entries. It announces this to the
members, which learn the commit index from it. A member with the same term, leader and log quiesces
too; any other reports back, and the leader wakes. A proposal, a read, a change of members or any
message except a late heartbeat response wakes a replica.

While a group is quiesced, its members watch the leader's node, which sends each of their nodes one
heartbeat for all groups. If a node is silent for an election timeout, or its connection breaks, the
groups that it led wake.

Invariant: safety never depends on this. A replica that quiesces by mistake only reacts late.
"""

from collections.abc import Iterable, Sequence

import msgspec

from context_node.cluster.replication.replica import Replica
from context_node.cluster.replication.shards import host_node
from context_node.raft import Status


class QuiesceNotice(msgspec.Struct, frozen=True, array_like=True):
    """A leader's message that its shard is idle and that it stops sending heartbeats. A follower
    stops its election timer only if its own leader, term and log match the message."""

    shard: int
    leader: int
    term: int
    commit: int


def quiesce_notice(replica: Replica) -> QuiesceNotice | None:
    """If this replica leads an idle shard that can stop its heartbeats now, return the message that
    tells its followers so. Otherwise return None."""
    if not replica.leads or not replica.is_idle or replica.ticks < replica.awake_until:
        return None
    status = replica.group.status()
    if not _is_settled(status):
        return None
    return QuiesceNotice(replica.shard, status.replica_id, status.term, status.commit)


def _is_settled(status: Status) -> bool:
    """Whether every member has all entries and no operation is pending."""
    if (
        status.joint
        or status.transferee
        or status.pending_change
        or status.pending_reads
        or status.snapshot_requested
    ):
        return False
    if not status.commit == status.applied == status.last_index == status.persisted:
        return False
    others = [one for one in status.progress if one.replica_id != status.replica_id]
    return all(
        one.state == "replicate" and one.match_index == status.last_index and one.recent_active
        for one in others
    )


def agrees(replica: Replica, notice: QuiesceNotice) -> bool:
    """Whether a follower may stop its election timer, as its idle leader's `notice` asks. The
    follower must be idle too, and have applied exactly the entries that the leader has
    committed."""
    group = replica.group
    return replica.is_idle and group.applied_index == group.last_index == notice.commit


class Watch:
    """Detects nodes from which no message has arrived for `silence_ticks` Raft ticks."""

    def __init__(self, silence_ticks: int) -> None:
        self._silence_ticks = silence_ticks
        self._ticks = 0
        self._heard: dict[int, int] = {}

    def heard(self, node: int) -> None:
        """Record a sign of life from a node."""
        self._heard[node] = self._ticks

    def forget(self, node: int) -> int:
        """Stop watching a node until it is heard from again. Returns for how many ticks it has been
        silent."""
        return self._ticks - self._heard.pop(node, self._ticks)

    def tick(self) -> list[int]:
        """Advance by one tick. Returns the nodes that are silent."""
        self._ticks += 1
        return [node for node, at in self._heard.items() if self._ticks - at >= self._silence_ticks]


def watchers(replicas: Iterable[Replica]) -> list[int]:
    """Return the nodes that have replicas of the idle shards that this node leads. Idle shards send
    no Raft heartbeats, so these nodes need a separate sign of life."""
    led = (replica for replica in replicas if replica.is_quiesced and replica.leads)
    return sorted({host_node(member) for replica in led for member in replica.members.members})


def led_by(replicas: Iterable[Replica], node: int) -> Sequence[Replica]:
    """The working replicas whose leader is on that node."""
    working = (one for one in replicas if one.failure is None and not one.group.poisoned)
    return [replica for replica in working if host_node(replica.group.leader_id) == node]
