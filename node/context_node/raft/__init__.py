"""Raft as typed values: one `Group` is one replica of one Raft group.

The algorithm is raft-rs, behind the extension `_native` (`node/native/`). PreVote and CheckQuorum
are on, and reads use ReadIndex, never clock leases. The package is pure: it has no threads, clock,
I/O or randomness. Election timeouts follow from the caller's seed, so the same seed and the same
calls give the same bytes.

Without snapshots and reads, a caller looks like this:

    group = Group(group_id=1, replica_id=1, seed=seed, **recovered)
    ...  # tick() at a steady pace, step() for messages of peers, propose() for new entries
    while ready := group.ready():
        send(ready.messages)
        if ready.log_record:
            store(ready.log_record)  # returns when the record is durable
            group.persisted(ready.number)
        send(ready.messages_after_persist)
        for index, term, kind, data in ready.committed:
            if kind != EntryKind.NORMAL:
                group.apply_conf_change(index)
            elif data:
                apply(index, data)
            group.applied(index)

Duties of the caller
====================

docs/internals/rules.md explains the rules P1 to P14.

Start: pass `Group` the values of the applied state (`snapshot_index`, `snapshot_term`,
`conf_state`, `applied`), the hard state that was checkpointed with the log (`term`, `vote`, and
`commit`, raised to at least `applied`), and all log records kept since, in the order in which they
were written. The recovered data must be durable (one fsynced commit) before the first message
leaves (P9). The only voter of a group leads directly after `campaign()`.

Then handle each `Ready` in this order. It is already appended to the log in memory, so the next one
may be taken at once (P12).

1. `ready.messages` may leave now.
2. `ready.log_record`: if it is not empty, make it durable, in the order of `ready.number`. Hard
   state and entries form one record, so they are kept or lost together. An entry at index i in a
   later record replaces everything from i on (P5).
3. `ready.snapshot`: if it is not None, it replaces the state of the replica. Install the state,
   reset the stored log and keep the record in one durable step. The next Ready comes only after
   `persisted` has confirmed it. The snapshot then also counts as applied.
4. `persisted(ready.number)`: call it only after the COMMIT returned. It confirms all earlier
   Readies too. Never retry a failed commit: stop (P10). A Ready without a record needs no call; it
   counts as persisted when all earlier ones are.
5. `ready.messages_after_persist` may leave only now. They are votes and acknowledgements, whose
   promises must be durable (P1, P2). Messages to the peers in `ready.snapshot_targets` contain only
   the description of a snapshot. Send its content separately, and report the result with
   `report_snapshot`.
6. `ready.committed`: apply the entries in order. Kind NORMAL with empty `data` is the no-op of a
   leader: skip it. For kind CONF_CHANGE or CONF_CHANGE_V2 call `apply_conf_change(index)`, and
   store the configuration that it returns with the effects of the entry. Do this for every such
   entry, even if the state machine rejects it (`refuse=True`).
7. `applied(index)`: call it when the state machine has the effects. In memory is enough, because
   the log is truncated only below what is durable.
8. `ready.read_states`: serve a read with this context once `applied` has reached its index.

From time to time call `compact(index)` for entries whose effects are durable, and `set_snapshot`
when `snapshot_requested` shows that a follower needs entries that were removed.

Further rules:

- Never use the context of a read twice, on any replica. If a read gets no response before a
  deadline, ask again with a *new* context: leaders change and forget reads.
- If the index of a proposal is committed with another term, the proposal is lost. Its client gets
  "outcome unknown" (P13).
- A replica that lost its disk must never return under its old id.
"""

from dataclasses import dataclass
from enum import IntEnum
from typing import NamedTuple

from context_node._native import Group as Group
from context_node._native import Progress as Progress
from context_node._native import Ready as Ready
from context_node._native import Status as Status
from context_node._native import decode_conf_state, encode_conf_state
from context_node._native import peek_message as peek_message
from context_node._native import record_bounds as record_bounds
from context_node._native import unpack_log_record as unpack_record
from context_node.raft.errors import BadMessage as BadMessage
from context_node.raft.errors import ConfChangeRefused as ConfChangeRefused
from context_node.raft.errors import CorruptRecord as CorruptRecord
from context_node.raft.errors import NotLeader as NotLeader
from context_node.raft.errors import ProposalDropped as ProposalDropped
from context_node.raft.errors import RaftError as RaftError
from context_node.raft.errors import ReplicaPanicked as ReplicaPanicked

# These are plain tuples, as the extension builds them. Most occur once for each entry or message,
# where one more object would slow down every append.
EntryId = tuple[int, int]
"""Identifies an entry of the Raft log as (index, term)."""

CommittedEntry = tuple[int, int, int, bytes]
"""(index, term, `EntryKind`, data) of an entry to apply."""

LoggedEntry = tuple[int, int, int, bytes, bytes]
"""An entry in a Raft log record: (index, term, `EntryKind`, data, Raft's opaque context bytes)."""

OutgoingMessage = tuple[int, bytes]
"""A Raft message to send: (the target's replica id, the encoded message)."""

MessageHeader = tuple[int, int, int, int]
"""The header of a Raft message: (`MessageKind`, sender's replica id, target's replica id, term)."""

ReadState = tuple[int, bytes]
"""A confirmed ReadIndex request: (index, the request's id). The read may be served once that index
is applied."""

