"""Lets idle Raft groups sleep (*quiesce*), to save CPU time and network traffic.

Once all replicas are up to date, the leader stops its heartbeats and the followers stop their
election timers. A write, a read or new Raft traffic wakes the group.

Followers must still notice a dead leader, so each node sends one shared heartbeat for all the
sleeping groups that it leads. If this heartbeat stops, the followers wake up and hold elections.

Raft's safety is not affected: a replica that sleeps by mistake only reacts late.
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
    """Return whether a leader's Raft `status` shows nothing left to do: every replica has every log
    entry, and no read, snapshot, membership change or leader transfer is pending."""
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
    """Return whether a follower can accept its leader's proposal (`notice`) to pause heartbeats in
    an idle shard. The follower must be idle too, and have applied exactly the entries that the
    leader has committed."""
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
        """Stop watching a node for silence, and return for how many Raft ticks it has been silent.
        Watching resumes with the node's next message."""
        return self._ticks - self._heard.pop(node, self._ticks)

    def tick(self) -> list[int]:
        """Advance the clock by one Raft tick, and return the nodes from which no message has
        arrived for at least `silence_ticks` ticks."""
        self._ticks += 1
        return [node for node, at in self._heard.items() if self._ticks - at >= self._silence_ticks]


def watchers(replicas: Iterable[Replica]) -> list[int]:
    """Return the nodes that hold replicas of the idle shards that this node leads.

    Idle shards send no Raft heartbeats, so this node must tell those nodes separately that it is
    alive.
    """
    led = (replica for replica in replicas if replica.is_quiesced and replica.leads)
    return sorted({host_node(member) for replica in led for member in replica.members.members})


def led_by(replicas: Iterable[Replica], node: int) -> Sequence[Replica]:
    """Return those of `replicas` whose shard is led by `node`, leaving out any that have failed."""
    working = (one for one in replicas if one.failure is None and not one.group.poisoned)
    return [replica for replica in working if host_node(replica.group.leader_id) == node]
