"""Tracks a replica's unfinished work: writes, reads, and Raft messages that may not be sent yet.

A write waits until its log index is applied. It gets a result only if the entry there has the term
in which it was proposed (P4, P13). When a leader steps down, its writes keep waiting for a while,
because the next leader commits most of them.

A read is linearizable: it waits until this replica has applied everything that was acknowledged
before the read (H5). For that, the replica asks the leader for its commit index (ReadIndex), once
for all reads of an event loop iteration. A lost request is repeated, and a read that waits too long
is refused.

Some Raft messages wait for an fsync. An offer of a snapshot is repeated until the follower fetches
it.

Invariant: every waiting request gets a result or an error. For a write, that may be
`outcome_unknown`.
"""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass

from context_node.raft import Group, OutgoingMessage, ReadState
from context_node.state.api.errors import OutcomeUnknown, Unavailable
from context_node.state.api.results import CommandResult
from context_node.state.shard.commands import Command

STEP_DOWN_WAIT_ELECTIONS = 3
"""Number of election timeouts for which a write keeps waiting to be committed after its leader has
stepped down. That is normally enough for a new leader to be elected and commit it."""

RETRY_TICKS = 10
"""Ticks after which an unanswered ReadIndex request is repeated with a new id, because a new leader
does not know the old request."""

WAIT_TICKS_MAX = 50
"""Ticks after which a waiting read is refused."""

NO_LEADER = "This shard has no leader now; try again shortly."
IS_BEHIND = "This node has not applied the shard's newest writes yet; try again shortly."

SNAPSHOT_RETRY_TICKS = 50
"""Ticks after which a snapshot is announced again to a member that has fetched no part of it. The
announcement may be lost, and Raft itself would wait forever."""


@dataclass(slots=True)
class Proposal:
    """A write that was proposed to Raft and waits for its result. `size` is its bytes in the log.
    `since` is the tick at which this replica stopped being the leader, or None while it leads."""

    term: int
    command: Command
    size: int
    result: "asyncio.Future[CommandResult]"
    since: int | None = None


class Proposals:
    """The writes that a replica has proposed and not yet applied, by log index. `queued_bytes` is
    the size of those proposed since it last became the leader."""

    def __init__(self) -> None:
        self.queued_bytes = 0
        self._waiting: dict[int, Proposal] = {}
        self._has_stepped_down = False

    def __len__(self) -> int:
        return len(self._waiting)

    def add(self, index: int, proposal: Proposal) -> None:
        """Register a write that the leader has appended to its log at `index`. If a write from an
        earlier term still waits for that index, the older write fails with `outcome_unknown`."""
        if (replaced := self._waiting.get(index)) is not None:
            _give_up(replaced)
        self._waiting[index] = proposal
        self.queued_bytes += proposal.size

    def at(self, index: int) -> Proposal | None:
        """Return the write that waits for this log entry, if any. It stays registered until `done`,
        so that it still gets an error if applying the entry raises."""
        return self._waiting.get(index)

    def done(self, index: int, proposal: Proposal) -> None:
        """Remove a write whose log index has been applied. If it has no result yet, another
        leader's entry took its place, and it fails with `outcome_unknown` (P13)."""
        _give_up(proposal)
        del self._waiting[index]
        if proposal.since is None:
            self.queued_bytes -= proposal.size

    def note_step_down(self, tick: int) -> None:
        """Start the timeout of the pending writes, because this leader has stepped down. The next
        leader may still commit them."""
        for proposal in self._waiting.values():
            if proposal.since is None:
                proposal.since = tick
                self._has_stepped_down = True
        self.queued_bytes = 0

    def tick(self, tick: int, election_ticks: int) -> None:
        """Fail writes that have waited too long since their leader stepped down. Without a new
        leader nothing is committed, and they would wait forever."""
        if not self._has_stepped_down:
            return
        limit = STEP_DOWN_WAIT_ELECTIONS * election_ticks
        late = [
            index
            for index, one in self._waiting.items()
            if one.since is not None and tick - one.since >= limit
        ]
        for index in late:
            _give_up(self._waiting.pop(index))
        self._has_stepped_down = any(one.since is not None for one in self._waiting.values())

    def give_up(self) -> None:
        """Fail all pending writes with `outcome_unknown`."""
        for proposal in self._waiting.values():
            _give_up(proposal)
        self._waiting.clear()
        self.queued_bytes = 0


