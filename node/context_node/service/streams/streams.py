"""Opens subscriptions to a chat's live events, such as new messages.

A node that stores the chat serves the events itself. Any other node polls the shard's leader for
them, one request at a time to keep them in order. If a poll's response is lost, the stream fails,
and the client reconnects from its last seq.
"""

import asyncio
from collections import Counter, OrderedDict, deque
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import takewhile

from context_node.admission.streams import StreamBudget, StreamMemory
from context_node.control.placement.shard_ids import shard_for
from context_node.service.answers.shared.live_answers import LiveAnswers
from context_node.service.history import HistoryReader
from context_node.service.lookups import find_context
from context_node.service.routing import On, Operations, read
from context_node.service.streams.subscriptions import (
    BYTES_PER_PULL,
    Subscription,
    Take,
    wait_for_first_event,
)
from context_node.service.windows.window_reads import WindowReads
from context_node.state.api.errors import ApiError, Overloaded, Unavailable
from context_node.state.api.views import Frame

FOLLOWED_MAX = 10_000
"""The maximum number of event subscriptions that this node serves for other nodes. A node
subscribes remotely when it has no replica of the chat that its client is watching."""

RELAYED_MAX = 4096
"""The maximum number of subscriptions that this node has on one other node. Each is a request that
waits there, and they must leave half of a connection's `requests_max` to writes and reads."""

NO_ROOM = "The nodes relay too many streams; retry shortly, or connect to the chat's leader."

FORGOTTEN_S = 120.0
"""Other nodes can subscribe to a chat's events on this node and poll for them. A subscription is
closed after this many seconds without a poll, since its node is probably gone."""

MISSING_POLL_S = 1.0
MISSING_WAIT_S = 60.0
"""A node that has the shard is told of a new context. It also looks again after this time."""

ASK_S = 20.0
"""When another node long-polls this one for a chat's events, the poll returns after at most this
many seconds."""


class RemoteSubscription:
    """A subscription to the events of a context that is stored on another node. It has the same
    interface as `Subscription`, but polls that node for the events. Only one task may use it."""

    def __init__(
        self,
        wait: Callable[[float], Awaitable[bool]],
        fetch: Callable[[float], Awaitable[list[Frame]]],
        close: Callable[[], Awaitable[None]],
    ) -> None:
        self._wait = wait
        self._fetch = fetch
        self._close_there = close
        self._ready: deque[Frame] = deque()
        self._closing: asyncio.Task[None] | None = None

    @property
    def has_frames(self) -> bool:
        return bool(self._ready)

    @property
    def may_have_frames(self) -> bool:
        """Only a call to the other node would tell of more than those that are here."""
        return self.has_frames

    @property
    def held_bytes(self) -> int:
        return sum([len(frame.data) for frame in self._ready])

    async def wait(self, timeout_s: float, take: Take | None = None) -> bool:
        """See `Subscription.wait`. All events are fetched, so `take` gets none."""
        return await self._wait(timeout_s)

    def next_live(self) -> Frame | None:
        """Always return None, because this subscription's events must be fetched from another node
        with `next()`. The method exists only to match the interface of `Subscription`."""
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
"""A subscription to a context, served by either this node or another. It delivers the past messages
first, then the context's current state, and then new events as they happen."""


