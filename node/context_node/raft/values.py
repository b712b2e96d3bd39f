"""Names for the values that the extension takes and returns.

The aliases are plain tuples, as the extension builds them. Most occur once for each entry or
message, where one more object would slow down every append.

`ConfState` has the members of a group. Its invariants, checked by `encode` and `decode`: ids are
positive; a configuration with members has a voter; no replica is voter and learner at once;
`learners_next` contains only outgoing voters; `auto_leave` occurs only in a joint configuration.
Two replicas that agree on the members agree on the bytes.
"""

from dataclasses import dataclass
from typing import NamedTuple

from context_node import _native
from context_node._native import decode_conf_state, encode_conf_state

EntryId = tuple[int, int]
"""(index, term) of an entry."""

CommittedEntry = tuple[int, int, int, bytes]
"""(index, term, `EntryKind`, data) of an entry to apply."""

LoggedEntry = tuple[int, int, int, bytes, bytes]
"""(index, term, `EntryKind`, data, context) of an entry in a log record."""

OutgoingMessage = tuple[int, bytes]
"""(replica id of the target, packed message)."""

MessageHeader = tuple[int, int, int, int]
"""(`MessageKind`, replica id of the sender, replica id of the target, term)."""

ReadState = tuple[int, bytes]
"""(index, context) of a read that may be served once the index is applied."""

RecordBounds = tuple[int, int, bool]
"""(first index, last index, has a hard state) of a record. Both indexes are 0 without entries."""

HardStateFields = tuple[int, int, int]
"""(term, vote, commit), as in `HardState`."""

SoftState = tuple[int, int]
"""(replica id of the leader or 0, `Role` of this replica)."""

IncomingSnapshot = tuple[int, int, bytes, bytes]
"""(index, term, packed `ConfState`, data of `Group.set_snapshot`)."""

SnapshotTarget = tuple[int, int]
"""(replica id of the target, index of the snapshot)."""

MemberChange = tuple[int, int]
"""(`ChangeKind`, replica id)."""


class HardState(NamedTuple):
    """What a replica must never forget: term, vote (a replica id, 0 for none) and commit index, all
    in [0, 2**64)."""

    term: int
    vote: int
    commit: int

    def merged(self, other: "HardState") -> "HardState":
        """Return the newer of two hard states of one replica.

        A hard state only grows: the term, the vote from none to one within a term, and the commit
        index. Raises `ValueError` for two votes in one term (I1).
        """
        commit = max(self.commit, other.commit)
        if self.term != other.term:
            newer = max(self, other, key=lambda state: state.term)
            return HardState(newer.term, newer.vote, commit)
        if self.vote and other.vote and self.vote != other.vote:
            raise ValueError(f"two votes in term {self.term}: {self.vote} and {other.vote}")
        return HardState(self.term, self.vote or other.vote, commit)


class LogRecord(NamedTuple):
    """The content of a `Ready.log_record`."""

    hard_state: HardState | None
    """None if the record has none."""
    first_index: int
    """0 without entries."""
    entries: list[LoggedEntry]


class ConfChange(NamedTuple):
    """The content of a configuration entry."""

    changes: list[MemberChange]
    """Empty if the entry ends a joint configuration."""
    context: bytes
    """As given to `Group.propose_conf_change`."""


def unpack_log_record(record: bytes) -> LogRecord:
    """Decode a record and verify its checksum. Raises `CorruptRecord`."""
    state, first_index, entries = _native.unpack_log_record(record)
    return LogRecord(None if state is None else HardState(*state), first_index, entries)


def decode_conf_change(kind: int, data: bytes) -> ConfChange:
    """Decode a committed entry whose `EntryKind` is a configuration change. Raises `ValueError`."""
    return ConfChange(*_native.decode_conf_change(kind, data))


@dataclass(frozen=True, slots=True)
class ConfState:
    """The configuration of a group: its voters and learners. Ids are in `[1, 2**64)`."""

    voters: tuple[int, ...] = ()
    learners: tuple[int, ...] = ()
    voters_outgoing: tuple[int, ...] = ()
    """The voters of the old half of a joint configuration, whose majority is needed too. Empty in a
    simple configuration."""
    learners_next: tuple[int, ...] = ()
    """Outgoing voters that become learners at the end of the joint configuration."""
    auto_leave: bool = False
    """Whether the leader ends the joint configuration by itself as soon as it is applied."""

    @property
    def joint(self) -> bool:
        """Whether changes need two majorities."""
        return bool(self.voters_outgoing)

    @property
    def members(self) -> frozenset[int]:
        """All replica ids of the configuration."""
        return frozenset((*self.voters, *self.learners, *self.voters_outgoing, *self.learners_next))

    def encode(self) -> bytes:
        """The canonical bytes, as `Group` takes and returns them. Raises `ValueError` if an
        invariant is broken."""
        return encode_conf_state(
            list(self.voters),
            list(self.learners),
            list(self.voters_outgoing),
            list(self.learners_next),
            self.auto_leave,
        )

    @classmethod
    def decode(cls, data: bytes) -> "ConfState":
        """The configuration in `data`. Empty bytes are the empty configuration. Raises `ValueError`
        for invalid bytes."""
        voters, learners, outgoing, upcoming, auto_leave = decode_conf_state(data)
        return cls(tuple(voters), tuple(learners), tuple(outgoing), tuple(upcoming), auto_leave)