def outcome_unknown() -> OutcomeUnknown:
    """The error of a write that may still take effect, or may already have done so."""
    return OutcomeUnknown(
        "The write may have been stored; retry with the same Idempotency-Key to find out."
    )


@dataclass(slots=True)
class Reader:
    """A read that waits until its replica is known to be up to date. `since` is the Raft tick at
    which the read arrived."""

    future: "asyncio.Future[None]"
    since: int


class PendingReads:
    """Linearizable reads in progress. Each waits until a ReadIndex request is sent, then for the
    response, and then until that index is applied here."""

    def __init__(self, group: Group) -> None:
        self._group = group
        self._unasked: list[Reader] = []
        self._count = 0
        self._asked: dict[bytes, tuple[int, list[Reader]]] = {}
        self._ahead: list[tuple[int, Reader]] = []

    def __bool__(self) -> bool:
        """Whether any read is waiting."""
        return bool(self._unasked or self._asked or self._ahead)

    @property
    def has_unasked(self) -> bool:
        """Whether some reads still need a ReadIndex request to be sent."""
        return bool(self._unasked)

    def add(self, future: "asyncio.Future[None]", tick: int) -> None:
        """Queue a read for the next ReadIndex request."""
        self._unasked.append(Reader(future, tick))

    def ask(self, boot: bytes, tick: int) -> None:
        """Send one ReadIndex request for all new reads. Its id is never reused, because a late
        response to an earlier request would let these reads see stale data."""
        if not self._unasked:
            return
        self._count += 1
        context = b"%s%x.%d" % (boot, self._group.replica_id, self._count)
        if self._group.read_index(context):
            self._asked[context] = (tick, self._unasked)
            self._unasked = []
        # Otherwise there is no leader to ask. The next tick tries again.

    def serve(self, states: Sequence[ReadState], applied: int) -> None:
        """Handle the leader's responses to ReadIndex requests, each of which names a log index that
        some reads must wait for. Reads whose index is at most `applied` resume at once."""
        for index, context in states:
            for reader in self._asked.pop(context, (0, []))[1]:
                self._ahead.append((index, reader))
        self.release(applied)

    def release(self, applied: int) -> None:
        """Resume the reads whose read index is at most `applied`."""
        if not self._ahead:
            return
        waiting = []
        for index, reader in self._ahead:
            if index > applied:
                waiting.append((index, reader))
            elif not reader.future.done():
                reader.future.set_result(None)
        self._ahead = waiting

    def tick(self, tick: int, *, is_applying: bool) -> None:
        """Repeat unanswered ReadIndex requests, and refuse reads that have waited too long.
        `is_applying` means that the replica is working through committed entries; reads that wait
        only for that work do not time out."""
        if not self:
            return
        for context, (asked, readers) in list(self._asked.items()):
            if tick - asked >= RETRY_TICKS:
                del self._asked[context]
                self._unasked += readers
        self._unasked = [one for one in self._unasked if _is_in_time(one, tick, NO_LEADER)]
        if not is_applying:
            self._ahead = [one for one in self._ahead if _is_in_time(one[1], tick, IS_BEHIND)]

    def fail(self, reason: str) -> None:
        """Refuse all waiting reads."""
        asked = [reader for _, waiting in self._asked.values() for reader in waiting]
        for reader in (*self._unasked, *asked, *(reader for _, reader in self._ahead)):
            if not reader.future.done():
                reader.future.set_exception(Unavailable(reason))
        self._unasked.clear()
        self._asked.clear()
        self._ahead.clear()


