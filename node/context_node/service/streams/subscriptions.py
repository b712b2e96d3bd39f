"""Sends a chat's events (called *frames* in the code) to a subscribed client.

The client first gets the messages that it has missed, and then live events. The main kinds are:

- `message`: a whole message, in order of seq. A streaming answer is sent again when
  it is saved.
- `delta`: more text for a streaming answer.
- `gap`: messages were skipped, because the client fell too far behind.
- `compaction`: the window was shortened. It follows the messages that caused it.
- `branch`: the chat switched to another version of its history, as after an edit.

Messages are read from storage when the client is ready for them, so a slow client builds up no
queue. The events built here contain placeholders for files, never their contents.
"""

import asyncio
import math
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from itertools import chain
from typing import Any, NamedTuple

import msgspec

from context_node.admission.streams import StreamMemory
from context_node.cluster.replication.local_history import hot_history, hot_rows, patched_rows
from context_node.cluster.replication.replica import Replica
from context_node.service.history import HistoryReader, with_patches
from context_node.state.api.answers import Piece, with_piece
from context_node.state.api.errors import ArchiveUnavailable, CursorAhead, Unavailable
from context_node.state.api.views import Frame, TextDelta, TurnView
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
"""A subscription reads messages for its client in batches, and ends a batch once it reaches this
many bytes."""

NOTICES_MAX = 64
"""The maximum number of "window compacted" and "context deleted" events that are queued for a slow
subscriber. Beyond this, older ones are dropped."""

PATCHED_MAX = 256
"""The most updates of message metadata that are queued for one subscriber. Beyond this, the oldest
is dropped."""

Take = Callable[[Frame], bool]
"""Handles an event without waiting. Returns False if the subscriber's task has work left."""


