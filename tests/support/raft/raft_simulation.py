"""A simulated Raft group whose model storage can crash, with checks of Raft's invariants.

Each `Replica` drives a `Group` as the docstring of `context_node.raft` requires. `raft_faults`
supplies the events.

The cluster sees all replicas and checks: a term has one leader, a replica has one vote per term, an
index has one entry, a committed entry is durable on a majority, and no read is stale.
"""

from ast import literal_eval
from collections import deque
from dataclasses import dataclass, field
from random import Random

from context_node.raft import (
    ConfState,
    EntryKind,
    Group,
    record_bounds,
    unpack_log_record,
)

Applied = dict[int, tuple[int, bytes]]
"""(term, data) of all applied entries after index 1, by index. This is the whole state of the
model's state machine."""


@dataclass(slots=True)
class State:
    """The state machine, with the index and term of its last applied entry."""

    index: int
    term: int
    members: bytes
    entries: Applied

    def copy(self) -> State:
        return State(self.index, self.term, self.members, dict(self.entries))


@dataclass(slots=True)
class Disk:
    """The durable data of a replica."""

    state: State
    """The state at the last checkpoint."""
    truncated: tuple[int, int]
    """Index and term of the last truncated entry."""
    hard_state: tuple[int, int, int]
    """The hard state of the dropped records."""
    records: list[bytes] = field(default_factory=list)

    def drop_records_to(self, index: int | None) -> None:
        """Drops the oldest records that end at or below `index` (None: all), and keeps their hard
        state."""
        while self.records and (index is None or record_bounds(self.records[0])[1] <= index):
            hard_state, _, _ = unpack_log_record(self.records.pop(0))
            if hard_state is not None:
                self.hard_state = merged(self.hard_state, hard_state)


@dataclass(slots=True)
class Batch:
    """The data of one `Ready` that must become durable, and the messages that wait for it."""

    number: int
    record: bytes
    installed: State | None
    messages: list[tuple[int, bytes]]


class Broken(AssertionError):
    """An invariant of Raft was broken."""


class Cluster:
    """All replicas that were ever started, the network between them, and the record for the
    checks."""

    def __init__(self, seed: int, voters: int = 3, *, hasty: bool = False) -> None:
        """`hasty` plants a bug: responses leave before the data that they promise is durable."""
        self.hasty = hasty
        self.random = Random(seed)
        self.replicas: dict[int, Replica] = {}
        self.network: list[tuple[int, bytes]] = []
        self.leaders: dict[int, int] = {}
        self.votes: dict[tuple[int, int], int] = {}
        self.committed: Applied = {}
        self.members_at: dict[int, bytes] = {}
        self.reads: dict[bytes, int] = {}
        self.served_reads = 0
        self.next_id = voters + 1
        self.counter = 0
        members = ConfState(voters=tuple(range(1, voters + 1))).encode()
        self.members_at[1] = members
        for replica_id in range(1, voters + 1):
            start = State(1, 1, members, {})
            self.replicas[replica_id] = Replica(self, replica_id, Disk(start, (1, 1), (1, 0, 1)))

    def add_replica(self) -> int:
        """Starts a replica with a new id. It waits for a snapshot."""
        replica_id = self.next_id
        self.next_id += 1
        self.replicas[replica_id] = Replica(
            self, replica_id, Disk(State(0, 0, b"", {}), (0, 0), (0, 0, 0))
        )
        return replica_id

    def leader(self) -> Replica | None:
        """The live leader of the highest term, if any."""
        leading = [r for r in self.replicas.values() if r.group is not None and r.group.is_leader]
        return max(leading, key=lambda r: r.group.term, default=None)  # type: ignore[union-attr]

    def entry_is_applied(self, index: int, term: int, data: bytes) -> None:
        """I5: all replicas apply the same entry at an index."""
        known = self.committed.setdefault(index, (term, data))
        if known != (term, data):
            raise Broken(f"entry {index} is {known} on one replica and {(term, data)} on another")

    def commit_is_seen(self, index: int, term: int, members: ConfState) -> None:
        """I9: a leader commits an entry only if it is durable on a majority of the leader's
        configuration."""
        for half in (members.voters, members.voters_outgoing):
            holders = [i for i in half if self.replicas[i].holds_durably(index, term)]
            if half and len(holders) <= len(half) // 2:
                raise Broken(
                    f"entry {index} of term {term} is committed, but durable only on {holders} of"
                    f" {half}"
                )

    def leader_is_seen(self, term: int, replica_id: int) -> None:
        """I1: a term has at most one leader."""
        if self.leaders.setdefault(term, replica_id) != replica_id:
            raise Broken(f"term {term} has leaders {self.leaders[term]} and {replica_id}")

    def vote_is_seen(self, replica_id: int, hard_state: tuple[int, int, int]) -> None:
        """I2: a replica has at most one vote per term."""
        term, vote, _ = hard_state
        if vote and self.votes.setdefault((replica_id, term), vote) != vote:
            raise Broken(f"replica {replica_id} voted twice in term {term}")


