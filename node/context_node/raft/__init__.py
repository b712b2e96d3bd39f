"""A typed Python interface to raft-rs. A `Group` object is one replica of one Raft group.

raft-rs is wrapped by the extension `_native` (`node/native/`). PreVote and CheckQuorum are on, and
reads use ReadIndex, never clock leases. The package has no threads, clock or I/O. Election timeouts
come from the caller's seed, so the same seed and calls always give the same output.

The caller does all I/O. It repeatedly asks the group for a `Ready`, which is a batch of messages to
send, data to store and entries to apply. Without snapshots and reads, the loop looks like this:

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

Raft is safe only if the caller follows the steps below. Numbers such as P9 refer to the rules in
docs/internals/architecture.md.

At startup, pass `Group` what you recovered from disk:

- From the state machine: `snapshot_index`, `snapshot_term`, `conf_state` and `applied`.
- From the log's last checkpoint: `term`, `vote` and `commit`. Raise `commit` to at least `applied`.
- All log records kept since that checkpoint, in the order in which they were written.

Sync that data to disk before you send the first message (P9). If the replica is the only voter,
`campaign()` makes it the leader at once.

Then handle each `Ready` in this order. You may take the next one while the disk is still busy
(P12).

1. Send `ready.messages`.
2. Write and sync `ready.log_record` unless it is empty, in the order of `ready.number`. One record
   holds the term, vote and entries, so that they are kept or lost together. An entry at index i in
   a later record replaces everything from i on (P5).
3. If `ready.snapshot` is set, install it, reset the stored log and store the record, all in one
   durable step. There is no further `Ready` until you call `persisted`, which also marks the
   snapshot as applied.
4. Once the sync has finished, call `persisted(ready.number)`. This confirms all earlier batches
   too, and is not needed for a batch without a record. If the sync fails, stop. Never retry (P10).
5. Send `ready.messages_after_persist`. These votes and acknowledgements must wait until this batch
   and all earlier ones are durable (P1, P2). Messages to the peers in `ready.snapshot_targets` only
   describe a snapshot. Send its content separately, and then call `report_snapshot`.
6. Apply `ready.committed` in order. Skip a NORMAL entry without `data`, which is a leader's no-op.
   For every membership change, call `apply_conf_change(index)`, with `refuse=True` if the state
   machine rejects the change. Store the returned membership together with the entry's effects.
7. Call `applied(index)`. The effects need not be on disk yet, because the log still has the entry.
8. Serve each read in `ready.read_states` once its index has been applied.

From time to time, call `compact(index)` to drop the entries whose effects are on disk. Call
`set_snapshot` when `snapshot_requested` shows that a follower needs dropped entries.

Further rules:

- Never reuse the id (`context`) of a read, on any replica. Pending reads are forgotten when the
  leader changes, so after a timeout, ask again with a new id.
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
"""A committed Raft log entry that is ready to be applied: (index, term, `EntryKind`, data)."""

LoggedEntry = tuple[int, int, int, bytes, bytes]
"""A Raft log entry as it is stored on disk: (index, term, `EntryKind`, data, context). The last
element is raft-rs's opaque `Entry.context` field, and has nothing to do with chats."""

OutgoingMessage = tuple[int, bytes]
"""A Raft message to send: (the target's replica id, the encoded message)."""

MessageHeader = tuple[int, int, int, int]
"""The header of a Raft message: (`MessageKind`, sender's replica id, target's replica id, term)."""

ReadState = tuple[int, bytes]
"""Raft's permission to serve a linearizable read: (log index, the read's id). The read may be
served once the replica has applied the log up to that index."""

RecordBounds = tuple[int, int, bool]
"""A summary of one write to the Raft log: (index of its first entry, index of its last entry,
whether it also stores the term, vote and commit index). Both indexes are 0 if it has no entries."""

HardStateFields = tuple[int, int, int]
"""Raft's persistent state as a plain tuple: (term, vote, commit index)."""

SoftState = tuple[int, int]
"""Raft's volatile state: (the leader's replica id or 0, this replica's `Role`)."""

