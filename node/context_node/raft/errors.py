"""The errors of Raft groups.

The extension `_native` looks these classes up by name and creates them with positional arguments,
so change both together. Invariant: every error except `ReplicaPanicked` leaves the group as it was
before the call.
"""


class RaftError(Exception):
    """Base class of all errors and failures of a Raft group. Invalid arguments raise `ValueError`
    instead."""


class _ReplicaError(RaftError):
    """An error of one replica."""

    def __init__(self, group_id: int, replica_id: int, detail: str) -> None:
        super().__init__(group_id, replica_id, detail)
        self.group_id = group_id
        self.replica_id = replica_id
        self.detail = detail

    def __str__(self) -> str:
        return f"group {self.group_id}, replica {self.replica_id}: {self.detail}"


class NotLeader(_ReplicaError):
    """Only the leader can do this. `leader_id` is the leader that this replica knows, or 0."""

    def __init__(self, group_id: int, replica_id: int, leader_id: int) -> None:
        known = f"the leader is {leader_id}" if leader_id else "no leader is known"
        super().__init__(group_id, replica_id, f"this replica is not the leader; {known}")
        self.leader_id = leader_id

    def __reduce__(self) -> tuple[type["NotLeader"], tuple[int, int, int]]:
        return type(self), (self.group_id, self.replica_id, self.leader_id)


class ProposalDropped(_ReplicaError):
    """The leader cannot accept the proposal now. Nothing was appended, so a later retry is safe.
    `detail`: either too many uncommitted bytes, or a transfer of the leadership."""


class BadMessage(_ReplicaError):
    """A Raft message is malformed, or could not have come from a correct peer. It was ignored, and
    `detail` says what is wrong with it."""


class ConfChangeRefused(_ReplicaError):
    """The present configuration does not allow this change of members. Nothing was appended.
    `detail`: the rule that the change violates."""


class ReplicaPanicked(_ReplicaError):
    """An invariant of this replica is broken. Every later call raises this error again. Other
    groups are not affected. `detail`: the text and location of the panic."""


class CorruptRecord(RaftError):
    """Stored bytes are damaged. They are never repaired silently, and the replica must not start
    from them."""