class Replica:
    """One replica: a `Group` with model storage."""

    def __init__(self, cluster: Cluster, replica_id: int, disk: Disk) -> None:
        self.cluster = cluster
        self.replica_id = replica_id
        self.disk = disk
        self.starts = 0
        self.group: Group | None = None
        self.start()

    def start(self) -> None:
        """Starts the group from the disk."""
        self.starts += 1
        self.state = self.disk.state.copy()
        self.pending: deque[Batch] = deque()
        self.durable_log: dict[int, int] = {}
        self.checked_commit = 0
        term, vote, commit = self.disk.hard_state
        self.group = Group(
            group_id=1,
            replica_id=self.replica_id,
            seed=self.starts,
            max_entry_bytes_per_message=200,
            max_inflight_messages=4,
            max_uncommitted_bytes=4096,
            max_committed_bytes_per_ready=300,
            term=term,
            vote=vote,
            commit=max(commit, self.state.index),
            snapshot_index=self.disk.truncated[0],
            snapshot_term=self.disk.truncated[1],
            conf_state=self.state.members,
            applied=self.state.index,
            records=self.disk.records,
        )
        for index in range(self.disk.truncated[0] + 1, self.group.last_index + 1):
            known = self.group.term_at(index)
            assert known is not None
            self.durable_log[index] = known

    def crash(self) -> None:
        """Loses everything that is not durable. Some of the oldest pending batches may have become
        durable."""
        for _ in range(self.cluster.random.randint(0, len(self.pending))):
            self.keep(self.pending.popleft())
        self.group = None

    def holds_durably(self, index: int, term: int) -> bool:
        """Whether this replica's durable log or state has the entry."""
        if index <= self.disk.truncated[0]:
            return index == 1 or self.disk.state.entries.get(index, (0, b""))[0] == term
        return self.durable_log.get(index) == term

    def keep(self, batch: Batch) -> None:
        """Makes a batch durable: its snapshot and its record."""
        if batch.installed is not None:
            self.disk.state = batch.installed.copy()
            self.disk.truncated = (batch.installed.index, batch.installed.term)
            self.disk.drop_records_to(None)
            self.durable_log = {}
        if not batch.record:
            return
        self.disk.records.append(batch.record)
        hard_state, first, entries = unpack_log_record(batch.record)
        if hard_state is not None:
            self.cluster.vote_is_seen(self.replica_id, hard_state)
        if entries:
            self.durable_log = {i: t for i, t in self.durable_log.items() if i < first}
            self.durable_log.update((entry[0], entry[1]) for entry in entries)

    def sync(self) -> None:
        """Makes the oldest batch durable, then sends the messages that waited for it."""
        if self.group is None or not self.pending:
            return
        batch = self.pending.popleft()
        self.keep(batch)
        if batch.installed is not None:
            self.state = batch.installed.copy()
        self.group.persisted(batch.number)
        self.cluster.network.extend(batch.messages)

    def turn(self) -> None:
        """Handles all ready work of the group."""
        group = self.group
        while group is not None and (ready := group.ready()) is not None:
            if group.is_leader:
                self.cluster.leader_is_seen(group.term, self.replica_id)
                self.check_commit(group)
            self.cluster.network.extend(ready.messages)
            installed = None
            if ready.snapshot is not None:
                index, term, members, data = ready.snapshot
                installed = State(index, term, members, read_state(data))
                if any(self.cluster.committed.get(i, e) != e for i, e in installed.entries.items()):
                    raise Broken("a snapshot differs from the committed entries")
            waiting = ready.messages_after_persist
            if self.cluster.hasty:
                self.cluster.network.extend(waiting)
                waiting = []
            if ready.log_record or waiting or installed is not None:
                self.pending.append(Batch(ready.number, ready.log_record, installed, waiting))
            self.apply(group, ready.committed)
            for index, context in ready.read_states:
                self.cluster.served_reads += 1
                if index < self.cluster.reads[context]:
                    raise Broken(f"a read at {index} misses entry {self.cluster.reads[context]}")

    def check_commit(self, group: Group) -> None:
        """Checks entries of the leader's own term. Earlier ones were checked when an earlier leader
        committed them."""
        term = group.term_at(group.commit)
        if term == group.term and group.commit > self.checked_commit:
            self.cluster.commit_is_seen(group.commit, term, ConfState.decode(group.conf_state()))
            self.checked_commit = group.commit

    def apply(self, group: Group, committed: list[tuple[int, int, int, bytes]]) -> None:
        for index, term, kind, data in committed:
            if index != self.state.index + 1:
                raise Broken(f"entry {index} applied after {self.state.index}")
            self.cluster.entry_is_applied(index, term, data)
            if kind != EntryKind.NORMAL:
                self.state.members = group.apply_conf_change(index)
                if (
                    self.cluster.members_at.setdefault(index, self.state.members)
                    != self.state.members
                ):
                    raise Broken(f"replicas have different members after entry {index}")
            self.state.entries[index] = (term, data)
            self.state.index, self.state.term = index, term
        if committed:
            group.applied(self.state.index)

    def checkpoint(self) -> None:
        """Makes the state durable, and truncates the log up to its index."""
        if self.group is None or self.state.index == 0:
            return
        self.disk.state = self.state.copy()
        index, term = self.state.index, self.state.term
        if index <= self.disk.truncated[0]:
            return
        self.disk.truncated = (index, term)
        self.durable_log = {i: t for i, t in self.durable_log.items() if i > index}
        self.disk.drop_records_to(index)
        self.group.compact(index)

    def offer_snapshot(self) -> None:
        """Offers the current state as a snapshot to followers that need truncated entries."""
        if self.group is not None:
            data = write_state(self.state.entries)
            self.group.set_snapshot(self.state.index, self.state.term, self.state.members, data)


def merged(older: tuple[int, int, int], newer: tuple[int, int, int]) -> tuple[int, int, int]:
    """Combines two hard states: the later term with its vote, and the greater commit index."""
    term, vote, _ = max(older, newer)
    return term, vote, max(older[2], newer[2])


def write_state(entries: Applied) -> bytes:
    return repr(sorted(entries.items())).encode()


def read_state(data: bytes) -> Applied:
    return dict(literal_eval(data.decode()))
