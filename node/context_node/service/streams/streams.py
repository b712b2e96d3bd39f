"""Opens subscriptions to a context's events, such as new messages. One event is called a frame.

A node with a replica of the context serves the subscription itself. Any other node opens it on the
shard's leader, and polls for frames whenever it has memory for them. There is one poll at a time,
so frames arrive in order and once. If a response is lost, the stream ends with an error, and the
client reconnects with its cursor.
"""

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial

from context_node.admission.streams import StreamBudget, StreamMemory
from context_node.service.history import HistoryReader
from context_node.service.live_answers import LiveAnswers
from context_node.service.lookups import find_context
from context_node.service.routing import On, Operations, read
from context_node.service.streams.subscriptions import BYTES_PER_PULL, Subscription
from context_node.service.windows.window_reads import WindowReads
from context_node.state.api.errors import ApiError, Overloaded, Unavailable
from context_node.state.api.views import Frame

FOLLOWED_MAX = 10_000
"""Maximum number of streams that this node reads for other nodes."""

FORGOTTEN_S = 120.0
"""A stream that another node has not polled for this long is closed, because that node is probably
gone."""

ASK_S = 20.0
"""The longest that another node's poll waits for the next event of a stream."""


class RemoteSubscription:
    """A subscription to a context that this node has no replica of. It polls another node through
    the callbacks `wait`, `fetch` and `close`. Use it like a `Subscription`, from one task only."""

    def __init__(
        self,
        wait: Callable[[float], Awaitable[bool]],
        fetch: Callable[[float], Awaitable[list[Frame]]],
        close: Callable[[], Awaitable[None]],
    ) -> None:
        self.wait = wait
        self._fetch = fetch
        self._close_there = close
        self._ready: deque[Frame] = deque()
        self._closing: asyncio.Task[None] | None = None

    @property
    def has_frames(self) -> bool:
        return bool(self._ready)

    @property
    def held_bytes(self) -> int:
        return sum([len(frame.data) for frame in self._ready])

    def next_live(self) -> Frame | None:
        """Return None. Local subscriptions have this shortcut for an answer's new text; a remote
        one delivers everything through `next`."""
        return None

    def release(self, memory: StreamMemory) -> None:
        memory.hold(0)

    async def next(self, timeout_s: float) -> Frame | None:
        """Return the stream's next event, or None if none arrives within `timeout_s`. Raises
        `Unavailable` if the node that serves the stream cannot be reached."""
        if not self._ready:
            self._ready.extend(await self._fetch(timeout_s))
        return self._ready.popleft() if self._ready else None

    def close(self) -> None:
        """End the subscription. Idempotent."""
        if self._closing is None:
            self._closing = asyncio.get_running_loop().create_task(self._close())

    async def _close(self) -> None:
        with suppress(ApiError):  # the other node closes an abandoned stream itself
            await self._close_there()


FrameSource = Subscription | RemoteSubscription
"""A subscription on this node or another. It yields a context's past messages, then one event with
the context's current state, and then live events."""


@dataclass(slots=True)
class _Followed:
    """A subscription that another node fetches."""

    subscription: Subscription
    memory: StreamMemory
    used_s: float


