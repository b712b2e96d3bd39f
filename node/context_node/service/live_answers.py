"""Tracks, in a node's memory, the unfinished answers (*drafts*) that apps are streaming.

An app shows that it is still writing by renewing a *lease* with the shard's leader. After a
failover, the new leader gives each draft a fresh lease, as etcd does.

A lease's age is counted in timer ticks instead of clock time. That way, a node that freezes for a
while does not expire the leases of healthy apps.
"""

import asyncio
from collections import Counter
from collections.abc import Callable, Coroutine, Iterable
from dataclasses import dataclass, field
from typing import Any, get_args

import msgspec

from context_node.cluster.replication.replica import Replica
from context_node.state.api.answers import (
    ENDING,
    LEASE,
    LEASE_S,
    UNFINISHED,
    Ending,
    LeaseStatus,
    LeaseView,
    Piece,
)
from context_node.state.api.errors import VersionConflict
from context_node.state.api.turns import TurnStatus
from context_node.state.shard.context import ACTIVE, BodyRow, Context
from context_node.state.shard.open_messages import OPEN_MS
from context_node.state.shard.shard_state import Event
from context_node.state.shard.turns import Turn

Spawn = Callable[[Coroutine[Any, Any, None], str], None]
"""A function that starts a coroutine as a named background task. The task is cancelled when the
node stops."""

UNLEASED_TICKS = OPEN_MS // 1000
"""How many seconds a streaming answer may go without being saved before it counts as abandoned.
Applies to clients that send no heartbeats, such as those of release 0.2, and to all clients while
they may be unable to send any, as just after an election."""


@dataclass(slots=True)
class Lease:
    """An app's temporary right to stream an answer into a chat. The app must keep renewing it, or
    the node assumes that the app has died and ends the answer."""

    status: LeaseStatus = "held"
    """Whether the app may keep streaming its answer into the chat.

    - `held`: it may.
    - `stopped`: it was told to stop.
    - `lost`: it gave up its permission, or did not renew it in time.
    """
    idle_ticks: int = 0
    seq: int = 0
    """The seq of the newest message that the app has saved in reply to a user's question. Until the
    first save, it is the seq of the question."""
    waiting: set[str] = field(default_factory=set)
    """The app's other workers that are waiting to take over this answer, identified by their lease
    ids. Only one worker may answer a question at a time."""
    stopped_waiting: set[str] = field(default_factory=set)
    """The ids of the app's workers that were waiting to take over this answer when the user stopped
    it. They must not start generating it again."""
    is_revoked: bool = False
    """Whether the answer is no longer wanted, for example because its question was edited or
    purged."""

    def stop(self) -> None:
        """Mark a streaming answer as stopped. The app that generates the answer keeps polling the
        node, and learns of the stop from the response."""
        self.status, self.stopped_waiting = "stopped", set(self.waiting)

    def revoke(self) -> None:
        """Cancel a streaming answer that is no longer wanted, for example because its question was
        edited. The app that is writing it is told to stop, and may not continue it with further
        messages."""
        if self.status != "lost":
            self.stop()
            self.is_revoked = True


@dataclass(slots=True)
class Draft:
    """The node's in-memory state for an answer that an app is still streaming."""

    lease_id: str
    """The id under which the app sends heartbeats (lease renewals) while it streams this answer.
    Empty if the app sends none."""
    size_bytes: int = 0
    piece: Piece | None = None
    may_store_piece: bool = False
    """Whether the node may save the streamed but unsaved text of this answer if the app fails to
    finish it. That is so unless the writer's key has a storage limit."""
    unsaved: Piece | None = None
    """The text of a turn's draft since its last save. None until the writer's next heartbeat."""
    unsaved_ticks: int = 0
    watched_ticks: int = 0
    """For how many more seconds this streaming answer counts as watched by a reader on another
    node. Each poll from that node restarts the countdown."""


