"""Checks invariants I1 to I16 and rules P1 to P14 (docs/internals/architecture.md) during a run.

`watching` reports what stores, replicas and engines do. The validator changes nothing in them. The
first violation names its rule and ends the run.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any
from zlib import crc32

import apsw

from context_node.cluster.replication.replica import Replica
from context_node.cluster.replication.shards import host_node
from context_node.raft import ConfState, EntryKind, MessageKind, peek_message, unpack_log_record
from context_node.state.shard.commands import NEWEST, NoteArchived
from context_node.state.shard.shard_state import ShardState
from context_node.storage.log.log_file import LogFile
from context_node.storage.log.log_store import LogStore
from context_node.storage.sqlite import wal_file
from simulation.durable import Change, DiskModel, changed, differences, recovered_model
from simulation.loop import BEGIN_S, OWNER, SimulatedLoop
from simulation.messages import parse_fields
from simulation.network import SimulatedTransport


class Violation(AssertionError):
    """A rule was broken. `rule` is its name."""

    def __init__(self, rule: str, sentence: str) -> None:
        super().__init__(f"{rule}: {sentence}")
        self.rule = rule
        self.sentence = sentence


class Validator:
    """Checks the rules, and records the events of the run that they need."""

    def __init__(self, loop: SimulatedLoop) -> None:
        self.loop = loop
        self.violation: Violation | None = None
        self.noted: Callable[[ShardState, NoteArchived], None] = lambda _state, _command: None
        """Called when a replica has applied archive marks."""
        self.marks: Counter[str] = Counter()
        """How often each rare situation occurred."""
        self.log: Callable[[str], None] | None = None
        """Gets a readable line for each fault and each rare situation."""
        self.disks: dict[str, DiskModel] = {}
        self.leaders: dict[tuple[int, int], int] = {}
        self.applied: dict[tuple[int, int], tuple[int, int]] = {}
        self.committed: dict[int, tuple[int, int]] = {}
        """By shard: the greatest index that any replica had committed, and its term."""
        self.newest: dict[int, dict[int, int]] = {}
        """By shard and term: the greatest committed index of that term."""
        self.members: dict[int, list[tuple[int, bytes]]] = {}
        self.removed: set[int] = set()
        self.damaged: set[str] = set()
        """Names of the machines on which a file was damaged."""
        self._pending: dict[LogStore, list[Any]] = {}
        self._sealed: dict[int, LogStore] = {}
        """Logs that wait for the sync of their file, by the file's address."""
        self._unreported: dict[LogFile, DiskModel] = {}
        """Logs whose sync is over, although their node has not heard so."""

        self.current_disk: Callable[[], Any] = lambda: None
        """The simulated disk of the process that runs now."""

    def fail(self, rule: str, sentence: str) -> None:
        """Record a violation. Only the first one counts."""
        if self.violation is None:
            self.violation = Violation(
                rule, f"{sentence} (event {self.loop.events}, {self.loop.time():.3f} s)"
            )

    def check(self, holds: bool, rule: str, sentence: str) -> None:
        if not holds:
            self.fail(rule, sentence)

    def mark(self, name: str, is_so: bool = True) -> None:
        if is_so:
            self.marks[name] += 1
            if self.log is not None:
                self.log(f"{self.loop.time() - BEGIN_S:9.4f} s  {self.loop.events:>7}  {name}")

    # --- disks --------------------------------------------------------------------------------

    def disk(self, log: LogStore) -> DiskModel:
        store = log.notes.identity.store_uuid
        found = self.disks.get(store)
        if found is None:
            owner = OWNER.get()
            found = self.disks[store] = DiskModel(owner.name if owner else "?")
        return found

    def durable_commit(self, life: Any, replica: Replica) -> int:
        """The commit index that a replica would have after a power cut."""
        if life.node is None or life.node.store.log is None:
            return 0
        disk = self.disk(life.node.store.log)
        model = disk.shards.get(replica.shard)
        return max(
            0 if model is None else model.commit, disk.state_index.get(replica.store.path, 0)
        )

    def newest_members(self, shard: int) -> int:
        """Index of the entry with a shard's newest configuration."""
        known = self.members.get(shard)
        return known[-1][0] if known else 0

    def recovered(self, log: LogStore, shards: dict[int, Any]) -> None:
        """A start must find exactly the committed data (H1, P2). A COMMIT that a power cut
        interrupted is there completely or not at all."""
        disk = self.disk(log)
        found = {shard: recovered_model(one) for shard, one in shards.items()}
        wrong = differences(disk.shards, found)
        if wrong and disk.in_flight:
            after = changed(disk.shards, disk.in_flight)
            if not differences(after, found):
                self.mark("an interrupted COMMIT was kept")
                self._commit(disk, disk.in_flight)
                wrong = []
        elif disk.in_flight:
            self.mark("an interrupted COMMIT was rolled back")
        earlier, disk.before_unreported = disk.before_unreported, None
        may_lose_one = earlier is not None and disk.name in self.damaged
        if wrong and may_lose_one and not differences(earlier or {}, found):
            # To the node this looks like a torn write, and it has acknowledged none of it.
            self.mark("damage took a COMMIT of which the node had not heard")
            disk.shards = found
            wrong = []
        self.check(
            not wrong,
            "RECOVERY",
            f"{disk.name} recovers a log that differs from the durable one:"
            f" {'; '.join(wrong)[:400]}",
        )
        disk.in_flight = []
        for one in found.values():
            self.mark("a start found entries to apply again", bool(one.entries))

    def log_lost(self, store: str) -> None:
        """A store gets a new log. What the old one acknowledged still counts, but its replicas must
        not return (P14)."""
        if (old := self.disks.pop(store, None)) is not None:
            self.disks[f"{store} until event {self.loop.events}"] = old
            self.removed.update(model.replica_id for model in old.shards.values())
        self.mark("a corrupt log was replaced")

    def found_corruption(self, error: Exception) -> None:
        """P14: no crash, power cut or full disk is taken for corruption."""
        owner = OWNER.get()
        self.check(
            owner is not None and owner.name in self.damaged, "P14", f"no damage, but {error}"
        )
        self.mark("corruption was found")

    def changing(self, log: LogStore, changes: Sequence[Change]) -> None:
        """Record changes that the next COMMIT of a log will make durable."""
        self._pending.setdefault(log, []).extend(changes)

    def opened(self, path: str, index: int) -> None:
        """A state database was opened. Its applied index must not be below the durable one (H1)."""
        disk = self._state_disk()
        if disk is not None:
            known = disk.state_index.get(path, 0)
            self.check(
                index >= known,
                "H1",
                f"{path} on {disk.name} is at index {index}, but {known} was durable",
            )
            disk.state_index[path] = index

    def checkpointed(self, path: str, index: int) -> None:
        """A checkpoint completed: the database is durable up to `index`."""
        disk = self._state_disk()
        if disk is not None:
            disk.state_index[path] = max(index, disk.state_index.get(path, 0))

    def _state_disk(self) -> DiskModel | None:
        owner = OWNER.get()
        return (
            None
            if owner is None
            else next(
                (disk for disk in reversed(self.disks.values()) if disk.name == owner.name), None
            )
        )

    def sealed(self, original: Callable[[LogStore], int], log: LogStore) -> int:
        """From here on the written data may survive a power cut."""
        changes, self._pending[log] = self._pending.get(log, []), []
        self.disk(log).in_flight = changes
        for change in changes:
            if change[0] == "install":
                self._check_install(log, change)
        file = original(log)
        self._sealed[file] = log
        return file

    def synced(self, original: Callable[[int], None], file: int) -> None:
        """From here on the written data must survive a power cut."""
        original(file)
        log = self._sealed.pop(file, None)
        if log is not None and _is_at(log, file):
            disk = self.disk(log)
            changes, disk.in_flight = disk.in_flight, []
            disk.before_unreported = disk.shards
            self._unreported[log._file] = disk
            self._commit(disk, changes)

    def reported(self, original: Callable[..., None], file: LogFile, error: Any) -> None:
        """The node has heard of an fsync. From here on it may acknowledge the written data."""
        original(file, error)
        if (disk := self._unreported.pop(file, None)) is not None:
            disk.before_unreported = None

    def _commit(self, disk: DiskModel, changes: Sequence[Any]) -> None:
        before, disk.shards = disk.shards, changed(disk.shards, changes)
        for change in changes:
            shard = change[1]
            old, new = before.get(shard), disk.shards.get(shard)
            if new is None:
                continue
            if old is not None and old.replica_id == new.replica_id:
                self.check(
                    new.term >= old.term,
                    "I2",
                    f"the durable term of shard {shard} on {disk.name} went back from {old.term} to"
                    f" {new.term}",
                )
            # One COMMIT can hold records of several terms. The votes of all of them became durable.
            state = unpack_log_record(change[2])[0] if change[0] == "append" else None
            for term, vote in {
                (new.term, new.vote),
                (state[0], state[1]) if state is not None else (0, 0),
            }:
                if vote:
                    known = disk.votes.setdefault((new.replica_id, term), vote)
                    self.check(
                        known == vote,
                        "I2",
                        f"{disk.name} voted twice in term {term} of shard {shard}: {known}, {vote}",
                    )
            if (
                not new.vote
                and old is not None
                and old.replica_id == new.replica_id
                and old.term == new.term
                and old.vote
            ):
                self.fail(
                    "I2",
                    f"{disk.name} forgot its vote for {old.vote} in term {new.term} of shard"
                    f" {shard}",
                )
            if change[0] == "append":
                self._check_append(disk, shard, old, new)
            elif change[0] == "truncate":
                self._check_truncation(disk, shard, new, change[2])

    def _check_append(self, disk: DiskModel, shard: int, old: Any, new: Any) -> None:
        committed = self.committed.get(shard)
        if old is None or committed is None or old.replica_id != new.replica_id:
            return
        index, term = committed
        if old.term_at(index) == term and new.base < index:
            self.check(
                new.term_at(index) == term,
                "I13",
                f"{disk.name} dropped entry {index} of shard {shard}, which is committed",
            )
        lost = old.last > new.last or any(
            new.entries.get(at, entry) != entry for at, entry in old.entries.items()
        )
        self.mark("a follower's conflicting entries were replaced", lost)

    def _check_truncation(self, disk: DiskModel, shard: int, new: Any, index: int) -> None:
        state = disk.state_index.get(_state_path(shard, new.generation))
        if state is not None:
            self.check(
                state >= index,
                "I16",
                f"{disk.name} dropped the log of shard {shard} up to {index}, but its state is"
                f" durable only up to {state}",
            )
        self.mark("a log was truncated")

    def removing(self, path: str) -> None:
        """P6: the files of a state stay as long as the log names it."""
        disk = self._state_disk()
        if disk is not None:
            named = {_state_path(shard, model.generation) for shard, model in disk.shards.items()}
            self.check(
                path not in named,
                "P6",
                f"{path} on {disk.name} is removed while its durable log still names it",
            )
        self.mark("the files of a replica were removed")

    def _check_install(self, log: LogStore, change: Any) -> None:
        disk, generation = self.current_disk(), change[3]
        if disk is None:
            return
        name = next(
            (name for name in disk.names if generation in name and name.endswith(".db")), None
        )
        inode = None if name is None else disk.durable_names.get(name)
        is_whole = inode is not None and not inode.pending and inode is disk.names[name]
        self.check(is_whole, "P6", f"{log.path} names the state {generation} before it is durable")
        self.mark("a snapshot was installed", change[5] > 1)

    # --- messages -----------------------------------------------------------------------------

    def sent(self, source: SimulatedTransport, messages: Sequence[tuple[int, bytes]]) -> None:
        """P1, P2: the sender's disk has what a message promises."""
        disk = self.disks.get(source.identity.store)
        if disk is None:
            return
        for shard, message in messages:
            kind, sender, to, term = peek_message(message)
            if kind == MessageKind.REQUEST_VOTE:
                known = disk.votes.get((sender, term))
                self.check(
                    known == sender,
                    "P1",
                    f"{disk.name} asks for votes in term {term} of shard {shard}; its durable vote"
                    f" is for {known}",
                )
                self.mark("an election")
            elif kind == MessageKind.REQUEST_VOTE_RESPONSE:
                if not parse_fields(message).get("reject"):
                    self._check_vote(disk, shard, sender, to, term)
                else:
                    self.mark("a vote was refused")
            elif kind == MessageKind.APPEND_RESPONSE:
                self._check_append_response(disk, shard, message, sender, term)
            elif kind == MessageKind.SNAPSHOT:
                self.mark("a snapshot was announced")
            elif kind == MessageKind.TIMEOUT_NOW:
                self.mark("a leadership was handed over")
            elif kind == MessageKind.READ_INDEX:
                self.mark("a follower asked for a read index")

    def _check_vote(self, disk: DiskModel, shard: int, voter: int, choice: int, term: int) -> None:
        """P1: the vote is durable, or a later term is. A replica in a later term never votes in an
        earlier one again."""
        known, model = disk.votes.get((voter, term)), disk.shards.get(shard)
        is_in_later_term = (
            known is None and model is not None and model.replica_id == voter and model.term > term
        )
        self.mark("a vote was overtaken by the next term before it was durable", is_in_later_term)
        self.check(
            known == choice or is_in_later_term,
            "P1",
            f"{disk.name} votes for {choice} in term {term} of shard {shard}; its durable vote is"
            f" for {known}",
        )

    def _check_append_response(
        self, disk: DiskModel, shard: int, message: bytes, sender: int, term: int
    ) -> None:
        fields = parse_fields(message)
        model = disk.shards.get(shard)
        if fields.get("reject"):
            self.mark("an append was refused")
            return
        index = fields.get("index", 0)
        if model is None or model.replica_id != sender:
            self.check(
                model is not None,
                "P2",
                f"{disk.name} acknowledges entry {index} of shard {shard}, but has no such replica",
            )
            return
        # One COMMIT can hold an entry and, from a later term, its replacement. The acknowledgement
        # was true before the later term, like one that the network had delayed. The replica had the
        # entry when it voted in the later term, so the promise is kept.
        is_in_later_term = model.term > term
        self.mark(
            "an acknowledgement was overtaken by the next term before it was durable",
            is_in_later_term and model.last < index,
        )
        is_held = model.last >= index or is_in_later_term
        self.check(
            is_held,
            "P2",
            f"{disk.name} acknowledges entry {index} of shard {shard}; its durable log ends at"
            f" {model.last}",
        )
        self.check(
            model.term >= term,
            "P2",
            f"{disk.name} acknowledges in term {term} of shard {shard}; its durable term is"
            f" {model.term}",
        )

    def received(self, node: int, replica: Replica, message: bytes, is_taken: bool) -> None:
        """P11: a replica takes only messages that are addressed to it and come from a replica of
        the sending node."""
        _, sender, to, _ = peek_message(message)
        is_meant = host_node(sender) == node and to == replica.group.replica_id
        self.mark("a message for a former replica was dropped", not is_meant and not is_taken)
        self.check(
            is_meant or not is_taken,
            "P11",
            f"replica {replica.group.replica_id} of shard {replica.shard} takes a message from"
            f" {sender} to {to}, sent by node {node}",
        )

    # --- groups -------------------------------------------------------------------------------

    def drained(self, replica: Replica, members_before: bytes) -> None:
        """Check a group after each of its turns. A turn can change the members, so a commit may
        count under the members before it or after it."""
        group = replica.group
        if group.poisoned or replica.failure is not None:
            return
        shard, replica_id = replica.shard, group.replica_id
        commit, applied, last = group.commit, group.applied_index, group.last_index
        seen = replica.__dict__.get("_validated", (0, 0, 0))
        if seen == (commit, applied, last) and not group.is_leader:
            return
        replica.__dict__["_validated"] = (commit, applied, last)
        self.check(
            commit >= seen[0] and applied >= seen[1],
            "I10",
            f"the commit or applied index of replica {replica_id} of shard {shard} went back",
        )
        self.check(
            applied <= commit <= last,
            "I7",
            f"replica {replica_id} of shard {shard}: applied {applied} <= committed {commit} <="
            f" last {last} does not hold",
        )
        if group.is_leader:
            self._check_leader(replica, shard, replica_id, group.term)
        if commit > self.committed.get(shard, (0, 0))[0]:
            self._check_commit(replica, shard, commit, members_before)

    def _check_leader(self, replica: Replica, shard: int, replica_id: int, term: int) -> None:
        known = self.leaders.get((shard, term))
        if known == replica_id:
            return
        self.leaders[shard, term] = replica_id
        self.check(
            known is None,
            "I1",
            f"shard {shard} has two leaders in term {term}: {known} and {replica_id}",
        )
        self.check(
            replica_id not in self.removed,
            "P11",
            f"replica {replica_id} of shard {shard} is leader, but its disk was lost",
        )
        self.mark("a leader was elected")
        # A candidate that gets its votes late may lead a term that is over. It has the committed
        # entries of earlier terms, but none of later ones.
        index, old_term = max(
            ((at, of) for of, at in self.newest.get(shard, {}).items() if of < term), default=(0, 0)
        )
        if index > replica.group.status().first_index:
            held = replica.group.term_at(index)
            self.check(
                held == old_term,
                "I4",
                f"the leader of term {term} of shard {shard} lacks committed entry {index}",
            )

    def _check_commit(
        self, replica: Replica, shard: int, commit: int, members_before: bytes
    ) -> None:
        """I8, I9: a committed entry is durable on a majority of the members in force."""
        term = replica.group.term_at(commit)
        before = self.committed.get(shard)
        if term is None:
            return
        self.committed[shard] = (commit, term)
        self.newest.setdefault(shard, {})[term] = commit
        if before is None and commit <= 1:
            return
        holding = {
            model.replica_id
            for disk in self.disks.values()
            if (model := disk.shards.get(shard)) is not None
            and (model.term_at(commit) == term or model.base >= commit)
        }
        members = ConfState.decode(members_before)
        self.check(
            _is_majority(members, holding)
            or _is_majority(ConfState.decode(replica.conf_state), holding),
            "I9",
            f"entry {commit} of shard {shard} counts as committed, but is durable only on"
            f" {sorted(holding)} of {members}",
        )
        self.mark("a joint configuration committed entries", bool(members.voters_outgoing))

    def applying(self, replica: Replica, committed: Sequence[tuple[int, int, int, bytes]]) -> None:
        expected = replica.applied_index + len(replica.deferred) + 1
        for index, term, kind, data in committed:
            self.check(
                index == expected,
                "I5",
                f"shard {replica.shard} applies entry {index} after entry {expected - 1}",
            )
            expected = index + 1
            entry = (term, crc32(data, kind))
            known = self.applied.setdefault((replica.shard, index), entry)
            self.check(
                known == entry,
                "I5",
                f"entry {index} of shard {replica.shard} differs between replicas",
            )
            self.mark("a leader's empty entry was applied", not data and kind == EntryKind.NORMAL)

    def took_members(self, replica: Replica) -> None:
        """I11: all replicas have the same configuration at an index, and the majorities of
        consecutive configurations overlap."""
        shard, index = replica.shard, replica.applied_index + 1
        known = self.members.setdefault(shard, [])
        position = next(
            (position for position, (at, _) in enumerate(known) if at >= index), len(known)
        )
        if position < len(known) and known[position][0] == index:
            self.check(
                known[position][1] == replica.conf_state,
                "I11",
                f"shard {shard} has two configurations at entry {index}",
            )
            return
        known.insert(position, (index, replica.conf_state))
        if position:
            before, after = (
                ConfState.decode(known[position - 1][1]),
                ConfState.decode(replica.conf_state),
            )
            is_safe = (
                bool(before.voters_outgoing or after.voters_outgoing)
                or len(set(before.voters) ^ set(after.voters)) <= 1
            )
            self.check(is_safe, "I11", f"shard {shard} goes from {before} to {after} in one step")
            self.mark("a joint configuration was entered", bool(after.voters_outgoing))
            self.mark("a learner was added", len(after.learners) > len(before.learners))
            self.mark("members changed")

    def note_end(self, life: Any, error: BaseException) -> None:
        """A node ended by itself. It may do so only after a disk fault (P10), or if it does not
        understand the cluster's feature level."""
        if life.revision < NEWEST and "feature level" in str(error):
            self.mark("a downgraded node was refused by its cluster")
            life.revision = NEWEST
            return
        self.check(
            bool(life.excuse),
            "START" if not life.is_ready else "END",
            f"{life.name} ended by itself: {error}",
        )
        self.mark("a node ended because its disk failed")

    def note_newer_command(self, life: Any, error: BaseException) -> None:
        """A replica has to apply a command that its node does not understand. This may happen to a
        downgraded node before it has registered, and never after that."""
        self.check(
            not life.is_registered,
            "LEVEL",
            f"{life.name} is registered with revision {life.revision}: {error}",
        )
        self.mark("a downgraded node met a newer command")


def _state_path(shard: int, generation: str) -> str:
    return f"data/state/{shard:05d}-{generation}.db"


def _is_at(log: LogStore, file: int) -> bool:
    """Whether `file` is still this log's file. After a file was closed, another one can have the
    same address."""
    try:
        return wal_file(log._file.database) == file
    except apsw.Error:
        return False


def _is_majority(members: ConfState, holding: set[int]) -> bool:
    halves = [voters for voters in (members.voters, members.voters_outgoing) if voters]
    return all(2 * sum(voter in holding for voter in voters) > len(voters) for voters in halves)
