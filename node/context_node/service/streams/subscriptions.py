"""Subscriptions to a context: past messages from a cursor on, and then live events. Each event for
the client is called a frame.

A subscription remembers the last seq that it returned, and `next` reads on from there, so a slow
client builds up no queue. To save memory while no frames are buffered, call `release` and `wait`
before `next`. Frames contain placeholders for files, never their contents.

Messages arrive in order of seq. A streaming message is resent whenever it is saved, and `delta`
frames carry its new text in between; a slow client gets only the latest state. A client that falls
more than `lag_max` messages behind gets one `gap` frame instead of them. A `compaction` frame
follows the messages that caused it.

If the chat switches to another branch, as after an edit, a `branch` frame names the last message
that the client can keep, and the rest of the new branch follows.
"""

import asyncio
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Any, NamedTuple

import msgspec

from context_node.admission.streams import StreamMemory
from context_node.cluster.replication.local_history import hot_history, hot_rows
from context_node.cluster.replication.replica import Replica
from context_node.service.history import HistoryReader, with_patches
from context_node.state.api.answers import Piece, with_piece
from context_node.state.api.errors import CursorAhead, Unavailable
from context_node.state.api.views import Frame
from context_node.state.messages.histories import write_history
from context_node.state.shard.branches import count_in
from context_node.state.shard.context import BodyRow, Context, ContextMeta
from context_node.state.shard.erasures import erased_seqs
from context_node.state.shard.open_messages import FOLLOWER_BYTES_MAX, FOLLOWERS_MAX
from context_node.state.shard.shard_state import Event
from context_node.state.window.stored_items import info_decoder
from context_windows import formats
from context_windows.messages.file_stubs import SIGN, may_have_files
from context_windows.messages.parts import encode_json

MESSAGES_PER_PULL = 100
REPEATED_BYTES_MAX = 32 << 10
"""Subscribers normally get a streaming message in full each time it is saved. Above this size, they
get only what has changed."""

BYTES_PER_PULL = 256 << 10
"""The most bytes that a subscription reads and buffers at a time, plus at most one message."""

NOTICES_MAX = 64
"""The most notifications of a compaction or a deletion that are queued for one subscriber."""

PATCHED_MAX = 256
"""The most updates of message metadata that are queued for one subscriber. Beyond this, the oldest
is dropped."""