class LiveContext:
    """Tracks the answers that are currently streaming into one context, and who is writing them."""

    def __init__(self, replica: Replica, context_id: str) -> None:
        self.replica, self.id = replica, context_id
        self.drafts: dict[int, Draft] = {}
        """The chat's answers that have been partly streamed but not finished, by seq."""
        self.leases: dict[str, Lease] = {}
        """Tracks whether each app that is streaming an answer into this context is still alive.
        Keyed by the lease id that the app sends with its heartbeats."""
        self.turn: Turn | None = None
        """A copy of the record of the newest turn, so that a heartbeat needs no read."""
        self.idle_ticks = 0
        """For how many seconds the worker that this turn needs has been silent."""
        self._waiters: dict[asyncio.Event, Callable[[], bool]] = {}

    @property
    def subscriptions(self) -> list[Any]:
        """The event streams through which this node's clients are watching the context."""
        return self.replica.followed.get(self.id, [])

    @property
    def leased_drafts(self) -> dict[int, Draft]:
        """The drafts that belong to no turn: those of 0.3's clients, and copies in a fork."""
        own = self.turn.draft_seq if self.turn else 0
        return {seq: draft for seq, draft in self.drafts.items() if seq != own}

    @property
    def is_idle(self) -> bool:
        return not (self.drafts or self.leases or (self.turn and self.turn.needs_worker))

    def note_turn(self, turn: Turn | None) -> None:
        old, self.turn = self.turn, turn
        if old is None or turn is None or (old.token, old.state) != (turn.token, turn.state):
            self.idle_ticks = 0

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

    def seqs_of(self, lease_id: str) -> list[int]:
        """Return the seqs of the unfinished answers that one writer, identified by `lease_id`, is
        streaming."""
        return [seq for seq, draft in self.leased_drafts.items() if draft.lease_id == lease_id]

    def view(self, lease_id: str) -> LeaseView:
        """Build the response to the heartbeat of an app that is streaming an answer. It says
        whether the app may continue, and whether anyone is watching the answer."""
        # A node forgets its leases when it stops leading. The holder then asks the next leader.
        status = self.leases.get(lease_id, Lease()).status
        seq = max(self.seqs_of(lease_id), default=0)
        return LeaseView(status, self.is_followed(seq), seq)

    def lease_drafts(self) -> None:
        """Start a timeout for each unfinished answer that lacks one, for example after a change of
        leader. Without it, an answer would stay open forever if the app writing it had died."""
        for seq, draft in self.leased_drafts.items():
            if draft.lease_id not in self.leases:
                self.leases[draft.lease_id] = Lease(seq=seq)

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

    def notify(self) -> None:
        """Wake each waiting task whose wait condition has become true. Call this after every change
        to the context's streaming answers."""
        for done, condition in self._waiters.items():
            if condition():
                done.set()

    def tick(self, *, has_leases: bool) -> list[str]:
        """Advance the context's lease timers by one second, and return the ids of the expired
        leases. An app keeps renewing a lease while it streams an answer.

        Pass `has_leases=False` while apps may be unable to renew, such as just after a Raft
        election. Leases then last longer (`UNLEASED_TICKS`).
        """
        for draft in self.drafts.values():
            draft.watched_ticks = max(0, draft.watched_ticks - 1)
        if self.replica.leads:
            self.lease_drafts()
        else:
            self.leases.clear()
        expired = []
        for lease_id, lease in list(self.leases.items()):
            lease.idle_ticks += 1
            if lease.idle_ticks <= (LEASE_S if has_leases and lease_id else UNLEASED_TICKS):
                continue
            # A lost lease is kept for `LEASE_S`, so that a late renewal cannot revive it.
            if lease.status == "lost" and not self.seqs_of(lease_id):
                del self.leases[lease_id]
            else:
                expired.append(lease_id)
        self.notify()
        return expired


class _Marks(msgspec.Struct):
    """A schema for decoding only the metadata of a stored message, which is faster than decoding
    all of it."""

    metadata: dict[str, Any]


_decode_marks = msgspec.json.Decoder(_Marks).decode
_LEASED, _UNFINISHED = b'"lease":', b'"unfinished":true'
_ENDINGS = get_args(Ending)