RecordBounds = tuple[int, int, bool]
"""A summary of one write to the Raft log: (index of its first entry, index of its last entry,
whether it also stores the term, vote and commit index). Both indexes are 0 if it has no entries."""

HardStateFields = tuple[int, int, int]
"""Raft's persistent state as a plain tuple: (term, vote, commit index)."""

SoftState = tuple[int, int]
"""Raft's volatile state: (the leader's replica id or 0, this replica's `Role`)."""

IncomingSnapshot = tuple[int, int, bytes, bytes]
"""A snapshot from the leader: (index, term, encoded `ConfState`, the data given to
`set_snapshot`)."""

SnapshotTarget = tuple[int, int]
"""A follower that needs a snapshot: (its replica id, the snapshot's index)."""

MemberChange = tuple[int, int]
"""One change to a Raft group's membership: (`ChangeKind`, replica id)."""


class Role(IntEnum):
    """The present role of a replica, in `Group.role`, `Status.role` and `Ready.soft_state`."""

    FOLLOWER = 0
    CANDIDATE = 1
    LEADER = 2
    PRE_CANDIDATE = 3


class EntryKind(IntEnum):
    """Whether a Raft log entry holds application data or a change of the group's membership."""

    NORMAL = 0
    CONF_CHANGE = 1
    CONF_CHANGE_V2 = 2


class ChangeKind(IntEnum):
    """The effect of a configuration change on one replica. A replica must be a learner before it
    becomes a voter."""

    ADD_VOTER = 0
    REMOVE = 1
    ADD_LEARNER = 2


class MessageKind(IntEnum):
    """The type of a Raft message between replicas. Types that are internal to a replica are
    omitted."""

    APPEND = 3
    APPEND_RESPONSE = 4
    REQUEST_VOTE = 5
    REQUEST_VOTE_RESPONSE = 6
    SNAPSHOT = 7
    HEARTBEAT = 8
    HEARTBEAT_RESPONSE = 9
    TIMEOUT_NOW = 14
    READ_INDEX = 15
    READ_INDEX_RESPONSE = 16
    REQUEST_PRE_VOTE = 17
    REQUEST_PRE_VOTE_RESPONSE = 18


class HardState(NamedTuple):
    """What a replica must never forget: term, vote (a replica id, 0 for none) and commit index, all
    in [0, 2**64)."""

    term: int
    vote: int
    commit: int

    def merged(self, other: "HardState") -> "HardState":
        """Combine two saved versions of a replica's term, vote and commit index, keeping the newest
        values. Raises `ValueError` if they show two different votes in one term, which Raft forbids
        (I1)."""
        commit = max(self.commit, other.commit)
        if self.term != other.term:
            newer = max(self, other, key=lambda state: state.term)
            return HardState(newer.term, newer.vote, commit)
        if self.vote and other.vote and self.vote != other.vote:
            raise ValueError(f"two votes in term {self.term}: {self.vote} and {other.vote}")
        return HardState(self.term, self.vote or other.vote, commit)


class LogRecord(NamedTuple):
    """One atomic write to the Raft log: new entries, a new hard state, or both."""

    hard_state: HardState | None
    """The term, vote and commit index, or None if the record does not update them."""
    first_index: int
    """The index of the first entry, or 0 if there are no entries."""
    entries: list[LoggedEntry]


def unpack_log_record(record: bytes) -> LogRecord:
    """Decode a record and verify its checksum. Raises `CorruptRecord`."""
    state, first_index, entries = unpack_record(record)
    return LogRecord(None if state is None else HardState(*state), first_index, entries)


@dataclass(frozen=True, slots=True)
class ConfState:
    """The configuration of a group: its voters and learners. Ids are in `[1, 2**64)`.

    Invariants, checked by `encode` and `decode`: ids are positive; a configuration with members has
    a voter; no replica is voter and learner at once; `learners_next` contains only outgoing voters;
    `auto_leave` occurs only in a joint configuration. Two replicas that agree on the members agree
    on the bytes.
    """

    voters: tuple[int, ...] = ()
    learners: tuple[int, ...] = ()
    voters_outgoing: tuple[int, ...] = ()
    """During a membership change by joint consensus, the voters from before the change, whose
    majority is still needed. Empty at all other times."""
    learners_next: tuple[int, ...] = ()
    """Outgoing voters that become learners at the end of the joint configuration."""
    auto_leave: bool = False
    """Whether the leader ends the joint configuration by itself as soon as it is applied."""

    @property
    def joint(self) -> bool:
        """Whether the group is in joint consensus, and needs a majority of both the old and the new
        voters."""
        return bool(self.voters_outgoing)

    @property
    def members(self) -> frozenset[int]:
        """All replica ids of the configuration."""
        return frozenset((*self.voters, *self.learners, *self.voters_outgoing, *self.learners_next))

    def encode(self) -> bytes:
        """Encode the group's membership as the bytes that `Group` takes. Raises `ValueError` for an
        invalid membership, such as a replica that is both voter and learner."""
        return encode_conf_state(
            self.voters, self.learners, self.voters_outgoing, self.learners_next, self.auto_leave
        )

    @classmethod
    def decode(cls, data: bytes) -> "ConfState":
        """The configuration in `data`. Empty bytes are the empty configuration. Raises `ValueError`
        for invalid bytes."""
        voters, learners, outgoing, upcoming, auto_leave = decode_conf_state(data)
        return cls(tuple(voters), tuple(learners), tuple(outgoing), tuple(upcoming), auto_leave)