class Subscription:
    """One subscription to one context. Single consumer: call `next` repeatedly, and `close` at the
    end."""

    def __init__(
        self,
        replica: Replica,
        context: Context,
        cursor: int,
        *,
        histories: HistoryReader,
        lag_max: int,
        window_state: Callable[[Replica, Context], bytes],
        format: str,
        piece_of: Callable[[int], Piece | None],
    ) -> None:
        """Subscribe after the seq `cursor`, or after the newest message if it is -1. Raises
        `CursorAhead`.

        `window_state` returns the window's state as JSON, `format` is the format of deltas, and
        `piece_of` returns a streaming message's unsaved text.
        """
        meta, erased = context.meta, erased_seqs(context.meta.history.erasures)
        self._replica = replica
        self._context_id, self._ordinal = context.id, context.ordinal
        self._position = _first_position(replica, context, cursor)
        self._lag_max = lag_max
        self._histories = histories
        self._cold: tuple[int, int] | None = None
        """The seq range of the next messages to send, if they must first be fetched from the
        archive."""
        self._reading_upto = 0
        """The last seq of the archive read in progress; 0 if there is none."""
        self._revised: dict[int, None] = {}
        """The seqs of the messages to resend, because they have changed since they were read."""
        self._window_state = window_state
        self._frames = _MessageFrames(format, piece_of)
        self._has_only_piece = False
        """Whether all that is waiting to be sent is more text for the answer that the subscriber is
        already receiving. This allows the fast path in `next_live`."""
        self._is_live = False
        self._ready: deque[Frame] = deque()
        self._notices: deque[tuple[int, Frame]] = deque()
        self._patched: dict[int, bytes] = {}
        """The changed metadata that still has to be sent, keyed by seq."""
        self._erased = deque(sorted(seq for seq in erased if seq <= cursor))
        """The seqs of erased messages that the subscriber has yet to be told about. At first these
        are all erased messages up to its cursor, because it may have missed their erasure while
        disconnected."""
        self._wake = asyncio.Event()
        """Set whenever there may be a frame to send."""
        self._wake.set()
        self._has_open = bool(meta.opened)
        self._tree, self._head = meta.tree, meta.head_seq
        self._is_switched = self._position > 0 and self._position not in meta.branch
        """Whether the consumer still has to be told that the active branch has changed."""
        self._is_purged = False
        self._is_over = False
        self._error: Exception | None = None
        replica.followed.setdefault(context.id, []).append(self)

    def notify(self, event: Event, meta: ContextMeta | None) -> None:
        """Tell the subscription that its context has changed, and wake its reader. `meta` is the
        context's new state, or None if it was purged. New messages are not queued here; `next`
        reads them from the history."""
        self._has_only_piece = False
        if self._is_purged:
            return  # the event belongs to a new context with the same id
        if meta is not None:
            self._is_switched |= meta.tree.switched_version != self._tree.switched_version
            self._tree, self._head, self._has_open = meta.tree, meta.head_seq, bool(meta.opened)
        if event.grown and not (event.is_delta or self._frames.is_large):
            self._frames.forget()  # The message may be quite another one.
        if event.grown and event.first_seq <= max(self._position, self._reading_upto):
            self._revised[event.first_seq] = None
        if event.kind == "metadata":
            self._patched[event.first_seq] = event.metadata
            if len(self._patched) > PATCHED_MAX:
                del self._patched[next(iter(self._patched))]
        if event.kind == "message_erased":
            # Buffered frames may contain the erased text (H8).
            self._unread()
            self._patched.pop(event.first_seq, None)
            self._erased.append(event.first_seq)
        if event.kind in ("tombstoned", "purged"):
            self._is_purged = event.kind == "purged"
            self._notices.append(
                (self._head, Frame(event.kind, None, encode_json({"id": self._context_id})))
            )
        elif event.compacted:
            self._notices.append((self._head, Frame("compaction", None, self._state())))
        if len(self._notices) > NOTICES_MAX:
            # Drop the oldest compaction: each contains the whole state of the window, so the next
            # one replaces it. Without compactions, drop the oldest frame.
            events = [frame.event for _, frame in self._notices]
            del self._notices[events.index("compaction") if "compaction" in events else 0]
        self._wake.set()

    def notify_piece(self, seq: int) -> None:
        """Wake the consumer because the streaming message `seq` has new unsaved text."""
        if seq <= max(self._position, self._reading_upto):
            is_idle = self._has_only_piece or not self._wake.is_set()
            self._has_only_piece = is_idle and seq == self._frames.seq
            self._revised[seq] = None
            self._wake.set()

    def next_live(self) -> Frame | None:
        """Return an event with a streaming answer's new text, if nothing else is waiting to be
        sent. Otherwise return None, and the caller must use the slower `next`."""
        is_sound = self._error is None and self._replica.failure is None
        frame = self._frames.live_delta() if self._has_only_piece and is_sound else None
        self._has_only_piece = False
        if frame is not None:
            self._revised.clear()
            self._wake.clear()
        return frame

    def _unread(self) -> None:
        """Discard the buffered messages, so that they are read again."""
        while self._ready and self._ready[-1].event in ("message", "delta"):
            self._go_back_before(self._ready.pop().seq or 0)
        self._frames.forget()

    @property
    def has_frames(self) -> bool:
        """Whether any frames are buffered, so that `next` need not read."""
        return bool(self._ready)

    @property
    def held_bytes(self) -> int:
        """The memory that the subscription holds: its buffered events, and the last message sent,
        which is kept to work out what changes in it."""
        return sum([len(frame.data) for frame in self._ready]) + self._frames.size_bytes

    def release(self, memory: StreamMemory) -> None:
        """Free an idle subscription's memory. Its copy of a streaming message is kept if `memory`
        has room, so that the next update can send just the new text instead of the whole
        message."""
        is_needed = self._has_open or self._position < self._head
        if not is_needed or not memory.keep(2 * self._frames.size_bytes):  # It may be decoded.
            self._frames.forget()
            memory.hold(0)

    async def wait(self, timeout_s: float) -> bool:
        """Wait up to `timeout_s` for something to send, without loading it into memory. Returns
        whether it is worth calling `next`."""
        if not self._wake.is_set() and timeout_s > 0:
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    await self._wake.wait()
        return self._wake.is_set() or self._replica.failure is not None

    async def next(self, timeout_s: float) -> Frame | None:
        """Return the next event for the subscriber, or None if none arrives within `timeout_s`. No
        events follow the one that announces a purge. Raises `Unavailable` if the replica has
        stopped."""
        while True:
            if self._error is not None:
                raise self._error
            if self._ready:
                return self._ready.popleft()
            if self._replica.failure is not None:
                raise Unavailable(self._replica.failure)
            if self._fill():
                continue
            if self._cold is not None:
                (first, upto), self._cold = self._cold, None
                self._reading_upto = upto
                rows = await self._read_cold(first, upto)
                self._take(rows, rows[-1][0] if rows else upto)
                self._reading_upto = 0
                continue
            if self._is_over:
                await asyncio.sleep(0)
                return None
            self._wake.clear()
            if not await self.wait(timeout_s):
                return None

    def next_now(self) -> Frame | None:
        """Return the next event for the subscriber if it is available without waiting, and
        otherwise None."""
        is_sound = self._error is None and self._replica.failure is None
        if not self._ready and is_sound and not self._fill() and self._cold is None:
            self._wake.clear()
        return self._ready.popleft() if self._ready else None

    def _go_back_before(self, seq: int) -> None:
        """Rewind so that message `seq` and all later ones are sent again, if it was already
        sent."""
        if self._position >= seq:
            self._position = self._tree.parent(seq)

    def _fill(self) -> bool:
        """Buffer the next events for the subscriber in `_ready`. Returns whether it made
        progress."""
        if self._erased and not self._is_over:
            self._ready.append(Frame("erased", None, b'{"seq":%d}' % self._erased.popleft()))
            return True
        if self._is_switched:
            self._switch()
            return True
        if self._revised and not self._is_over and self._send_again():
            return True
        if self._notices and min(self._notices[0][0], self._head) <= self._position:
            frame = self._notices.popleft()[1]
            self._is_over = self._is_over or frame.event == "purged"
            self._ready.append(frame)
            return True
        if self._is_over:
            return False
        if self._position < self._head:
            unsent = self._tree.branch(self._head).between(self._position + 1, self._head)
            if self._is_live and count_in(unsent) > self._lag_max:
                self._skip(unsent[0][0])
                return True
            return self._pull(*unsent[0])
        if self._patched:
            seq = next(iter(self._patched))
            data = b'{"seq":%d,"metadata":%b}' % (seq, self._patched.pop(seq))
            self._ready.append(Frame("metadata", None, data))
            self._frames.forget()  # The next delta would change the metadata a second time.
            return True
        if not self._is_live:
            self._is_live = True
            self._ready.append(Frame("context", None, self._state()))
            return True
        return False

    def _send_again(self) -> bool:
        """Arrange to resend the messages that have changed since the consumer got them. Returns
        whether any frames are now buffered."""
        revised, self._revised = self._revised, {}
        has, context = self._tree.branch(self._position), self._context()
        for seq in sorted(seq for seq in revised if seq in has):
            if seq == self._position or context is None or seq <= context.cold_seq:
                self._go_back_before(seq)
                break
            rows = hot_history(self._replica, context, seq, seq)
            for _, body in with_patches(self._replica, context, rows):
                self._ready.append(self._frames.frame(seq, body))
        return bool(self._ready)

    def _switch(self) -> None:
        tree, head = self._tree, self._head
        self._position = keep = tree.branch(self._position).shared_seq(tree.branch(head))
        self._is_switched = False
        self._frames.forget()
        data = {"head_seq": head, "keep_seq": keep, "version": tree.switched_version}
        self._ready.append(Frame("branch", keep, encode_json(data)))

    def _skip(self, first: int) -> None:
        gap = {"from_seq": first, "to_seq": self._head}
        self._ready.append(Frame("gap", None, encode_json(gap)))
        self._position = self._head

    def _pull(self, first: int, last: int) -> bool:
        upto = min(last, first + MESSAGES_PER_PULL - 1)
        # Stop where the next notice belongs, so that it directly follows the messages that caused
        # it.
        if self._notices:
            upto = min(upto, max(self._notices[0][0], first))
        if (context := self._context()) is None:
            self._take((), upto)
        elif first > context.cold_seq:
            rows = hot_history(self._replica, context, first, upto)
            self._take(with_patches(self._replica, context, rows), upto)
        else:
            self._cold = (first, upto)
            return False
        return True

    async def _read_cold(self, first: int, last: int) -> list[BodyRow]:
        """Read about `BYTES_PER_PULL` of the messages [first, last], which begin in the archive."""
        if (context := self._context()) is None:
            return []
        replica, ranges = self._replica, [(first, last)]
        rows = await self._histories.read(replica, context, ranges, bytes_max=BYTES_PER_PULL)
        return list(with_patches(replica, context, rows))

    def _context(self) -> Context | None:
        """Look up the subscribed context, or return None after a purge. No reference is kept, so
        that the context can be unloaded."""
        context = self._replica.context(self._context_id)
        return context if context is not None and context.ordinal == self._ordinal else None

    def _state(self) -> bytes:
        context = self._replica.context(self._context_id)
        return b"{}" if context is None else self._window_state(self._replica, context)

    def _take(self, rows: Iterable[BodyRow], upto: int) -> None:
        """Buffer the messages in `rows` for the subscriber, and move its position to the seq
        `upto`. Stops at an earlier message once `BYTES_PER_PULL` is reached."""
        size = 0
        for seq, body in rows:
            self._ready.append(self._frames.frame(seq, body))
            size += len(body)
            if size >= BYTES_PER_PULL:
                self._position = seq
                return
        # Rows are missing if the context was purged; that frame follows.
        self._position = upto

    def close(self) -> None:
        """End the subscription. Idempotent."""
        followers = self._replica.followed.get(self._context_id)
        if followers is not None and self in followers:
            followers.remove(self)
            if not followers:
                del self._replica.followed[self._context_id]

    def fail(self, error: Exception) -> None:
        """End the subscription; `next` raises this error."""
        self._error = error
        self.close()
        self._wake.set()

    def stop(self) -> None:
        """Wake the consumer because the replica stopped."""
        self._wake.set()