IncomingSnapshot = tuple[int, int, bytes, bytes]
"""A snapshot that a follower has received: (log index, term, encoded group membership, application
data). The leader supplied the application data through `set_snapshot`."""

SnapshotTarget = tuple[int, int]
"""A follower that needs a snapshot: (its replica id, the snapshot's index)."""

MemberChange = tuple[int, int]
"""One change to a Raft group's membership: (`ChangeKind`, replica id)."""


class Role(IntEnum):
    """A replica's role in its Raft group, such as leader or follower."""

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
    """The Raft state that a replica must keep across restarts: its term, vote and commit index.

    `vote` is the id of the replica that it voted for, or 0 if it has not voted. All three are
    unsigned 64-bit integers.
    """

    term: int
    vote: int
    commit: int

    def merged(self, other: HardState) -> HardState:
        """Combine two saved versions of a replica's term, vote and commit index, keeping the newest
        values. Raises `ValueError` if they show two different votes in one term, which Raft
        forbids."""
        commit = max(self.commit, other.commit)
        if self.term != other.term:
            newer = max(self, other, key=lambda state: state.term)
            return HardState(newer.term, newer.vote, commit)
        # A second vote could give the term two leaders (I1).
        if self.vote and other.vote and self.vote != other.vote:
            raise ValueError(f"two votes in term {self.term}: {self.vote} and {other.vote}")
        return HardState(self.term, self.vote or other.vote, commit)


class LogRecord(NamedTuple):
    """One atomic write to the Raft log. It can add entries, and can update the replica's term, vote
    and commit index."""

    hard_state: HardState | None
    """The replica's new term, vote and commit index, or None if this write to the log leaves them
    unchanged."""
    first_index: int
    """The Raft log index of the first item in `entries`, or 0 if that list is empty."""
    entries: list[LoggedEntry]


def unpack_log_record(record: bytes) -> LogRecord:
    """Decode the bytes of one write to the Raft log. Raises `CorruptRecord` if they are malformed
    or fail their checksum."""
    state, first_index, entries = unpack_record(record)
    return LogRecord(None if state is None else HardState(*state), first_index, entries)


@dataclass(frozen=True, slots=True)
class ConfState:
    """The membership of a Raft group: the ids of its voters and of its non-voting learners.

    Ids are in `[1, 2**64)`. Equal memberships always encode to the same bytes. `encode` and
    `decode` reject an inconsistent membership, such as one in which a replica is both a voter and a
    learner.
    """

    voters: tuple[int, ...] = ()
    learners: tuple[int, ...] = ()
    voters_outgoing: tuple[int, ...] = ()
    """During a membership change by joint consensus, the voters from before the change, whose
    majority is still needed. Empty at all other times."""
    learners_next: tuple[int, ...] = ()
    """The voters that will be demoted to learners when the membership change in progress (joint
    consensus) completes."""
    auto_leave: bool = False
    """A membership change by joint consensus takes two log entries. If this is true, the leader
    proposes the second automatically once the first has been applied."""

    @property
    def joint(self) -> bool:
        """Whether the group is in joint consensus, and needs a majority of both the old and the new
        voters."""
        return bool(self.voters_outgoing)

    @property
    def members(self) -> frozenset[int]:
        """The ids of all replicas in the Raft group, both voters and learners."""
        return frozenset((*self.voters, *self.learners, *self.voters_outgoing, *self.learners_next))

    def encode(self) -> bytes:
        """Serialize this Raft membership for passing to a `Group`. Raises `ValueError` if it is
        invalid, for example if a replica is both voter and learner."""
        return encode_conf_state(
            self.voters, self.learners, self.voters_outgoing, self.learners_next, self.auto_leave
        )

    @classmethod
    def decode(cls, data: bytes) -> ConfState:
        """Decode a Raft group's membership from bytes. Empty bytes give a group without members,
        and invalid bytes raise `ValueError`."""
        voters, learners, outgoing, upcoming, auto_leave = decode_conf_state(data)
        return cls(tuple(voters), tuple(learners), tuple(outgoing), tuple(upcoming), auto_leave)