class LiveAnswers:
    """Tracks the answers that are currently streaming, for all contexts on this node."""

    def __init__(self) -> None:
        self.contexts: dict[str, LiveContext] = {}
        self.endings = Counter[str](dict.fromkeys(_ENDINGS, 0))
        """Counts streamed answers by how they ended, such as `stopped` or `abandoned`. Only the
        shard's leader counts an answer."""
        self.needs_relay = asyncio.Event()
        """Wakes the background task that fetches streaming text from the shards' leaders. It is set
        when a client of this node is watching an answer in a shard that another node leads."""

    def count_led(self) -> int:
        """Count the unfinished answers in the shards that this node leads."""
        return sum([len(live.drafts) for live in self.contexts.values() if live.replica.leads])

    def of(self, replica: Replica, context_id: str) -> LiveContext:
        """Return the in-memory state of a context's streaming answers, creating it if needed."""
        live = self.contexts.get(context_id)
        if live is None or live.replica is not replica:
            live = self.contexts[context_id] = LiveContext(replica, context_id)
        return live

    def check_writer(self, context: Context | None, lease_id: str) -> None:
        """Raise `VersionConflict` if an app tries to save a stopped answer after the chat has moved
        on.

        For example, the user stops an answer and edits the question. Saving that answer now would
        switch the chat back to the old question. `lease_id` identifies the answer.
        """
        if context is None or context.meta.status != ACTIVE:
            return
        live = self.contexts.get(context.id)
        lease = live.leases.get(lease_id) if live and not live.seqs_of(lease_id) else None
        if lease is None or lease.status != "stopped":
            return
        if lease.is_revoked or (lease.seq and lease.seq not in context.meta.branch):
            raise VersionConflict(
                "This answer was stopped, and the chat has gone on without it.",
                version=context.meta.version,
                last_seq=context.meta.last_seq,
                lease="stopped",
            )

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
        if (turn := context.meta.turn) is not None and turn.needs_worker:
            self.of(replica, context.id).note_turn(turn)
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
        context = replica.machine.contexts.get(event.context_id)
        turn = None if context is None else context.meta.turn
        if event.context_id in self.contexts or (turn is not None and turn.needs_worker):
            self.of(replica, event.context_id).note_turn(turn)
        if event.kind == "message" and context is not None:
            # Only the first body can replace an existing message. The others are the newest in the
            # history.
            first_new = context.meta.last_seq - len(event.bodies) + 1
            for index, body in enumerate(event.bodies):
                seq = first_new + index if index else event.first_seq
                is_open = context.meta.open_message(seq) is not None
                self._note_message(replica, context.id, seq, body if is_open else b"")
                # A stopped draft is counted when it is closed.
                if (
                    b'"ending":' in body
                    and replica.leads
                    and not (is_open and _LEASED in body and b'"stopped"' in body)
                ):
                    self._count_ending(body)
        if (live := self.contexts.get(event.context_id)) is None:
            return
        is_patched = event.kind == "metadata" and _UNFINISHED not in event.metadata
        if is_patched or event.kind == "message_erased":
            live.drafts.pop(event.first_seq, None)
        elif event.kind in ("purged", "tombstoned"):
            # A writer without a draft may not be listening, and a new context may get this id.
            live.leases = {id: each for id, each in live.leases.items() if not live.seqs_of(id)}
            for lease in live.leases.values():
                lease.revoke()
            live.drafts.clear()
        self._note_change(live)

    def _note_message(self, replica: Replica, context_id: str, seq: int, body: bytes) -> None:
        # Search the bytes first, so that ordinary appends decode no JSON.
        metadata = _decode_marks(body).metadata if _UNFINISHED in body else {}
        if metadata.get(UNFINISHED) is not True:
            if context_id in self.contexts:
                self.contexts[context_id].drafts.pop(seq, None)
            return
        live, named = self.of(replica, context_id), metadata.get(LEASE)
        draft = live.drafts.setdefault(seq, Draft(""))
        draft.lease_id, draft.size_bytes = named if type(named) is str else "", len(body)
        draft.unsaved, draft.unsaved_ticks = None, 0
        if replica.leads and seq in live.leased_drafts:
            lease = live.leases.setdefault(draft.lease_id, Lease())
            lease.idle_ticks, lease.seq = 0, max(lease.seq, seq)

    def _count_ending(self, body: bytes) -> None:
        if (ending := _decode_marks(body).metadata.get(ENDING)) in _ENDINGS:
            self.endings[str(ending)] += 1

    def _note_change(self, live: LiveContext) -> None:
        live.notify()
        if live.drafts and live.subscriptions and not live.replica.leads:
            self.needs_relay.set()