def notify_subscriptions(replica: Replica, event: Event) -> None:
    """Pass an event to the subscriptions to its context on this replica."""
    subscriptions = replica.followed.get(event.context_id)
    if not subscriptions:
        return
    context = replica.machine.contexts.get(event.context_id)
    meta = None if context is None else context.meta
    for subscription in tuple(subscriptions):
        try:
            subscription.notify(event, meta)
        except Exception as error:
            # The error ends only this subscription, not the shard.
            subscription.fail(error)


class _MessageFrames:
    """Encodes messages as events for one subscriber. It remembers the last message sent, so that a
    growing message can be sent as a `delta` event with only the changes.

    Invariant: a delta applies to the last whole message plus the deltas since. A change that
    involves a file is sent as a whole message, because only those get the file's contents inserted.
    """

    def __init__(self, format: str, piece_of: Callable[[int], Piece | None]) -> None:
        self._format, self._piece_of = format, piece_of
        self.seq = 0
        """The seq of the last message sent; 0 if the next frame must be a whole message."""
        self._body = b""
        """The stored JSON of the last message sent."""
        self._decoded: _Decoded | None = None
        """The last message as the consumer has it, including unsaved text. It is decoded only when
        needed."""

    @property
    def size_bytes(self) -> int:
        return len(self._body)

    @property
    def is_large(self) -> bool:
        """Whether the last message sent is large or has files. Subscribers then get only its
        changes, instead of the whole message each time it is saved."""
        return len(self._body) > REPEATED_BYTES_MAX or may_have_files(self._body)

    def forget(self) -> None:
        """Forget the last message sent, so that its next update is sent in full instead of as a
        diff."""
        self.seq, self._body, self._decoded = 0, b"", None

    def frame(self, seq: int, body: bytes) -> Frame:
        """Build the event for a stored message, including any text streamed since it was saved. The
        event is a diff if the subscriber has just received the same message, and otherwise the
        whole message."""
        old = self._last() if seq == self.seq else None
        if old is None or body != self._body:
            self.seq, self._body, self._decoded = seq, body, None
        self._add_piece()
        if old is not None and (delta := self._delta(old)) is not None:
            return delta
        message = self._decoded and self._decoded.message
        return Frame("message", seq, encode_json(message) if message else body)

    def live_delta(self) -> Frame | None:
        """Return an event with just the text that a streaming answer has gained since it was last
        sent, or None if the whole message must be sent again."""
        if not self.seq:
            return None
        old = self._last()
        self._add_piece()
        if (delta := self._delta(old)) is None:
            self.forget()
        return delta

    def _last(self) -> "_Decoded":
        if self._decoded is None:
            message = msgspec.json.decode(self._body)
            self._decoded = _Decoded(message, shown(message, self._format))
        return self._decoded

    def _add_piece(self) -> None:
        piece = self._piece_of(self.seq)
        if piece is not None and (message := with_piece(self._last().message, piece)):
            message["live"] = True
            self._decoded = _Decoded(message, shown(message, self._format))

    def _delta(self, old: "_Decoded") -> Frame | None:
        new = self._last().shown
        if "live" in old.shown and self.is_large:
            new = {"live": False, **new}  # A delta cannot remove a field.
        if not old.shown.keys() <= new.keys():
            return None
        changes = _changes(old.shown, new, ())
        data = encode_json(
            {"seq": self.seq, "revision": new.get("revision", 0), "changes": changes}
        )
        has_stub = SIGN.encode() in data and may_have_files(self._body)
        return None if has_stub else Frame("delta", self.seq, data)