class HeldMessages:
    """Holds back Raft messages, such as votes, until the log writes that they depend on are durable
    (P1, P2). Log writes are identified by their sequence numbers from raft-rs."""

    def __init__(self) -> None:
        self._newest_record = 0
        self._held: list[tuple[int, list[OutgoingMessage]]] = []

    def __bool__(self) -> bool:
        return bool(self._held)

    def note_record(self, number: int) -> None:
        """Remember the sequence number of the replica's newest log write, which later Raft messages
        may have to wait for."""
        self._newest_record = number

    def hold(
        self, messages: list[OutgoingMessage], record: int, persisted: int
    ) -> list[OutgoingMessage]:
        """Hold back Raft `messages` until the log write with the number `record` is durable; 0
        means the newest write so far. `persisted` is the number of the newest durable write.
        Returns the messages if they can be sent at once, and otherwise an empty list."""
        number = record or self._newest_record
        if number <= persisted:
            return messages
        self._held.append((number, messages))
        return []

    def release(self, persisted: int) -> list[OutgoingMessage]:
        """Return the messages that may be sent now that the log records up to `persisted` are
        durable."""
        released: list[OutgoingMessage] = []
        while self._held and self._held[0][0] <= persisted:
            released += self._held.pop(0)[1]
        return released


class SnapshotAnnouncements:
    """Tracks the followers that were offered a snapshot, so that a lost offer can be repeated."""

    def __init__(self, group: Group) -> None:
        self._group = group
        self._ticks: dict[int, int] = {}

    def __bool__(self) -> bool:
        return bool(self._ticks)

    def note(self, members: Iterable[int], tick: int) -> None:
        """Record that these followers were offered a snapshot at `tick`, which starts the timeout
        for fetching it."""
        for member in members:
            self._ticks[member] = tick

    def note_request(self, tick: int) -> None:
        """Give the followers more time to fetch their snapshot, because one of them has requested a
        chunk. The request does not say which, so all their timeouts restart."""
        self.note(tuple(self._ticks), tick)

    def retry(self, tick: int) -> bool:
        """Make Raft offer the snapshot again to followers that have not fetched it in time. Returns
        whether there were any."""
        if not self._group.is_leader:
            self._ticks.clear()
            return False
        late = [member for member, at in self._ticks.items() if tick - at >= SNAPSHOT_RETRY_TICKS]
        for member in late:
            del self._ticks[member]
            # Has no effect if the member has received the snapshot in the meantime.
            self._group.report_snapshot(member, False)
        return bool(late)


def _give_up(proposal: Proposal) -> None:
    if not proposal.result.done():
        proposal.result.set_exception(outcome_unknown())


def _is_in_time(reader: Reader, tick: int, reason: str) -> bool:
    """Return True if a waiting read has not timed out yet. Otherwise fail the read with `reason`,
    and return False."""
    if tick - reader.since < WAIT_TICKS_MAX:
        return True
    if not reader.future.done():
        reader.future.set_exception(Unavailable(reason, retry_after_s=1))
    return False


class ApplyPace:
    """Inserts a pause after each expensive log entry, such as one that reads a whole window, so
    that a series of them cannot monopolize the event loop or the memory (S1). During a pause, only
    small appends to other shards are applied."""

    PAUSE_S, LONG_PAUSE_S = 0.001, 0.02
    """Seconds for which a node stops applying log entries after an expensive one, so that waiting
    requests can run. The long pause follows work on a large window or on many messages."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.pauses_after: int | None = None
        """The shard whose expensive log entry has made the node pause applying entries; None if
        there is no pause."""
        self.on_pause: Callable[[], None] = lambda: None
        """A callback that frees memory at the end of the pause that follows each expensive log
        entry."""
        self.copying = asyncio.Lock()
        """Held while a thread works on a copy of a large context. Each copy takes much memory, so a
        node makes only one at a time."""
        self.proposing = asyncio.Lock()
        """Lets a node propose only one slow command at a time, such as the compaction of a large
        window. It is held until the command is applied."""
        self._loop = loop

    def pause(self, shard: int, *, is_long: bool) -> None:
        """Pause applying log entries for a moment, so that requests can run after `shard` has
        applied an expensive entry."""
        if self.pauses_after is None:
            self._loop.call_later(self.LONG_PAUSE_S if is_long else self.PAUSE_S, self._end)
        self.pauses_after = shard

    def _end(self) -> None:
        self.pauses_after = None
        self.on_pause()
