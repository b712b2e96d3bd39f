"""Tracks, in a node's memory, the running turns and the unfinished answers (*drafts*).

Time is counted in timer ticks instead of clock time. That way, a node that freezes for a while does
not take healthy writers for dead.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Coroutine, Iterable
from dataclasses import dataclass
from typing import Any, get_args

import msgspec
from prometheus_client import Histogram

from context_node.cluster.replication.replica import Replica
from context_node.service.answers.shared.context_ref import ContextRef
from context_node.service.answers.shared.orphans import Orphan, orphan_of
from context_node.service.answers.shared.verdict_holds import VERDICT_S, VerdictHold
from context_node.state.api.answers import LEASE_S, Ending, Piece
from context_node.state.api.marks import Marks
from context_node.state.api.sent import Sent
from context_node.state.api.turns import TurnStatus
from context_node.state.api.usage import Payer
from context_node.state.shard.context import ACTIVE, BodyRow, Context
from context_node.state.shard.shard_state import Event
from context_node.state.shard.turns import WAITING_MAX, Turn
from context_windows.formats.reading.usage import TokenUsage
from context_windows.window.preambles import Preamble

Spawn = Callable[[Coroutine[Any, Any, None], str], None]
"""A function that starts a coroutine as a named background task. The task is cancelled when the
node stops."""


@dataclass(slots=True)
class Draft:
    """The node's in-memory state for an answer that an app is still streaming."""

    token: str | None = None
    """The token of the turn that has written it. None for an app with plain appends."""
    size_bytes: int = 0
    piece: Piece | None = None
    unsaved: Piece | None = None
    """The text of a turn's draft since its last save. None until the writer's next heartbeat."""
    unsaved_ticks: int = 0
    watched_ticks: int = 0
    """For how many more seconds this streaming answer counts as watched by a reader on another
    node. Each poll from that node restarts the countdown."""


@dataclass(frozen=True, slots=True)
class Offer:
    """An orphan that the workers of its app may claim. Any change of its context cancels it,
    until the node has looked at the turn again."""

    orphan: Orphan
    left_at_ms: int
    """When its worker was last known to be alive, in Unix milliseconds."""


class EarlierCalls(msgspec.Struct, frozen=True):
    """What a draft had when its model was to go on in it, as a UI message does after a pause."""

    usage: TokenUsage
    part_count: int
    """The number of its parts with content."""
    has_open_calls: bool
    """Whether tools were to run before the model."""


class Handed(msgspec.Struct, frozen=True):
    """The last window that a turn's writer has got. The draft's next save stores this."""

    token: str
    draft_seq: int
    sent: Sent
    preamble: Preamble
    digest: bytes
    payer: Payer | None = None
    earlier: EarlierCalls | None = None


class OwnLoop(msgspec.Struct, frozen=True):
    """The steps of a writer that calls its model again without asking for a window."""

    token: str
    unbilled: TokenUsage | None = None
    """An estimate for those since the last one with a usage."""
    is_in_call: bool = False
    """Whether the next message may belong to the same response as the last."""
    is_reported: bool = False
    """Whether that response has had its usage."""