@dataclass(kw_only=True, eq=False)
class StreamReads(Operations):
    """The operations that subscribe to a context's live events, for this node's clients or on
    behalf of other nodes."""

    windows: WindowReads
    histories: HistoryReader
    answers: LiveAnswers
    stream_lag_max: int
    """How many messages a subscriber may fall behind. Beyond this, the messages are skipped, and a
    `gap` event tells the subscriber which ones it has missed."""
    budget: StreamBudget
    """The memory budget for the subscriptions that this node serves to other nodes."""
    _followed: dict[int, _Followed] = field(default_factory=dict)
    """The subscriptions that this node serves to other nodes, keyed by handle."""
    _last_handle: int = 0

    async def subscribe(self, context_id: str, cursor: int, format: str = "parts") -> FrameSource:
        """Subscribe to a chat's messages after the seq `cursor`: 0 replays everything, and -1 sends
        only new messages. Raises `CursorAhead` for a cursor beyond the newest message.

        The message at the cursor is sent again if it may have grown since. Whole messages come in
        their stored form, and incremental updates to a streaming message come in `format`.
        """
        if self.router is None or self.router.can_read(context_id):
            return await self._subscribe_here(context_id, cursor, format)
        node, handle = await self.open_stream(context_id, cursor, format)
        wait_s_max = self.router.wait_s_max
        return RemoteSubscription(
            lambda timeout_s: self.wait_stream(node, handle, min(timeout_s, wait_s_max)),
            lambda timeout_s: self.fetch_stream(node, handle, min(timeout_s, wait_s_max)),
            lambda: self.close_stream(node, handle),
        )

    @read(On.SHARD_LEADER)
    async def open_stream(self, context_id: str, cursor: int, format: str) -> tuple[int, int]:
        """Open a stream for another node. Returns the number of this node, and a handle."""
        assert self.router is not None
        self._close_abandoned()
        if len(self._followed) >= FOLLOWED_MAX:
            raise Overloaded(
                "The node has too many streams; retry shortly.",
                retry_after_s=1,
                streams_max=FOLLOWED_MAX,
            )
        subscription = await self._subscribe_here(context_id, cursor, format)
        self._last_handle += 1
        memory, now_s = StreamMemory(self.budget, "other nodes"), asyncio.get_running_loop().time()
        self._followed[self._last_handle] = _Followed(subscription, memory, now_s)
        return self.router.members.number, self._last_handle

    @read(On.NODE)
    async def wait_stream(self, node: int, handle: int, timeout_s: float) -> bool:
        """Wait until the subscription `handle` may have an event to fetch. Returns False after
        `timeout_s` or `ASK_S`, whichever is shorter."""
        with self._using(handle) as subscription:
            return await subscription.wait(min(timeout_s, ASK_S))

    @read(On.NODE)
    async def fetch_stream(self, node: int, handle: int, timeout_s: float) -> list[Frame]:
        """Return the next events of the subscription `handle` to the node that polls it. Returns an
        empty list if none arrives within `timeout_s` or `ASK_S`, whichever is shorter."""
        frames: list[Frame] = []
        size = 0
        with self._using(handle) as subscription:
            frame = await subscription.next(min(timeout_s, ASK_S))
            while frame is not None:
                frames.append(frame)
                size += len(frame.data)
                has_more = size < BYTES_PER_PULL or subscription.has_frames
                frame = subscription.next_now() if has_more else None
        return frames

    @read(On.NODE)
    async def close_stream(self, node: int, handle: int) -> None:
        """Close a stream of `open_stream`, if it is open."""
        self._close(handle)

    @contextmanager
    def _using(self, handle: int) -> Iterator[Subscription]:
        """Look up another node's subscription for one request, and free its spare memory
        afterwards. Raises `Unavailable` if it is closed."""
        if (followed := self._followed.get(handle)) is None:
            raise Unavailable(
                "The node has closed that stream; connect again with your cursor.",
                retry_after_s=1,
            )
        followed.used_s = asyncio.get_running_loop().time()
        yield followed.subscription
        if handle in self._followed:
            followed.subscription.release(followed.memory)

    def _close(self, handle: int) -> None:
        if (followed := self._followed.pop(handle, None)) is not None:
            followed.subscription.close()
            followed.memory.close()

    def _close_abandoned(self) -> None:
        """Close the subscriptions that other nodes have not polled for `FORGOTTEN_S`."""
        until = asyncio.get_running_loop().time() - FORGOTTEN_S
        for handle in [handle for handle, each in self._followed.items() if each.used_s < until]:
            self._close(handle)

    async def _subscribe_here(self, context_id: str, cursor: int, format: str) -> Subscription:
        replica, context = await find_context(self.shards, context_id)
        subscription = Subscription(
            replica,
            context,
            cursor,
            histories=self.histories,
            lag_max=self.stream_lag_max,
            window_state=self.windows.window_state,
            format=format,
            piece_of=partial(self.answers.piece, context_id),
        )
        self.answers.note_follower(replica, context)
        return subscription