class Subscription:
    """One client's subscription to a context's events, such as new messages. Call `next` repeatedly
    from a single task, and `close` at the end."""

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
        repeats_patches: bool,
    ) -> None:
        """Subscribe to the messages after the seq `cursor`, or only to new messages if it is -1.
        Raises `CursorAhead` if the cursor is beyond the newest message.

        Args:
            lag_max: The largest backlog of unsent messages. Beyond it, messages are skipped.
            window_state: Returns a JSON description of the chat's current window.
            format: The format of a streaming answer's `delta` events, such as `openai`.
            piece_of: Returns the text that a streaming message has gained since its last
                save.
            repeats_patches: Whether to send the metadata of the patched messages up to
                `cursor`.
        """
        meta, erased = context.meta, erased_seqs(context.meta.history.erasures)
        self._replica = replica
        self._context_id, self._ordinal = context.id, context.ordinal
        self._position = _first_position(replica, context, cursor)
        self._lag_max = lag_max
        self._histories = histories
        self._cold: tuple[int, int] | None = None
        """If the next messages for the subscriber are stored only in the Postgres archive, this is
        the `(first, last)` range of seqs to fetch from there. Otherwise None."""
        self._reading_upto = 0
        """While old messages are being fetched from the archive for the subscriber, this is the
        highest seq requested. Otherwise 0."""
        self._revised: dict[int, None] = {}
        """The seqs of messages to resend to the subscriber because their content has changed, such
        as a streaming answer that has grown. The dict is used as a set."""
        self._window_state = window_state
        self._frames = _MessageFrames(format, piece_of)
        self._has_only_piece = False
        """Whether the only unsent update is more text for the answer that the subscriber is
        following. If so, reading the chat's history can be skipped."""
        self._take_text: Take | None = None
        """Set while the subscriber waits, and takes an answer's new text without waking."""
        self._is_live = False
        self._ready: deque[Frame] = deque()
        self._notices: deque[tuple[int, Frame]] = deque()
        self._patched: dict[int, bytes] = {}
        """The edits to messages' metadata that the subscriber has not been told about yet. Maps a
        message's seq to its new metadata, as JSON."""
        known_seq = min(cursor, self._position) if repeats_patches else 0
        self._repeated = deque(_patched_seqs(replica, context, known_seq))
        """The seqs of the messages whose metadata the client may have missed while disconnected. A
        cursor does not tell which patches came after it, so these are all that have any."""
        self._erased = deque(sorted(seq for seq in erased if seq <= cursor))
        """The seqs of erased messages that the subscriber has yet to be told about. A new
        subscription repeats past erasures, in case the client missed them while disconnected."""
        self._wake = asyncio.Event()
        """Wakes the task that waits for this subscription's next event. Set whenever there may be
        something to send."""
        self._wake.set()
        self._has_open = bool(meta.opened)
        self._tree, self._head = meta.tree, meta.chosen_seq
        self._is_switched = self._position > 0 and self._position not in meta.chosen_branch
        """Whether the subscriber still has to be told that the chat has switched to another version
        of its history, for example because the user edited an earlier question."""
        self._turn = meta.turn and meta.turn.view
        if cursor < 0 and meta.turn is not None and piece_of(meta.turn.draft_seq):
            self._revised[meta.turn.draft_seq] = None  # No read has the unsaved text.
        self._metadata = meta.metadata, meta.members
        self._is_purged = False
        self._is_over = False
        self._error: Exception | None = None
        replica.followed.setdefault(context.id, []).append(self)

    def notify(self, event: Event, meta: ContextMeta | None) -> None:
        """Tell the subscription that its context has changed, and wake the task that is waiting for
        events.

        `meta` is the context's new state, or None if the context was permanently deleted.
        """
        self._has_only_piece = False
        if self._is_purged:
            return  # the event belongs to a new context with the same id
        if meta is not None:
            has_moved = meta.tree.switched_version != self._tree.switched_version
            is_detour = meta.is_on_detour or self._tree.chosen is not None
            self._is_switched |= has_moved and not (is_detour and meta.chosen_seq == self._head)
            self._tree, self._head, self._has_open = meta.tree, meta.chosen_seq, bool(meta.opened)
        if event.grown and not self._frames.is_large:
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
            for seq in event.erased_seqs:
                self._patched.pop(seq, None)
            self._erased += event.erased_seqs
        if event.kind in ("tombstoned", "purged"):
            self._is_purged = event.kind == "purged"
            self._notices.append(
                (self._head, Frame(event.kind, None, encode_json({"id": self._context_id})))
            )
        elif event.compacted and self._tree.chosen is None:  # A detour's end reports its window.
            self._notices.append((self._head, Frame("compaction", None, self._state())))
        if meta is not None and (meta.metadata, meta.members) != self._metadata:
            self._metadata = meta.metadata, meta.members
            self._announce(Frame("context_metadata", None, b"{}"))
        if meta is not None and meta.turn is not None:
            self._note_turn(meta.turn.view)
        if len(self._notices) > NOTICES_MAX:
            # Drop the oldest compaction: each contains the whole state of the window, so the next
            # one replaces it. Without compactions, drop the oldest frame.
            events = [frame.event for _, frame in self._notices]
            del self._notices[events.index("compaction") if "compaction" in events else 0]
        self._wake.set()

    def _note_turn(self, turn: TurnView) -> None:
        """Announce a turn that has changed in more than its newest message."""
        old, self._turn = self._turn, turn
        if old is None or msgspec.structs.replace(old, seq=turn.seq) != turn:
            self._announce(Frame("turn", None, encode_json(turn)))

    def _announce(self, frame: Frame) -> None:
        """Queue an event in place of any of its kind. A reader needs only the newest state."""
        self._notices = deque(each for each in self._notices if each[1].event != frame.event)
        self._notices.append((self._head, frame))

    def notify_piece(self, seq: int) -> None:
        """Tell the subscription that the streaming message `seq` has new text to send to the
        client."""
        if seq <= max(self._position, self._reading_upto) and not self._hand_over(seq):
            is_idle = self._has_only_piece or not self._wake.is_set()
            self._has_only_piece = is_idle and seq == self._frames.seq
            self._revised[seq] = None
            self._wake.set()

    def _hand_over(self, seq: int) -> bool:
        """Give the new text of message `seq` straight to a subscriber that has nothing else to get.
        Returns False if it takes a read."""
        take = self._take_text
        if take is None or self._wake.is_set() or seq != self._frames.seq:
            return False
        try:
            if (frame := self._frames.live_delta()) is None:
                return False
            if not take(frame):
                self._take_text = None
                self._wake.set()
        except Exception as error:  # It ends this subscription, and not the writer's request.
            self._error = error
            self._wake.set()
        return True

    def next_live(self) -> Frame | None:
        """Return the subscriber's next event without waiting, or None if the caller must use the
        slower `next`.

        This shortcut works when the only pending change is new text in a streaming answer.
        """
        is_sound = self._error is None and self._replica.failure is None
        frame = self._frames.live_delta() if self._has_only_piece and is_sound else None
        self._has_only_piece = False
        if frame is not None:
            self._revised.clear()
            self._wake.clear()
        return frame

    def _unread(self) -> None:
        """Discard the messages that are waiting to be sent to the subscriber, because they may
        contain text that was just erased. They will be read from storage again."""
        while self._ready and self._ready[-1].event in ("message", "delta"):
            self._go_back_before(self._ready.pop().seq or 0)
        self._frames.forget()

    @property
    def has_frames(self) -> bool:
        """Whether any events are already buffered for the subscriber."""
        return bool(self._ready)

    @property
    def may_have_frames(self) -> bool:
        """Whether `next` may find an event without waiting for a change."""
        return bool(self._ready) or self._wake.is_set()

    @property
    def held_bytes(self) -> int:
        """The bytes of memory that this subscription uses for unsent events and for its copy of the
        last message sent."""
        return sum([len(frame.data) for frame in self._ready]) + self._frames.size_bytes

    def release(self, memory: StreamMemory) -> None:
        """Drop this subscription's cached copy of the last message sent, to save memory.

        The copy lets it send only the new text of a growing answer. It is therefore kept while more
        text may come, as long as it fits the limit in `memory`. Without it, streamed text still
        goes out as deltas, but the next save sends the whole message.
        """
        is_needed = self._has_open or self._position < self._head
        if not is_needed:
            self._frames.forget()
            memory.hold(0)
        elif not memory.keep(2 * self._frames.size_bytes):  # It may be decoded.
            self._frames.drop_copy()

    async def wait(self, timeout_s: float, take: Take | None = None) -> bool:
        """Wait until there may be an event for the subscriber, and return True. Returns False if
        nothing happens within `timeout_s`, which may be infinite. Unlike `next`, this does not load
        the event into memory.

        Until then, `take` gets the deltas with an answer's new text. If it returns False, so does
        this. If it raises, so does `next`.
        """
        if self._wake.is_set() or self._replica.failure is not None:
            return True
        self._take_text = take
        try:
            if timeout_s == math.inf:
                await self._wake.wait()
            elif timeout_s > 0:
                with suppress(TimeoutError):
                    async with asyncio.timeout(timeout_s):
                        await self._wake.wait()
            return self._wake.is_set() and self._take_text is take
        finally:
            self._take_text = None

    async def next(self, timeout_s: float) -> Frame | None:
        """Return the subscriber's next event. Returns None after `timeout_s`, or if the stream has
        ended because the context was erased.

        Raises `Unavailable` if the replica has stopped.
        """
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
            if self._repeated:
                await self._repeat_patch()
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
        is_idle = not self._ready and is_sound and not self._fill()
        if is_idle and self._cold is None and not self._repeated:
            self._wake.clear()
        return self._ready.popleft() if self._ready else None

    def _go_back_before(self, seq: int) -> None:
        """Rewind the subscription so that the client gets message `seq` and all later ones again.
        Does nothing if it has not reached that message yet."""
        if self._position >= seq:
            self._position = self._tree.parent(seq)

    def _fill(self) -> bool:
        """Work out the next events for the subscriber, and add them to its buffer. Returns False if
        nothing can be sent without waiting."""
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
        if not self._is_live and not self._repeated:
            self._is_live = True
            self._ready.append(Frame("context", None, self._state()))
            return True
        return False

    def _send_again(self) -> bool:
        """Arrange to resend the messages that have changed since the subscriber received them, such
        as a streaming answer. Returns whether any events are now ready to send."""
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
        """Read messages for the subscriber that may be in the archive, from seq `first` up to at
        most `last`. Stops after about `BYTES_PER_PULL` bytes."""
        if (context := self._context()) is None:
            return []
        replica, ranges = self._replica, [(first, last)]
        rows = await self._histories.read(replica, context, ranges, bytes_max=BYTES_PER_PULL)
        return list(with_patches(replica, context, rows))

    async def _repeat_patch(self) -> None:
        """Queue the present metadata of the next message in `_repeated`."""
        seq = self._repeated[0]
        try:
            rows = await self._read_cold(seq, seq)
        except ArchiveUnavailable:
            # New messages must still arrive while the archive is unreachable.
            context = self._context()
            cold_seq = max(seq, context.cold_seq if context else 0)
            self._repeated = deque(each for each in self._repeated if each > cold_seq)
            return
        self._repeated.popleft()
        for _, body in rows:
            message = msgspec.json.decode(body)
            if not message.get("erased"):
                self._patched[seq] = encode_json(message["metadata"])

    def _context(self) -> Context | None:
        """Return the subscribed context, or None if it has been permanently erased. It is looked up
        each time, so that an idle subscription does not keep it in memory."""
        context = self._replica.context(self._context_id)
        return context if context is not None and context.ordinal == self._ordinal else None

    def _state(self) -> bytes:
        context = self._replica.context(self._context_id)
        return b"{}" if context is None else self._window_state(self._replica, context)

    def _take(self, rows: Iterable[BodyRow], upto: int) -> None:
        """Queue the messages in `rows` for a client that is watching the chat, and advance the
        client's read position.

        The position normally moves to seq `upto`. If `BYTES_PER_PULL` is reached first, the
        remaining messages are left for the next read.
        """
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
        """Close the subscription, and make any current or later call to `next` raise `error`."""
        self._error = error
        self.close()
        self._wake.set()

    def stop(self) -> None:
        """Wake the task that is waiting for events, so that it notices that the shard's replica has
        stopped."""
        self._wake.set()


