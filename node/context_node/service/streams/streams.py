"""Opens live streams of contexts: on this node if it has a replica, otherwise on the leader."""

from collections.abc import Iterable
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Protocol

from context_node.contexts.api.errors import CursorAhead
from context_node.contexts.api.views import Frame
from context_node.contexts.shard.context import BodyRow, Context
from context_node.contexts.shard.erasures import erased_seqs
from context_node.replication.replica import Replica
from context_node.replication.shard_directory import ShardDirectory
from context_node.service.base.history import HistoryReader, has_grown, hot_history
from context_node.service.base.lookups import find_context
from context_node.service.base.routing import On, OperationRouter, read
from context_node.service.contexts.patched_metadata import with_patches
from context_node.service.streams.remote_subscriptions import (
    Fetched,
    RemoteSubscription,
    SubscriptionServer,
)
from context_node.service.streams.subscriptions import BYTES_PER_PULL, Subscription
from context_node.service.windows.window_reads import WindowReads


class FrameSource(Protocol):
    """The frames of one context: the replay, then one `context` frame, then live events."""

    async def next(self, timeout_s: float) -> Frame | None:
        """The next frame; None if there is none, at the latest after `timeout_s` seconds."""
        ...

    def close(self) -> None:
        """End the subscription."""
        ...


@dataclass(kw_only=True, eq=False)
class StreamReads:
    """The operations on streams."""

    windows: WindowReads
    shards: ShardDirectory
    router: OperationRouter | None
    histories: HistoryReader
    stream_lag_max: int
    """Number of messages that a stream may be behind; above it, it gets a gap."""

    async def subscribe(self, context_id: str, cursor: int, format: str = "parts") -> FrameSource:
        """Follow the active branch of a context, beginning after the seq `cursor` (0: with the
        first message, -1: after the head). The message at the cursor comes again if it has grown.
        Raises `CursorAhead` for a cursor beyond the newest message. Deltas are for `format`; whole
        messages are as stored."""
        if self.router is None or self.router.can_read(context_id):
            return await self._subscribe_here(context_id, cursor, format)
        node, handle = await self.open_stream(context_id, cursor, format)
        wait_s_max = self.router.wait_s_max
        return RemoteSubscription(
            lambda timeout_s: self.fetch_stream(node, handle, min(timeout_s, wait_s_max)),
            lambda: self.close_stream(node, handle),
        )

    @cached_property
    def _followed(self) -> SubscriptionServer:
        return SubscriptionServer()

    @read(On.SHARD_LEADER)
    async def open_stream(self, context_id: str, cursor: int, format: str) -> tuple[int, int]:
        """Open a stream for another node. Returns the number of this node, and a handle."""
        assert self.router is not None
        handle = await self._followed.open(
            partial(self._subscribe_here, context_id, cursor, format)
        )
        return self.router.number, handle

    @read(On.NODE)
    async def fetch_stream(self, node: int, handle: int, timeout_s: float) -> Fetched:
        """See `SubscriptionServer.fetch`."""
        return await self._followed.fetch(handle, timeout_s)

    @read(On.NODE)
    async def close_stream(self, node: int, handle: int) -> None:
        """Close a stream of `open_stream`."""
        self._followed.close(handle)

    async def _subscribe_here(self, context_id: str, cursor: int, format: str) -> Subscription:
        replica, context = await find_context(self.shards, context_id)
        last_seq = context.meta.last_seq
        if cursor > last_seq:
            raise CursorAhead(
                f"The cursor {cursor} is beyond the newest message, {last_seq}.",
                cursor=cursor,
                last_seq=last_seq,
            )
        ordinal = context.ordinal
        meta = context.meta
        begin = meta.head_seq if cursor < 0 else cursor
        if (
            0 < cursor <= meta.history.grown_seq
            and cursor in meta.branch
            and _may_have_grown(replica, context, cursor)
        ):
            # The client may have an earlier form of this message.
            begin = meta.tree.parent(cursor)

        def read_hot(first: int, last: int) -> Iterable[BodyRow] | None:
            present = replica.context(context_id)
            if present is None or present.ordinal != ordinal:
                return ()
            if first <= present.cold_seq:
                return None
            return with_patches(replica, present, hot_history(replica, present, first, last))

        async def read_cold(first: int, last: int) -> Iterable[BodyRow]:
            present = replica.context(context_id)
            if present is None or present.ordinal != ordinal:
                return ()
            rows = await self.histories.read(
                replica, present, first, last, bytes_max=BYTES_PER_PULL
            )
            return with_patches(replica, present, rows)

        def state() -> bytes:
            present = replica.context(context_id)
            return b"{}" if present is None else self.windows.window_state(replica, present)

        subscription = Subscription(
            replica,
            context_id,
            begin,
            meta,
            lag_max=self.stream_lag_max,
            read=read_hot,
            read_cold=read_cold,
            state=state,
            format=format,
        )
        # A client that connects again may have missed some.
        for seq in sorted(erased_seqs(context.meta.history.erasures)):
            if seq <= cursor:
                subscription.report_erased(seq)
        return subscription


def _may_have_grown(replica: Replica, context: Context, seq: int) -> bool:
    """Whether message `seq` was ever replaced. True if only the archive knows."""
    return seq <= context.cold_seq or any(
        has_grown(body) for _, body in hot_history(replica, context, seq, seq)
    )
