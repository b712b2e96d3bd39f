"""Records when this node becomes or stops being a shard's leader, for the log and the metrics.

It tells planned transfers apart from unplanned losses, which point to a network partition or a
stalled process.
"""

import logging
from dataclasses import dataclass, field
from enum import StrEnum

from context_node.cluster.replication.replica import Replica
from context_node.cluster.replication.shards import SYSTEM_SHARD
from context_node.raft import Role

NAMED_MAX = 8
"""The maximum number of shards listed in a log message about lost leadership. A node may stop
leading a thousand shards at once."""


class Loss(StrEnum):
    """The reason why this node stopped being a shard's leader."""

    HANDED_OVER = "handed_over"
    REPLACED = "replaced"
    UNHEARD = "unheard"
    REMOVED = "removed"


_MESSAGES = {
    Loss.HANDED_OVER: (logging.INFO, "handed over the leadership of %s"),
    Loss.REPLACED: (logging.WARNING, "lost the leadership of %s: another node began a later term"),
    Loss.UNHEARD: (
        logging.WARNING,
        (
            "gave up the leadership of %s: no majority of its members was heard for an election"
            " timeout"
        ),
    ),
    Loss.REMOVED: (
        logging.INFO,
        "gave up the leadership of %s: its replica here is no longer a voter",
    ),
}


@dataclass(slots=True)
class _Tenure:
    """One period during which this node leads a shard. It records requested handovers, to tell a
    planned transfer from an unexpected loss of leadership."""

    term: int
    # The replicas that were asked to take over, each with the Raft tick at which it was asked.
    asked: dict[int, int] = field(default_factory=dict)


class Leaderships:
    """Counts how often this node has become, and stopped being, a shard's leader. It also logs why
    each leadership ended."""

    def __init__(self) -> None:
        self.gained = 0
        self.lost = dict.fromkeys(Loss, 0)
        self._led: dict[int, _Tenure] = {}
        self._unlogged: dict[Loss, list[int]] = {}

    def note_transfer(self, replica: Replica, to: int) -> None:
        """Record that this leader was asked to transfer its leadership to the replica `to`."""
        if (tenure := self._led.get(replica.shard)) is not None:
            tenure.asked[to] = replica.ticks

    def note(self, replica: Replica, leader: int, role: int) -> None:
        """Record a change of the replica's Raft role. `leader` is the leader's replica id, or 0 if
        unknown."""
        if role == Role.LEADER:
            self.gained += 1
            self._led[replica.shard] = _Tenure(replica.group.term)
            return
        tenure = self._led.pop(replica.shard, None)
        if tenure is None:
            return
        loss = self._why(replica, tenure, leader)
        self.lost[loss] += 1
        self._unlogged.setdefault(loss, []).append(replica.shard)

    def _why(self, replica: Replica, tenure: _Tenure, leader: int) -> Loss:
        status = replica.group.status()
        # No new term has begun, so the leader has stepped down by itself.
        if status.term == tenure.term:
            return Loss.UNHEARD if status.replica_id in replica.members.voters else Loss.REMOVED
        asked = max(
            (tenure.asked[member] for member in (status.vote, leader) if member in tenure.asked),
            default=None,
        )
        # Raft gives up a transfer after an election timeout. The member may take as long to start
        # its election.
        is_on_purpose = asked is not None and replica.ticks - asked <= 2 * replica.election_ticks
        return Loss.HANDED_OVER if is_on_purpose else Loss.REPLACED

    def forget(self, replica: Replica) -> None:
        """Stop tracking the leadership of a replica that is being removed from this node."""
        self._led.pop(replica.shard, None)

    def log_losses(self, logger: logging.Logger) -> None:
        """Log the leaderships lost since the last call, in one line for each reason."""
        if not self._unlogged:
            return
        unlogged, self._unlogged = self._unlogged, {}
        for loss, shards in unlogged.items():
            level, text = _MESSAGES[loss]
            logger.log(
                level,
                text,
                _named(shards),
                extra={"event": "leaderships_lost", "reason": loss.value, "count": len(shards)},
            )


def _named(shards: list[int]) -> str:
    """Format shards as `shard 7`, `shards 7 and 12`, or `31 shards, among them 1, 2, …`."""
    names = [
        "system" if shard == SYSTEM_SHARD else str(shard) for shard in sorted(shards)[:NAMED_MAX]
    ]
    if len(shards) > NAMED_MAX:
        return f"{len(shards)} shards, among them {', '.join(names)}"
    return (
        f"shard {names[0]}"
        if len(names) == 1
        else f"shards {', '.join(names[:-1])} and {names[-1]}"
    )