class _Arrival:
    """Stands among a missing context's subscribers, to learn of its first event."""

    def __init__(self) -> None:
        self.has_come = asyncio.Event()

    def notify(self, *_: object) -> None:
        self.has_come.set()

    notify_piece = stop = notify


async def wait_for_first_event(replica: Replica, context_id: str, timeout_s: float) -> None:
    """Return at the first event of a context that does not exist yet, at the end of a restore, or
    after `timeout_s`."""
    followers = replica.followed.setdefault(context_id, [])
    followers.append(arrival := _Arrival())
    try:
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await arrival.has_come.wait()
    finally:
        followers.remove(arrival)
        if not followers:
            del replica.followed[context_id]


def notify_subscriptions(replica: Replica, event: Event) -> None:
    """Report a change in a context (`event`) to all subscribers of that context on this replica."""
    if event.kind == "restored":  # A restore creates contexts without an event for each.
        for follower in chain.from_iterable(replica.followed.values()):
            if isinstance(follower, _Arrival):
                follower.notify()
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
    """Encodes a chat's messages as events for one subscriber.

    It remembers the last message sent. If that message grows, usually only the changes are sent, as
    a `delta` event. A delta always applies to the last whole message plus the deltas since.
    """

    def __init__(self, format: str, piece_of: Callable[[int], Piece | None]) -> None:
        self._format, self._piece_of = format, piece_of
        self.seq = 0
        """The seq of the last message sent to the subscriber, or 0 if unknown. If that message
        grows, only the difference needs to be sent."""
        self._body = b""
        """The stored JSON of the message that was last sent to the subscriber, kept to compute a
        diff when that message changes."""
        self._decoded: _Decoded | None = None
        """A parsed copy of the last message sent to the subscriber, kept up to date as more text
        streams in. None until first needed."""
        self._run: tuple[Piece, bytes] | None = None
        """While the answer only grows at one place: the last piece that was sent, and the JSON of a
        `delta` up to its text. Further pieces then need no conversion, and `_decoded` lags."""

    @property
    def size_bytes(self) -> int:
        return len(self._body)

    @property
    def is_large(self) -> bool:
        """Whether this streaming message is too large to resend in full each time it grows. A
        message that may have attached files always counts as large."""
        return len(self._body) > REPEATED_BYTES_MAX or may_have_files(self._body)

    def forget(self) -> None:
        """Drop the copy of the message that was last sent to the subscriber. The next update of
        that message is then sent in full instead of as a diff."""
        self.seq, self._body, self._decoded, self._run = 0, b"", None, None

    def drop_copy(self) -> None:
        """Like `forget`, but text that simply continues the last piece still becomes a delta."""
        if self._run is None:
            self.forget()
        self._body, self._decoded = b"", None

    def frame(self, seq: int, body: bytes) -> Frame:
        """Build the event that sends message `seq` to a subscriber. `body` is the message's stored
        JSON.

        An answer that is still streaming is sent repeatedly as it grows. After the first time, the
        event may contain only a diff.
        """
        old = self._last() if seq == self.seq and self._body else None
        if old is None or body != self._body:
            self.seq, self._body, self._decoded, self._run = seq, body, None, None
        has_grown = self._add_piece(piece := self._piece_of(seq))
        delta = None if old is None else self._delta(old)
        message = self._decoded and self._decoded.message
        if piece and message and has_grown and self._format == formats.PARTS:
            change = {"path": ("parts", piece.part, "text"), "text": ""}
            self._begin_run(piece, _delta_data(seq, message, [change]), "")
        return delta or Frame("message", seq, encode_json(message) if message else body)

    def live_delta(self) -> Frame | None:
        """Return an event with just the text that a streaming answer has gained since it was last
        sent, or None if the whole message must be sent again."""
        if not self.seq:
            return None
        piece = self._piece_of(self.seq)
        if piece and self._run and (text := _added_text(self._run[0], piece)):
            self._run = piece, self._run[1]
            data = b"%b%b}]}" % (self._run[1], encode_json(text))
            if self._format == formats.PARTS:
                return TextDelta("delta", self.seq, data, piece.part, text)
            return Frame("delta", self.seq, data)
        if not self._body:
            self.forget()
            return None
        old = self._last()
        self._add_piece(piece)
        if (delta := self._delta(old, piece)) is None:
            self.forget()
        return delta

    def _last(self) -> _Decoded:
        if self._decoded is None:
            message = msgspec.json.decode(self._body)
            self._decoded = _Decoded(message, shown(message, self._format))
        if self._run is not None:
            (sent, _), self._run = self._run, None
            self._add_piece(sent)
        return self._decoded

    def _add_piece(self, piece: Piece | None) -> bool:
        """Returns whether the piece has added text."""
        if piece is None or not (message := with_piece(self._last().message, piece)):
            return False
        message["live"] = True
        self._decoded = _Decoded(message, shown(message, self._format))
        return True

    def _begin_run(self, piece: Piece, data: bytes, text: str) -> None:
        """`data` is a delta whose only change adds `text` to the part of `piece`."""
        self._run = piece, data.removesuffix(b"%b}]}" % encode_json(text))

    def _delta(self, old: _Decoded, piece: Piece | None = None) -> Frame | None:
        new = self._last().shown
        if "live" in old.shown and self.is_large:
            new = {"live": False, **new}  # A delta cannot remove a field.
        if not old.shown.keys() <= new.keys():
            return None
        changes = _changes(old.shown, new, ())
        data = _delta_data(self.seq, new, changes)
        # A change that involves a file is sent as a whole message, because only those get the
        # file's contents inserted.
        has_stub = SIGN.encode() in data and may_have_files(self._body)
        if piece is not None and len(changes) == 1 and "text" in changes[0]:
            self._begin_run(piece, data, changes[0]["text"])
        return None if has_stub else Frame("delta", self.seq, data)