@dataclass(slots=True)
class _Followed:
    """A subscription to a chat's events, held on behalf of a node that does not store the chat.
    That node polls for the events, and `used_s` is when it last did."""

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
    """The memory limit for event streams that this node sends to other nodes, which relay them to
    clients."""
    _followed: OrderedDict[int, _Followed] = field(default_factory=OrderedDict)
    """The event streams that other nodes have opened on this node, keyed by the handle that
    `open_stream` returned. The least recently polled comes first."""
    _relayed: Counter[int] = field(default_factory=Counter)
    """How many subscriptions this node has on each other node."""
    _last_handle: int = 0

    async def subscribe(
        self, context_id: str, cursor: int, format: str = "parts", *, needs_patches: bool = True
    ) -> FrameSource:
        """Subscribe to a chat's live events.

        Args:
            cursor: The last seq that the client has. Pass 0 for the whole history, or -1
                for new messages only. If this seq is a streamed answer, it may be resent.
            format: The format of incremental updates to a streaming answer. Whole messages
                always come in the store's native format, `parts`.
            needs_patches: Whether the client may have missed patches of the metadata of
                its messages. Another node repeats them in any case.

        Raises:
            CursorAhead: The chat has not reached `cursor` yet.
        """
        if self.router is None or self.router.can_read(context_id):
            return await self._subscribe_here(context_id, cursor, format, needs_patches)
        node, handle = await self.open_stream(context_id, cursor, format)
        self._relayed[node] += 1
        wait_s_max = self.router.wait_s_max
        subscription = RemoteSubscription(
            lambda timeout_s: self.wait_stream(node, handle, min(timeout_s, wait_s_max)),
            lambda timeout_s: self.fetch_stream(node, handle, min(timeout_s, wait_s_max)),
            partial(self._close_relayed, node, handle),
        )
        if self._relayed[node] > RELAYED_MAX:
            subscription.close()
            raise Overloaded(NO_ROOM, retry_after_s=1, streams_max=RELAYED_MAX)
        return subscription

    async def _close_relayed(self, node: int, handle: int) -> None:
        self._relayed[node] -= 1
        await self.close_stream(node, handle)

    async def wait_for_context(self, context_id: str, timeout_s: float) -> None:
        """Wait until a missing context may have been created. A node that has its shard knows that
        at its first message. Any other returns after `MISSING_POLL_S`."""
        replica = self.shards.held(shard_for(context_id, self.shards.count))
        if replica is None:
            await asyncio.sleep(min(timeout_s, MISSING_POLL_S))
        elif replica.context(context_id) is None:
            await wait_for_first_event(replica, context_id, min(timeout_s, MISSING_WAIT_S))

    @read(On.SHARD_LEADER)
    async def open_stream(self, context_id: str, cursor: int, format: str) -> tuple[int, int]:
        """Subscribe another node to a chat's events after the seq `cursor`. Nodes call this when
        they have no replica of the chat.

        Returns (this node's number, a subscription id), which the caller needs to poll for events.
        """
        assert self.router is not None
        self._close_abandoned()
        if len(self._followed) >= FOLLOWED_MAX:
            raise Overloaded(NO_ROOM, retry_after_s=1, streams_max=FOLLOWED_MAX)
        subscription = await self._subscribe_here(context_id, cursor, format)
        self._last_handle += 1
        memory, now_s = StreamMemory(self.budget, "other nodes"), asyncio.get_running_loop().time()
        self._followed[self._last_handle] = _Followed(subscription, memory, now_s)
        return self.router.members.number, self._last_handle

    @read(On.NODE)
    async def wait_stream(self, node: int, handle: int, timeout_s: float) -> bool:
        """Wait for a chat's next live event, on behalf of another node that relays events to a
        client.

        `node` and `handle` identify the subscription, as returned by `open_stream`. Returns True if
        an event may be ready, or False on timeout.
        """
        with self._using(handle) as subscription:
            return await subscription.wait(min(timeout_s, ASK_S))

    @read(On.NODE)
    async def fetch_stream(self, node: int, handle: int, timeout_s: float) -> list[Frame]:
        """Serve another node's long poll for a chat's events. `handle` identifies its subscription.

        Returns an empty list if no event arrives within `timeout_s`, which is capped at `ASK_S`
        seconds.
        """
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
        """Close a subscription that another node has opened here with `open_stream`. Does nothing
        if it is already closed."""
        self._close(handle)

    @contextmanager
    def _using(self, handle: int) -> Iterator[Subscription]:
        """Yield the subscription `handle`, through which another node polls this one for a chat's
        live events. On exit, drop any cached data that the subscription no longer needs.

        Raises `Unavailable` if the subscription has been closed.
        """
        if (followed := self._followed.get(handle)) is None:
            raise Unavailable(
                "The node has closed that stream; connect again with your cursor.",
                retry_after_s=1,
            )
        followed.used_s = asyncio.get_running_loop().time()
        self._followed.move_to_end(handle)
        yield followed.subscription
        if handle in self._followed:
            followed.subscription.release(followed.memory)

    def _close(self, handle: int) -> None:
        if (followed := self._followed.pop(handle, None)) is not None:
            followed.subscription.close()
            followed.memory.close()

    def _close_abandoned(self) -> None:
        """Close the event subscriptions that another node opened here but has not polled for
        `FORGOTTEN_S` seconds."""
        until = asyncio.get_running_loop().time() - FORGOTTEN_S
        abandoned = takewhile(lambda each: each[1].used_s < until, self._followed.items())
        for handle, _ in list(abandoned):
            self._close(handle)

    async def _subscribe_here(
        self, context_id: str, cursor: int, format: str, repeats_patches: bool = True
    ) -> Subscription:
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
            repeats_patches=repeats_patches,
        )
        self.answers.note_follower(replica, context)
        return subscription
