"""Subscriptions to a context: replay from a cursor, then live events.

The consumer pulls: a subscription stores only the last seq that it returned, and `next` reads the
following messages from memory or the database. So a slow consumer costs no memory.

Messages come in order of seq. The newest one comes again whenever it has grown, as a delta if it
was saved so; a slow consumer gets only its last form. If a live consumer falls more than `lag_max`
messages behind, one `gap` frame replaces them. A frame about the window comes after the messages
that caused it.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Iterable

from context_node.contexts.api.errors import Unavailable
from context_node.contexts.api.views import Frame
from context_node.contexts.shard.context import BodyRow
from context_node.contexts.shard.shard_state import Event
from context_node.contexts.window.parts import encode_json
from context_node.replication.replica import Replica
from context_node.service.streams.message_frames import MessageFrames

MESSAGES_PER_PULL = 100
BYTES_PER_PULL = 1 << 20
"""Size at which a pull ends early. A subscription holds at most this much and one message more."""

NOTICES_MAX = 64
"""Maximum number of waiting frames about the window or the end of the context."""


class Subscription:
    """One subscription to one context. Single consumer: call `next` repeatedly, and `close` at the
    end."""

    def __init__(
        self,
        replica: Replica,
        context_id: str,
        cursor: int,
        last_seq: int,
        *,
        lag_max: int,
        read: Callable[[int, int], Iterable[BodyRow] | None],
        read_cold: Callable[[int, int], Awaitable[Iterable[BodyRow]]],
        state: Callable[[], bytes],
        format: str = "parts",
    ) -> None:
        """Begins with a replay of the messages after `cursor` up to `last_seq`, the newest.

        `read` returns the messages of a range of seq, or None if the first of them is in the
        archive; `read_cold` reads those. `state` returns the window's state as JSON. `format`
        is that of deltas.
        """
        self._replica = replica
        self._context_id = context_id
        self._position = cursor
        self._lag_max = lag_max
        self._read = read
        self._read_cold = read_cold
        self._cold: tuple[int, int] | None = None
        """The next range to read, if it begins in the archive."""
        self._reading_upto = 0
        """The last message of a read from the archive that is in progress."""
        self._grown_seq = 0
        """The last message that has grown during that read."""
        self._state = state
        self._frames = MessageFrames(format)
        self._is_live = False
        self._ready: deque[Frame] = deque()
        self._notices: deque[tuple[int, Frame]] = deque()
        self._wake = asyncio.Event()
        self._last_seq = last_seq
        self._is_purged = False
        self._is_over = False
        self.lagged = 0
        """Number of gaps: how often the consumer fell too far behind."""
        self._error: Exception | None = None
        replica.followed.setdefault(context_id, []).append(self)

    def notify(self, event: Event, last_seq: int) -> None:
        """Note an event that the replica has just applied. Copies no message."""
        if self._is_purged:
            return  # the event belongs to a new context with the same id
        self._last_seq = max(self._last_seq, last_seq)
        if event.grown and not event.is_delta:
            self._frames.forget()  # The message may be quite another one.
        if event.grown and event.first_seq <= max(self._position, self._reading_upto):
            # The consumer has an earlier form, or one is being read.
            self._position = min(self._position, event.first_seq - 1)
            self._grown_seq = event.first_seq
        if event.kind in ("tombstoned", "purged"):
            self._is_purged = event.kind == "purged"
            self._notices.append(
                (self._last_seq, Frame(event.kind, None, encode_json({"id": self._context_id})))
            )
        elif event.compacted:
            self._notices.append((self._last_seq, Frame("compaction", None, self._state())))
        if len(self._notices) > NOTICES_MAX:
            # Drop the oldest compaction: each contains the whole state of the window, so the next
            # one replaces it. Without compactions, drop the oldest frame.
            del self._notices[
                next(
                    (
                        at
                        for at, (_, frame) in enumerate(self._notices)
                        if frame.event == "compaction"
                    ),
                    0,
                )
            ]
        self._wake.set()

    async def next(self, timeout_s: float) -> Frame | None:
        """The next frame; None if there is none within `timeout_s` seconds. Returns no frame after
        `purged`. Raises `Unavailable` if the replica has stopped."""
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
                self._grown_seq, self._reading_upto = 0, upto
                self._take(await self._read_cold(first, upto), upto)
                self._reading_upto = 0
                if self._grown_seq:
                    self._position = min(self._position, self._grown_seq - 1)
                continue
            if self._is_over:
                await asyncio.sleep(0)
                return None
            self._wake.clear()
            try:
                async with asyncio.timeout(timeout_s):
                    await self._wake.wait()
            except TimeoutError:
                return None

    def next_now(self) -> Frame | None:
        """The next frame, or None if there is none now or it must be read from the archive."""
        if not self._ready and self._error is None and self._replica.failure is None:
            self._fill()
        return self._ready.popleft() if self._ready else None

    def _fill(self) -> bool:
        """Put the next frames into `_ready`. Returns whether there are any."""
        if self._notices and self._notices[0][0] <= self._position:
            frame = self._notices.popleft()[1]
            self._is_over = self._is_over or frame.event == "purged"
            self._ready.append(frame)
            return True
        if self._is_over:
            return False
        behind = self._last_seq - self._position
        if behind > 0:
            if self._is_live and behind > self._lag_max:
                self._skip()
                return True
            return self._pull()
        if not self._is_live:
            self._is_live = True
            self._ready.append(Frame("context", None, self._state()))
            return True
        return False

    def _skip(self) -> None:
        gap = {"from_seq": self._position + 1, "to_seq": self._last_seq}
        self._ready.append(Frame("gap", None, encode_json(gap)))
        self._position = self._last_seq
        self.lagged += 1

    def _pull(self) -> bool:
        upto = min(self._last_seq, self._position + MESSAGES_PER_PULL)
        if self._notices:
            upto = min(upto, max(self._notices[0][0], self._position + 1))
        rows = self._read(self._position + 1, upto)
        if rows is None:
            self._cold = (self._position + 1, upto)
            return False
        self._take(rows, upto)
        return True

    def _take(self, rows: Iterable[BodyRow], upto: int) -> None:
        """Make frames of the rows that were read for the range up to `upto`."""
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
    last_seq = context.meta.last_seq if context is not None else 0
    for subscription in tuple(subscriptions):
        try:
            subscription.notify(event, last_seq)
        except Exception as error:
            # The error ends only this subscription, not the shard.
            subscription.fail(error)