def _delta_data(seq: int, message: dict[str, Any], changes: list[dict[str, Any]]) -> bytes:
    return encode_json({"seq": seq, "revision": message.get("revision", 0), "changes": changes})


def _added_text(old: Piece, new: Piece) -> str:
    """Return what `new` adds to `old`, or "" if it does not simply continue it."""
    goes_on = (old.part, old.offset) == (new.part, new.offset) and new.text.startswith(old.text)
    return new.text[len(old.text) :] if goes_on else ""


class _Decoded(NamedTuple):
    """A message for a subscriber, in two forms: `message` as it is stored, and `shown` in the
    format that the subscriber has asked for."""

    message: dict[str, Any]
    shown: dict[str, Any]


def shown(stored: dict[str, Any], format: str) -> dict[str, Any]:
    """Convert a stored message to the `format` that a subscriber has asked for.

    For an SDK's format, such as `openai`, the result looks like `{"seq": 7, "messages": [...]}`.
    For the store's native format, the message is returned unchanged.
    """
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
        return meta.chosen_seq if cursor < 0 else 0
    # The client may have an earlier revision of each message that was saved after its last one.
    history, position, since, size = meta.history, cursor, 0, 0
    has_overlap = history.overlapped_seq >= max(1, cursor - FOLLOWERS_MAX)
    if cursor not in meta.chosen_branch or (not has_overlap and cursor > history.grown_seq):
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


def _patched_seqs(replica: Replica, context: Context, last_seq: int) -> list[int]:
    """Return the messages up to `last_seq`, on its branch, whose metadata has been patched."""
    if last_seq <= 0 or not context.meta.rows.patched_revision:
        return []
    branch = context.meta.tree.branch(last_seq)
    return sorted(seq for seq in patched_rows(replica, context, 1, last_seq) if seq in branch)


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