class _Decoded(NamedTuple):
    """A decoded message, both in its stored form and converted to the stream's format."""

    message: dict[str, Any]
    shown: dict[str, Any]


def shown(stored: dict[str, Any], format: str) -> dict[str, Any]:
    """Convert a stored message to a stream's format. For an SDK's format, the result is `{"seq",
    "messages"}`, plus `revision`, `live`, `erased` and `hidden` where they are set."""
    if format == formats.PARTS:
        return stored
    position: dict[str, Any] = {
        name: stored[name]
        for name in ("seq", "revision", "live", "erased", "hidden")
        if name in stored
    }
    return {**position, "messages": write_history([stored], format)}


def _first_position(replica: Replica, context: Context, cursor: int) -> int:
    """Return the seq after which a new subscription starts sending messages. That is normally the
    client's `cursor`. It is earlier if the client may have disconnected in the middle of a streamed
    message, which must then be sent again."""
    meta = context.meta
    if cursor > meta.last_seq:
        raise CursorAhead(
            f"The cursor {cursor} is beyond the newest message, {meta.last_seq}.",
            cursor=cursor,
            last_seq=meta.last_seq,
        )
    if cursor <= 0:
        return meta.head_seq if cursor < 0 else 0
    # The client may have an earlier revision of each message that was saved after its last one.
    history, position, since, size = meta.history, cursor, 0, 0
    has_overlap = history.overlapped_seq >= max(1, cursor - FOLLOWERS_MAX)
    if cursor not in meta.branch or (not has_overlap and cursor > history.grown_seq):
        return cursor
    seq = cursor
    while seq >= max(1, cursor - FOLLOWERS_MAX * has_overlap) and size <= FOLLOWER_BYTES_MAX:
        if seq <= context.cold_seq:  # Only the archive knows.
            return meta.tree.parent(seq) if seq == cursor else position
        (row,) = hot_rows(replica, context, seq, seq)
        info, seq = info_decoder.decode(row.info), meta.tree.parent(seq)
        since, size = since or info.first_version, size + len(row.body) * (row.seq < cursor)
        if info.opened_version and info.version > since:
            position = seq
    return position


def _changes(old: Any, new: Any, path: tuple[str | int, ...]) -> list[dict[str, Any]]:
    """Diff two JSON values. Each change has a `path`, and either `text` to append or a new
    `value`."""
    if type(old) is type(new):
        if old == new:
            return []
        if type(new) is str and new.startswith(old):
            return [{"path": path, "text": new[len(old) :]}]
        if type(new) is dict and old.keys() <= new.keys():
            pairs = [(name, old.get(name, ...), each) for name, each in new.items()]
            return [change for name, a, b in pairs for change in _changes(a, b, (*path, name))]
        if type(new) is list and len(old) == len(new):
            both = enumerate(zip(old, new, strict=True))
            return [change for at, (a, b) in both for change in _changes(a, b, (*path, at))]
    return [{"path": path, "value": new}]