class LiveContext:
    """Tracks the answers that are currently streaming into one context, and who is writing them."""

    def __init__(self, replica: Replica, context_id: str) -> None:
        self.replica, self.id = replica, context_id
        self.drafts: dict[int, Draft] = {}
        """The chat's answers that have been partly streamed but not finished, by seq."""
        self.turn: Turn | None = None
        """A copy of the record of the newest turn, so that a heartbeat needs no read."""
        self.idle_ticks = 0
        """For how many seconds the worker that this turn needs has been silent."""
        self.offer: Offer | None = None
        self.claims = self.reserved_ticks = 0
        """How often workers have claimed the orphan, and for how long the last one still has it."""
        self.retriers: set[str] = set()
        """The tokens of the retries that came since the turn's writer was last heard."""
        self.may_be_unclosed = False
        """Whether a clear, a hide or an erasure may have stopped the turn."""
        self.saved_bytes = 0
        """The total size of the saves of its drafts, which their writer pays for."""
        self.timed_token = ""
        self.asked_at_s: float | None = None
        """When the writer with `timed_token` got its turn, on the event loop's clock. None once
        its model has produced something."""
        self.handed: Handed | None = None
        self.loop: OwnLoop | None = None
        self.rejecting_token: str | None = None
        """The writer whose guard has objected to a question, instead of asking its model."""
        self.searching_token: str | None = None
        """The writer who has yet to give the passages with which it will ask its model."""
        self.verdict_hold = VerdictHold()
        self._waiters: dict[asyncio.Event, Callable[[], bool]] = {}

    @property
    def subscriptions(self) -> list[Any]:
        """The event streams through which this node's clients are watching the context."""
        return self.replica.followed.get(self.id, [])

    @property
    def stray_drafts(self) -> dict[int, Draft]:
        """The drafts that belong to no turn, such as the copy that a fork or an import has made."""
        own = self.turn.draft_seq if self.turn else 0
        return {seq: draft for seq, draft in self.drafts.items() if seq != own}

    @property
    def is_idle(self) -> bool:
        awaits_retry = bool(self.retriers) and self.idle_ticks <= LEASE_S
        is_awaited = awaits_retry or self.verdict_hold.is_active
        return not (self.drafts or _is_tracked(self.turn) or self.may_be_unclosed or is_awaited)

    def note_turn(self, turn: Turn | None) -> None:
        old, self.turn = self.turn, turn
        self.verdict_hold.note_turn(turn)
        if old is None or turn is None or (old.token, old.state) != (turn.token, turn.state):
            self.idle_ticks = 0
        elif turn.state != "running" and old.waiting[:1] != turn.waiting[:1]:
            self.idle_ticks = 0  # It is the turn of another question's worker.
        if old is None or turn is None or old.token != turn.token:
            self.forget_claims()
        if old != turn:
            self.offer = None
        if turn is None or (old is not None and turn.token not in ("", old.token)):
            self.retriers.clear()

    def note_retry(self, token: str) -> None:
        """Note a retry that has found the turn running. Its writer may be dead already."""
        if len(self.retriers) < WAITING_MAX:
            self.retriers.add(token)

    def forget_claims(self) -> None:
        self.claims = self.reserved_ticks = 0

    def note_writer(self) -> None:
        """Note that the turn's writer is alive."""
        self.idle_ticks, self.offer = 0, None
        self.forget_claims()
        if self.retriers:
            self.retriers.clear()
            self.notify()

    def is_run_by(self, token: str) -> bool:
        return self.turn is not None and (self.turn.token, self.turn.state) == (token, "running")

    def status(self, token: str) -> TurnStatus:
        """Return the news for the worker that has begun a turn with this token."""
        if self.turn is None or not self.is_run_by(token):
            return TurnStatus(self.turn.state_for(token) if self.turn else "stopped")
        return TurnStatus("running", self.turn.draft_seq, 0, self.is_followed(self.turn.draft_seq))

    def is_followed(self, seq: int) -> bool:
        """Whether a client of any node is reading the draft `seq`."""
        return seq in self.drafts and bool(self.subscriptions or self.drafts[seq].watched_ticks)

    def show(self, piece: Piece) -> None:
        """Send a streaming answer's newest, unsaved text to the clients that are watching the chat,
        on any node."""
        self.drafts[piece.seq].piece = piece
        for subscription in self.subscriptions:
            subscription.notify_piece(piece.seq)
        self.notify()

    async def wait_until(self, condition: Callable[[], bool], timeout_s: float) -> None:
        """Wait until `condition()` is true, or return silently after `timeout_s`. The condition is
        checked at once, and then on each call to `notify`."""
        if condition() or not timeout_s:
            return
        self._waiters[done := asyncio.Event()] = condition
        timer = asyncio.get_running_loop().call_later(timeout_s, done.set)
        try:
            await done.wait()
        finally:
            timer.cancel()
            del self._waiters[done]

    async def wait_for_verdict(self) -> None:
        """Wait until the hold has ended, or for as long as one can last."""
        await self.wait_until(lambda: not self.verdict_hold.is_active, VERDICT_S + 1)

    def notify(self) -> None:
        """Wake each waiting task whose wait condition has become true. Call this after every change
        to the context's streaming answers."""
        for done, condition in self._waiters.items():
            if condition():
                done.set()

    def tick(self) -> None:
        """Count one second. Only the leader counts silence, because only it gets heartbeats."""
        leads = self.replica.leads
        # The worker of a question that is held back is not silent.
        self.idle_ticks = self.idle_ticks + 1 if leads and not self.verdict_hold.is_active else 0
        self.verdict_hold.tick()
        self.offer = self.offer if leads else None
        self.may_be_unclosed &= leads
        self.reserved_ticks = max(0, self.reserved_ticks - 1)
        for draft in self.drafts.values():
            draft.unsaved_ticks = draft.unsaved_ticks + 1 if leads else 0
            draft.watched_ticks = max(0, draft.watched_ticks - 1)
        self.notify()


