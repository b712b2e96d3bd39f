"""A node's in-memory state of the answers that are being streamed.

A draft is the part of an answer that was saved so far; every replica knows it. A lease is the app's
claim that it is still writing; only the shard's leader knows it. A new leader gives each draft a
fresh lease, as etcd does after an election.

Time is counted in ticks of one second, not read from a clock. So a node that was paused does not
expire the leases whose renewals are waiting in its sockets.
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
"""After this many seconds without a save, a streaming answer counts as abandoned. This applies to
apps that do not renew a lease to show that they are alive, such as clients of release 0.2."""


@dataclass(slots=True)
class Lease:
    """An app's claim that it is still writing an answer. It expires unless it is renewed."""

    status: LeaseStatus = "held"
    """`held` while the app may write its answer, `stopped` once it is told to stop, and `lost`
    after a release or expiry. A lost lease is kept for `LEASE_S`, so that a late renewal cannot
    revive it."""
    idle_ticks: int = 0
    seq: int = 0
    """The seq of the question that is being answered, or of the answer's newest message once one is
    saved."""
    waiting: set[str] = field(default_factory=set)
    """The lease ids of other workers that asked to answer the same question, and were refused."""
    stopped_waiting: set[str] = field(default_factory=set)
    """The lease ids of the workers that were waiting to take over when the user stopped this
    answer. These workers must not start the answer again."""
    is_revoked: bool = False
    """Whether the answer is no longer wanted, for example because its question was edited or
    purged."""

    def stop(self) -> None:
        """Mark the lease as stopped, which tells the app to end its answer."""
        self.status, self.stopped_waiting = "stopped", set(self.waiting)

    def revoke(self) -> None:
        """Tell the app to end its answer, and refuse any further messages under this lease."""
        if self.status != "lost":
            self.stop()
            self.is_revoked = True


@dataclass(slots=True)
class Draft:
    """A streaming answer that has been saved, but is not finished."""

    lease_id: str
    """The id of the lease under which the answer is written; empty if there is none."""
    size_bytes: int = 0
    piece: Piece | None = None
    may_store_piece: bool = False
    """Whether the app allows the node to save `piece`, the text streamed since the last save, if
    the app fails to finish the answer."""
    watched_ticks: int = 0
    """The seconds left until the leader assumes that nobody on another node is watching this
    answer. Each poll from another node restarts the countdown."""


class LiveContext:
    """The answers in progress of one context."""

    def __init__(self, replica: Replica, context_id: str) -> None:
        self.replica, self.id = replica, context_id
        self.drafts: dict[int, Draft] = {}
        """The unfinished answers, keyed by seq."""
        self.leases: dict[str, Lease] = {}
        """The leases of the apps that are writing answers, keyed by lease id."""
        self._waiters: dict[asyncio.Event, Callable[[], bool]] = {}

    @property
    def subscriptions(self) -> list[Any]:
        """The streams that follow the context on this node."""
        return self.replica.followed.get(self.id, [])

    def seqs_of(self, lease_id: str) -> list[int]:
        """Return the seqs of the unfinished answers that are written under this lease."""
        return [seq for seq, draft in self.drafts.items() if draft.lease_id == lease_id]

    def view(self, lease_id: str) -> LeaseView:
        """Return a lease's status for its holder, including whether anyone is watching the
        answer."""
        # A node forgets its leases when it stops leading. The holder then asks the next leader.
        status = self.leases.get(lease_id, Lease()).status
        seq = max(self.seqs_of(lease_id), default=0)
        is_followed = bool(seq and (self.subscriptions or self.drafts[seq].watched_ticks))
        return LeaseView(status, is_followed, seq)

    def lease_drafts(self) -> None:
        """Give each unfinished answer a lease if it has none, as after a change of leader. The
        answer then expires unless its app renews that lease."""
        for seq, draft in self.drafts.items():
            if draft.lease_id not in self.leases:
                self.leases[draft.lease_id] = Lease(seq=seq)

    def show(self, piece: Piece) -> None:
        """Publish an answer's unsaved text to its subscribers, on this node and on others."""
        self.drafts[piece.seq].piece = piece
        for subscription in self.subscriptions:
            subscription.notify_piece(piece.seq)
        self.notify()

    async def wait_until(self, condition: Callable[[], bool], timeout_s: float) -> None:
        """Return when `condition` holds after a `notify`, or after the timeout."""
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
        """Wake the tasks in `wait_until` whose condition now holds. Call this after every
        change."""
        for done, condition in self._waiters.items():
            if condition():
                done.set()

    def tick(self, *, has_leases: bool) -> list[str]:
        """Age the context's leases by one second, and return the ids of those that have expired.

        Pass `has_leases=False` while apps may be unable to renew, such as right after an election.
        The longer timeout `UNLEASED_TICKS` then applies.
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
            if lease.status == "lost" and not self.seqs_of(lease_id):
                del self.leases[lease_id]
            else:
                expired.append(lease_id)
        self.notify()
        return expired


class _Marks(msgspec.Struct):
    """Only the metadata of a stored message, which avoids the cost of decoding its parts."""

    metadata: dict[str, Any]


_decode_marks = msgspec.json.Decoder(_Marks).decode
_LEASED, _UNFINISHED = b'"lease":', b'"unfinished":true'
_ENDINGS = get_args(Ending)


class LiveAnswers:
    """Tracks the unfinished answers and their leases for all contexts on this node."""

    def __init__(self) -> None:
        self.contexts: dict[str, LiveContext] = {}
        self.endings = Counter[str](dict.fromkeys(_ENDINGS, 0))
        """How many answers have ended in each way, such as `stopped`, in the shards that this node
        led."""
        self.needs_relay = asyncio.Event()
        """Set when this node may have to start fetching an answer's unsaved text from the shard's
        leader."""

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
        """Raise `VersionConflict` if an app appends to a stopped answer after the user has moved
        on, for example by editing the question. The append would switch the chat back to the old
        branch."""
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
        """Return the unsaved text of a streaming message, if there is any."""
        live = self.contexts.get(context_id)
        return live.drafts[seq].piece if live is not None and seq in live.drafts else None

    def discover(self, replica: Replica, context: Context, read: Iterable[BodyRow] = ()) -> None:
        """Start tracking unfinished answers that this process did not see being saved, as after a
        restart. Otherwise they would never time out, and their readers would wait for ever.

        A context lists its own streaming messages, but not those that a fork or an import has
        copied into it. To find these too, pass any messages that were just read as `read`.
        """
        if context.meta.status != ACTIVE:
            return
        opened = [context.recent_row(each.seq)[:2] for each in context.meta.opened]
        copied = [row for row in read if _UNFINISHED in row[1] and _LEASED in row[1]]
        for seq, body in opened + copied:
            if seq not in self.of(replica, context.id).drafts:
                self._note_message(replica, context.id, seq, body)

    def note_follower(self, replica: Replica, context: Context) -> None:
        """Record that an event stream on this node has subscribed to a context."""
        self.discover(replica, context)
        if (live := self.contexts.get(context.id)) is not None:
            self._note_change(live)

    def note(self, replica: Replica, event: Event) -> None:
        """Update the tracked answers after a change to a context, such as a saved or an erased
        message. Call this before subscribers get the `event`."""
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
