"""Tracks the requests and Raft messages that are waiting on a replica.

- `Proposals` holds writes until their log entries are applied.
- `PendingReads` holds reads until the replica has applied all previously acknowledged writes.
- `HeldMessages` holds Raft messages that may be sent only after an fsync.
- `SnapshotAnnouncements` repeats a leader's offer of a snapshot until the follower fetches it.

Every waiting request eventually gets a result or an error. A write gets a result only if the entry
applied at its log index has the term in which the write was proposed. A write that may or may not
have taken effect gets the error `outcome_unknown`.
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
"""Before serving a read, a replica asks the leader for its commit index. It asks again if there is
no answer after this many Raft ticks, since the leader may have changed."""

WAIT_TICKS_MAX = 50
"""How many Raft ticks a read may wait for its replica to be confirmed up to date. After that, it
fails with `Unavailable`."""

NO_LEADER = "This shard has no leader now; try again shortly."
IS_BEHIND = "This node has not applied the shard's newest writes yet; try again shortly."

SNAPSHOT_RETRY_TICKS = 50
"""How many Raft ticks a leader waits for a follower to start or continue downloading a snapshot,
before offering it again. The first offer may have been lost, and Raft itself would wait forever."""


@dataclass(slots=True)
class Proposal:
    """A write that has been proposed to Raft and is waiting to be committed and applied."""

    term: int
    command: Command
    # The size of the log entry, in bytes.
    size: int
    result: asyncio.Future[CommandResult]
    # The Raft tick at which this replica stopped being the leader, or None while it leads.
    since: int | None = None


class Proposals:
    """The writes that a replica has proposed to Raft but not yet applied, keyed by log index."""

    def __init__(self) -> None:
        # The total size of the pending writes, not counting any from an earlier time as the leader.
        self.queued_bytes = 0
        self._waiting: dict[int, Proposal] = {}
        self._has_stepped_down = False

    def __len__(self) -> int:
        return len(self._waiting)

    def add(self, index: int, proposal: Proposal) -> None:
        """Track a client's write while it waits to be committed at `index` in the Raft log. If a
        write from an earlier term is still waiting at that index, fail that one with
        `outcome_unknown`."""
        if (replaced := self._waiting.get(index)) is not None:
            _give_up(replaced)
        self._waiting[index] = proposal
        self.queued_bytes += proposal.size

    def at(self, index: int) -> Proposal | None:
        """Return the pending write at this Raft log index, or None if there is none. The write
        stays registered until `done`, so that it still gets an error if applying the entry
        raises."""
        return self._waiting.get(index)

    def done(self, index: int, proposal: Proposal) -> None:
        """Stop tracking a pending write after the Raft log entry at `index` has been applied.

        The write normally has its result by now. If it has none, a new leader has overwritten its
        entry, and it fails with `OutcomeUnknown`.
        """
        _give_up(proposal)
        del self._waiting[index]
        if proposal.since is None:
            self.queued_bytes -= proposal.size

    def note_step_down(self, tick: int) -> None:
        """Record that this replica has stopped being the leader, which starts a timeout for its
        pending writes. They are not failed at once, because the next leader may still commit
        them."""
        for proposal in self._waiting.values():
            if proposal.since is None:
                proposal.since = tick
                self._has_stepped_down = True
        self.queued_bytes = 0

    def tick(self, tick: int, election_ticks: int) -> None:
        """Time out the writes that were pending when this replica lost leadership. Otherwise they
        would wait forever if no new leader is elected.

        `tick` is the current time and `election_ticks` is the election timeout, both in Raft ticks.
        """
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
        """Stop waiting for Raft to commit the pending writes. Each caller gets an error saying that
        its write may or may not have succeeded."""
        for proposal in self._waiting.values():
            _give_up(proposal)
        self._waiting.clear()
        self.queued_bytes = 0


def outcome_unknown() -> OutcomeUnknown:
    """Build the error that tells a client that its write may or may not have been stored."""
    return OutcomeUnknown(
        "The write may have been stored; retry with the same Idempotency-Key to find out."
    )


@dataclass(slots=True)
class Reader:
    """A read that waits until its replica is known to be up to date. `since` is the Raft tick at
    which the read arrived."""

    future: asyncio.Future[None]
    since: int


class PendingReads:
    """Holds reads until the replica is up to date, so that they never see stale data.

    The replica asks the leader for its commit index (Raft's ReadIndex request), and resumes the
    reads once it has applied its log up to that index.
    """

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
        """Whether there are waiting reads for which no Raft ReadIndex request has been sent yet.
        ReadIndex asks the leader how far a replica must catch up to serve fresh data."""
        return bool(self._unasked)

    def add(self, future: asyncio.Future[None], tick: int) -> None:
        """Register a read that must wait until the replica is up to date. `future` is resolved when
        the read may proceed. `tick` is the current Raft tick, from which its timeout counts."""
        self._unasked.append(Reader(future, tick))

    def ask(self, boot: bytes, tick: int) -> None:
        """Ask the leader how far this replica must catch up before it can serve the newly queued
        reads (Raft's ReadIndex).

        `boot` differs at each start of the node, which keeps request ids unique. `tick` is the
        current time in Raft ticks.
        """
        if not self._unasked:
            return
        # Never reuse an id: a late response to an earlier request would let these reads see stale
        # data.
        self._count += 1
        context = b"%s%x.%d" % (boot, self._group.replica_id, self._count)
        if self._group.read_index(context):
            self._asked[context] = (tick, self._unasked)
            self._unasked = []
        # Otherwise there is no leader to ask. The next tick tries again.

    def serve(self, states: Sequence[ReadState], applied: int) -> None:
        """Resume waiting reads when the leader replies to their Raft ReadIndex requests.

        Each reply in `states` names a log index. If this replica has not `applied` its log that
        far, the reads wait until it has.
        """
        for index, context in states:
            for reader in self._asked.pop(context, (0, []))[1]:
                self._ahead.append((index, reader))
        self.release(applied)

    def release(self, applied: int) -> None:
        """Resume the waiting reads that can be served now that the replica has applied its Raft log
        up to index `applied`."""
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
        """Retry or time out the waiting reads. `tick` is the current time in Raft ticks.

        A read first asks the leader for its commit index, then waits for this replica to apply the
        log that far. The second wait does not time out while the replica is busy applying entries
        (`is_applying`).
        """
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
        """Fail all reads that are waiting for the replica to catch up, with
        `Unavailable(reason)`."""
        asked = [reader for _, waiting in self._asked.values() for reader in waiting]
        for reader in (*self._unasked, *asked, *(reader for _, reader in self._ahead)):
            if not reader.future.done():
                reader.future.set_exception(Unavailable(reason))
        self._unasked.clear()
        self._asked.clear()
        self._ahead.clear()


class HeldMessages:
    """Holds back outgoing Raft messages until the log writes that they depend on have been fsynced.
    For example, a vote must be on disk before it is sent.

    See the durability rules in `docs/internals/architecture.md` (P1 and P2).
    """

    def __init__(self) -> None:
        self._newest_record = 0
        self._held: list[tuple[int, list[OutgoingMessage]]] = []

    def __bool__(self) -> bool:
        return bool(self._held)

    def note_record(self, number: int) -> None:
        """Remember the sequence number of the latest write queued for the Raft log, so that
        outgoing Raft messages can be held until it is on disk."""
        self._newest_record = number

    def hold(
        self, messages: list[OutgoingMessage], record: int, persisted: int
    ) -> list[OutgoingMessage]:
        """Delay outgoing Raft messages until the log write that they depend on is fsynced. Returns
        the messages that can be sent right away: either all or none.

        Args:
            messages: The messages to send.
            record: The number of the log write to wait for, or 0 for the latest one.
            persisted: The number of the newest log write that has been fsynced.
        """
        number = record or self._newest_record
        if number <= persisted:
            return messages
        self._held.append((number, messages))
        return []

    def release(self, persisted: int) -> list[OutgoingMessage]:
        """Remove and return the Raft messages that were waiting for an fsync and can now be sent.
        `persisted` is the sequence number of the newest log write that has been fsynced."""
        released: list[OutgoingMessage] = []
        while self._held and self._held[0][0] <= persisted:
            released += self._held.pop(0)[1]
        return released


class SnapshotAnnouncements:
    """Tracks when the leader told each lagging follower to download a Raft snapshot, so that it can
    tell the follower again if the message was lost."""

    def __init__(self, group: Group) -> None:
        self._group = group
        self._ticks: dict[int, int] = {}

    def __bool__(self) -> bool:
        return bool(self._ticks)

    def note(self, members: Iterable[int], tick: int) -> None:
        """Start the download timeout for followers (`members`) that were just offered a Raft
        snapshot. `tick` is the current time in Raft timer ticks."""
        for member in members:
            self._ticks[member] = tick

    def note_request(self, tick: int) -> None:
        """Record that a follower is actively downloading a Raft snapshot, so that the leader does
        not time out and offer the snapshot again."""
        # A request for a chunk does not say which follower sent it, so restart the timeouts of all.
        self.note(tuple(self._ticks), tick)

    def retry(self, tick: int) -> bool:
        """Make Raft offer a snapshot again to each follower that was offered one but has not
        fetched it in time. Returns whether there were any such followers."""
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
    """Makes a node pause briefly after applying an expensive Raft log entry, such as one that reads
    a whole window.

    Otherwise a series of such entries could starve requests or exhaust the memory. Other shards may
    still apply small appends during a pause.
    """

    PAUSE_S, LONG_PAUSE_S = 0.001, 0.02
    """How many seconds a node pauses after applying an expensive Raft log entry, so that waiting
    requests can run. `LONG_PAUSE_S` applies if the entry involved a large window or many
    messages."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.pauses_after: int | None = None
        """After applying an expensive Raft log entry, the node pauses briefly to let requests run.
        During that pause, this is the number of the entry's shard. Otherwise it is None."""
        self.on_pause: Callable[[], None] = lambda: None
        """Called at the end of the short pause that the node takes after applying a slow Raft log
        entry. The node uses this hook to shrink its cache of contexts."""
        self.copying = asyncio.Lock()
        """A lock that lets the node copy only one large context at a time, to limit memory use. A
        context is copied so that slow work on it can run in a thread."""
        self.proposing = asyncio.Lock()
        """Lets a node propose only one slow command at a time, such as the compaction of a large
        window. It is held until the command is applied."""
        self._loop = loop

    def pause(self, shard: int, *, is_long: bool) -> None:
        """Briefly stop applying Raft log entries, so that waiting requests can run.

        Call this after `shard` has applied an expensive entry. The pause lasts `PAUSE_S`, or
        `LONG_PAUSE_S` with `is_long`.
        """
        if self.pauses_after is None:
            self._loop.call_later(self.LONG_PAUSE_S if is_long else self.PAUSE_S, self._end)
        self.pauses_after = shard

    def _end(self) -> None:
        self.pauses_after = None
        self.on_pause()
