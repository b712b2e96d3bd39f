"""Tracks, in a node's memory, the answers that apps are currently streaming.

A *draft* is an unfinished answer, as far as it has been saved. Every replica knows the drafts. A
*lease* shows that the app is still writing, and expires unless the app renews it. Only the shard's
leader knows the leases, so a new leader gives each draft a fresh one, as etcd does.

Timeouts count one-second ticks instead of reading a clock. Otherwise, a node that was paused would
expire leases before it had read the renewals waiting in its sockets.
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
from context_node.state.shard.context import ACTIVE, BodyRow, Context
from context_node.state.shard.open_messages import OPEN_MS
from context_node.state.shard.shard_state import Event

Spawn = Callable[[Coroutine[Any, Any, None], str], None]
"""A function that starts a coroutine as a named background task. The task is cancelled when the
node stops."""

UNLEASED_TICKS = OPEN_MS // 1000
"""Seconds without a save after which a streaming answer counts as abandoned, if its app sends no
heartbeats. Clients of release 0.2 send none. One tick is one second."""


@dataclass(slots=True)
class Lease:
    """An app's temporary right to stream an answer into a chat. The app must keep renewing it, or
    the node assumes that the app has died and ends the answer."""

    status: LeaseStatus = "held"
    """Whether the app may keep streaming its answer. `held` means yes, `stopped` that the app was
    told to stop, and `lost` that the lease was released or has expired."""
    idle_ticks: int = 0
    seq: int = 0
    """The seq of the newest saved message of a streaming answer. If none is saved yet, it is the
    seq of the user's question."""
    waiting: set[str] = field(default_factory=set)
    """The lease ids of the app's other workers that asked to answer the same question. They were
    refused, because only one worker may answer at a time."""
    stopped_waiting: set[str] = field(default_factory=set)
    """The ids of the app's workers that must not restart this answer, because the user has stopped
    it.

    Only one worker writes an answer, while others may wait to take over. These are the ones that
    were waiting when it was stopped.
    """
    is_revoked: bool = False
    """Whether the answer is no longer wanted, for example because its question was edited or
    purged."""

    def stop(self) -> None:
        """Record that the app must stop streaming its answer. The app learns this from the response
        to its heartbeat."""
        self.status, self.stopped_waiting = "stopped", set(self.waiting)

    def revoke(self) -> None:
        """Cancel an app's permission to write an answer. The app is told to stop streaming, and may
        append no new messages to that answer."""
        if self.status != "lost":
            self.stop()
            self.is_revoked = True


@dataclass(slots=True)
class Draft:
    """A streaming answer that has been saved, but is not finished."""

    lease_id: str
    """The id under which the app sends heartbeats (lease renewals) while it streams this answer.
    Empty if the app sends none."""
    size_bytes: int = 0
    piece: Piece | None = None
    may_store_piece: bool = False
    """Whether the node may save the streamed but unsaved text of this answer if the app crashes.
    The app chooses this."""
    watched_ticks: int = 0
    """A countdown, in seconds, that restarts whenever another node polls for this answer's new
    text. While it is above zero, the app that writes the answer is told that someone is
    watching."""


class LiveContext:
    """Tracks the answers that are currently streaming into one context, and who is writing them."""

    def __init__(self, replica: Replica, context_id: str) -> None:
        self.replica, self.id = replica, context_id
        self.drafts: dict[int, Draft] = {}
        """The unfinished answers, keyed by seq."""
        self.leases: dict[str, Lease] = {}
        """Tracks whether each app that is streaming an answer into this context is still alive.
        Keyed by the lease id that the app sends with its heartbeats."""
        self._waiters: dict[asyncio.Event, Callable[[], bool]] = {}

    @property
    def subscriptions(self) -> list[Any]:
        """The event streams through which this node's clients are watching the context."""
        return self.replica.followed.get(self.id, [])

    def seqs_of(self, lease_id: str) -> list[int]:
        """Return the seqs of the unfinished answers that one writer, identified by `lease_id`, is
        streaming."""
        return [seq for seq, draft in self.drafts.items() if draft.lease_id == lease_id]

    def view(self, lease_id: str) -> LeaseView:
        """Build the response to the heartbeat of an app that is streaming an answer. It says
        whether the app may continue, and whether anyone is watching the answer."""
        # A node forgets its leases when it stops leading. The holder then asks the next leader.
        status = self.leases.get(lease_id, Lease()).status
        seq = max(self.seqs_of(lease_id), default=0)
        is_followed = bool(seq and (self.subscriptions or self.drafts[seq].watched_ticks))
        return LeaseView(status, is_followed, seq)

    def lease_drafts(self) -> None:
        """Start a timeout for each unfinished answer that lacks one, for example after a change of
        leader. Without it, an answer would stay open forever if the app writing it had died."""
        for seq, draft in self.drafts.items():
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
        """Wake the tasks that are waiting for a change in this context's streaming answers, if
        their condition now holds. Call this after every such change."""
        for done, condition in self._waiters.items():
            if condition():
                done.set()

    def tick(self, *, has_leases: bool) -> list[str]:
        """Return the ids of the context's expired leases. Call this once a second.

        An app holds a lease while it streams an answer, and renews it to show that it is alive.
        Pass `has_leases=False` to allow more time when renewals may not get through, as after an
        election.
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
        """Return the object that tracks a context's answers in progress. Creates an empty one if
        there is none for this replica yet."""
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
        """Find a context's unfinished answers and start tracking them, for example after a restart.
        An untracked answer would never time out, so clients could wait for it forever.

        `read` gives additional stored messages to check.
        """
        if context.meta.status != ACTIVE:
            return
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
        if event.kind == "message":
            context = replica.machine.contexts[event.context_id]
            # Only the first body can replace an existing message. The others are the newest in the
            # history.
            first_new = context.meta.last_seq - len(event.bodies) + 1
            for index, body in enumerate(event.bodies):
                seq = first_new + index if index else event.first_seq
                is_open = context.meta.open_message(seq) is not None
                self._note_message(replica, context.id, seq, body if is_open else b"")
                if b'"ending":' in body and replica.leads:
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
        if replica.leads:
            lease = live.leases.setdefault(draft.lease_id, Lease())
            lease.idle_ticks, lease.seq = 0, max(lease.seq, seq)

    def _count_ending(self, body: bytes) -> None:
        if (ending := _decode_marks(body).metadata.get(ENDING)) in _ENDINGS:
            self.endings[str(ending)] += 1

    def _note_change(self, live: LiveContext) -> None:
        live.notify()
        if live.drafts and live.subscriptions and not live.replica.leads:
            self.needs_relay.set()
