"""Exceptions raised by a Raft group. All except `ReplicaPanicked` leave the group unchanged.

The Rust extension `_native` creates these exceptions. Update it if you rename one or change its
arguments.
"""


class RaftError(Exception):
    """Base class of all errors and failures of a Raft group. Invalid arguments raise `ValueError`
    instead."""


class _ReplicaError(RaftError):
    """Base class for Raft errors that name the group and the replica in which they occurred."""

    def __init__(self, group_id: int, replica_id: int, detail: str) -> None:
        super().__init__(group_id, replica_id, detail)
        self.group_id = group_id
        self.replica_id = replica_id
        self.detail = detail

    def __str__(self) -> str:
        return f"group {self.group_id}, replica {self.replica_id}: {self.detail}"


class NotLeader(_ReplicaError):
    """A replica that is not the leader was asked to do something that only the leader can do.
    `leader_id` is the leader's replica id, or 0 if it is unknown."""

    def __init__(self, group_id: int, replica_id: int, leader_id: int) -> None:
        known = f"the leader is {leader_id}" if leader_id else "no leader is known"
        super().__init__(group_id, replica_id, f"this replica is not the leader; {known}")
        self.leader_id = leader_id

    def __reduce__(self) -> tuple[type[NotLeader], tuple[int, int, int]]:
        return type(self), (self.group_id, self.replica_id, self.leader_id)


class ProposalDropped(_ReplicaError):
    """The leader cannot accept a new log entry right now, because it has too much uncommitted data
    or is handing over leadership. Nothing was appended, so it is safe to retry."""


class BadMessage(_ReplicaError):
    """A Raft message is malformed, or could not have come from a correct peer. It was ignored, and
    `detail` says what is wrong with it."""


class ConfChangeRefused(_ReplicaError):
    """A proposed change to a Raft group's membership is not allowed, and `detail` says why. Nothing
    was appended to the log."""


class ReplicaPanicked(_ReplicaError):
    """The Rust code of this replica has panicked, and the replica is no longer usable. Every later
    call raises this error again, but other Raft groups are not affected. `detail` holds the panic's
    message and location."""


class CorruptRecord(RaftError):
    """Data in the stored Raft log is corrupt. It is never repaired silently, and the replica must
    not start from it."""