def _is_tracked(turn: Turn | None) -> bool:
    """Whether the node may have to do something for a turn, even if no request comes."""
    return turn is not None and (turn.needs_worker or orphan_of(turn, 0) is not None)


class _Metadata(msgspec.Struct):
    """A schema for decoding only the metadata of a stored message, which is faster than decoding
    all of it."""

    metadata: dict[str, Any]


_decode_metadata = msgspec.json.Decoder(_Metadata).decode
_LEASED, _UNFINISHED = b'"lease":', b'"unfinished":true'
_ENDINGS = get_args(Ending)

TAKEOVER_OUTCOMES = "after_crash", "after_handover", "unsafe", "declined", "too_old", "failed"

FIRST_WORD_BUCKETS_S = 0.1, 0.25, 0.5, 1, 2, 3, 5, 10, 20, 30, 60, 120, 300, 600


class LiveAnswers:
    """Tracks the answers that are currently streaming, for all contexts on this node."""

    def __init__(self) -> None:
        self.contexts: dict[str, LiveContext] = {}
        self.endings = Counter[str](dict.fromkeys(_ENDINGS, 0))
        """Counts streamed answers by how they ended, such as `stopped` or `abandoned`. Only the
        shard's leader counts an answer."""
        self.first_words = Histogram(
            "contextstore_first_word_seconds",
            "Time from the start of a turn to its model's first text or tool call. It leaves"
            " out a turn without output, and one whose leader changes before that.",
            buckets=FIRST_WORD_BUCKETS_S,
            registry=None,
        )
        self.offered: dict[str, LiveContext] = {}
        """The contexts that have or had an offer."""
        self.takeovers = Counter[str](dict.fromkeys(TAKEOVER_OUTCOMES, 0))
        """Counts the turns that have lost their worker, by what became of them."""
        self.searched_terms: dict[int, int] = {}
        """The Raft term in which this node last searched each shard for running turns."""
        self.needs_relay = asyncio.Event()
        """Wakes the background task that fetches streaming text from the shards' leaders. It is set
        when a client of this node is watching an answer in a shard that another node leads."""

    def count_led(self) -> int:
        """Count the unfinished answers in the shards that this node leads."""
        return sum([len(live.drafts) for live in self.contexts.values() if live.replica.leads])

    def count_waiting(self) -> int:
        """Count the questions that wait for a running turn, in the shards that this node leads."""
        led = [live.turn for live in self.contexts.values() if live.replica.leads]
        return sum([len(turn.waiting) for turn in led if turn is not None])

    def note_asked(self, live: LiveContext, token: str) -> None:
        """Note that a writer is about to ask its model. A repeated request changes nothing."""
        if live.timed_token != token:
            live.timed_token, live.asked_at_s = token, asyncio.get_running_loop().time()

    def note_output(self, live: LiveContext, token: str) -> None:
        """Note that a writer has sent some of its model's output, and time the first."""
        if live.asked_at_s is not None and live.timed_token == token:
            self.first_words.observe(asyncio.get_running_loop().time() - live.asked_at_s)
            live.asked_at_s = None

    def of(self, replica: Replica, context_id: str) -> LiveContext:
        """Return the in-memory state of a context's streaming answers, creating it if needed."""
        live = self.contexts.get(context_id)
        if live is None or live.replica is not replica:
            live = self.contexts[context_id] = LiveContext(replica, context_id)
        return live

    def orphan(self, ref: ContextRef) -> Orphan | None:
        """Return what could be taken over in a context that this node leads."""
        live = self.contexts.get(ref.id)
        return orphan_of(ref.newest, live.idle_ticks if live else 0)

    def piece(self, context_id: str, seq: int) -> Piece | None:
        """Return the text that the streaming message `seq` has gained since it was last saved, or
        None."""
        live = self.contexts.get(context_id)
        return live.drafts[seq].piece if live is not None and seq in live.drafts else None

    def discover(self, replica: Replica, context: Context, read: Iterable[BodyRow] = ()) -> None:
        """Start tracking a context's unfinished answers, for example after a restart. An untracked
        answer would never time out, so clients could wait for it forever.

        `read` holds extra messages to check. The context's own list of unfinished answers omits
        those that were imported or copied from another chat.
        """
        if context.meta.status != ACTIVE:
            return
        if _is_tracked(turn := context.meta.turn):
            self.of(replica, context.id).note_turn(turn)
        self._note_stop(replica, context.id)
        opened = [context.recent_row(each.seq)[:2] for each in context.meta.opened]
        # The context lists its own streaming messages, but not those that a fork or an import has
        # copied into it.
        copied = [row for row in read if _UNFINISHED in row[1] and _LEASED in row[1]]
        for seq, body in opened + copied:
            if seq not in self.of(replica, context.id).drafts:
                self._note_message(replica, context.id, seq, body)

    def note_follower(self, replica: Replica, context: Context) -> None:
        """Record that a client has begun watching a chat through this node. The client will then
        get the live text of any answer that is being generated."""
        self.discover(replica, context)
        if (live := self.contexts.get(context.id)) is not None:
            self._note_change(live)

    def note(self, replica: Replica, event: Event) -> None:
        """Update the node's list of streaming answers after a change to a context, such as a saved
        or erased message. Call this before `event` is sent to clients."""
        if event.kind == "restored":  # Its contexts could not be written until now.
            self.searched_terms.pop(replica.shard, None)
        context = replica.machine.contexts.get(event.context_id)
        is_active = context is not None and context.meta.status == ACTIVE
        turn = context.meta.turn if context is not None and is_active else None
        if event.context_id in self.contexts or _is_tracked(turn):
            self.of(replica, event.context_id).note_turn(turn)
        if event.kind != "message" and turn is not None:
            self._note_stop(replica, event.context_id)
        if event.kind == "message" and context is not None:
            # Only the first body can replace an existing message. The others are the newest in the
            # history.
            first_new = context.meta.last_seq - len(event.bodies) + 1
            for index, body in enumerate(event.bodies):
                seq = first_new + index if index else event.first_seq
                is_open = context.meta.open_message(seq) is not None
                self._note_message(replica, context.id, seq, body if is_open else b"")
        if (live := self.contexts.get(event.context_id)) is None:
            return
        live.offer = None
        is_patched = event.kind == "metadata" and _UNFINISHED not in event.metadata
        if is_patched:
            live.drafts.pop(event.first_seq, None)
        elif event.kind == "message_erased":
            for seq in event.erased_seqs:
                live.drafts.pop(seq, None)
        elif event.kind in ("purged", "tombstoned"):
            live.drafts.clear()
        self._note_change(live)

    def _note_stop(self, replica: Replica, context_id: str) -> None:
        if replica.leads and ContextRef(replica, context_id).is_left_unclosed:
            self.of(replica, context_id).may_be_unclosed = True

    def _note_message(self, replica: Replica, context_id: str, seq: int, body: bytes) -> None:
        # Search the bytes first, so that ordinary appends decode no JSON.
        marks = Marks.of(_decode_metadata(body).metadata) if _UNFINISHED in body else None
        if marks is None or not marks.is_unfinished:
            if context_id in self.contexts:
                self.contexts[context_id].drafts.pop(seq, None)
            return
        live = self.of(replica, context_id)
        live.saved_bytes += len(body)
        draft = live.drafts.setdefault(seq, Draft())
        if draft.token != marks.lease:
            draft.piece = None  # After a takeover, the new text must not continue the old one.
        draft.token, draft.size_bytes = marks.lease, len(body)
        draft.unsaved, draft.unsaved_ticks = None, 0

    def _note_change(self, live: LiveContext) -> None:
        live.notify()
        if live.drafts and live.subscriptions and not live.replica.leads:
            self.needs_relay.set()
