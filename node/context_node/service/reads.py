"""Reads of contexts: configuration, pages and exports.

Messages are returned as the bytes in which they were stored.
"""

from collections.abc import AsyncIterator, Iterable

from context_node.contexts.api.errors import ContextNotFound, MessageNotFound
from context_node.contexts.api.views import ContextView, Page
from context_node.contexts.shard.context import BodyRow, Context
from context_node.contexts.shard.shard_state import not_found
from context_node.replication.replica import Replica
from context_node.service.contexts import describe_context, find_context
from context_node.service.operations import Operations
from context_node.service.routing import On, read

PAGE_BYTES_MAX = 16 << 20
"""Size of messages at which a page ends early. A page has at least one message."""

EXPORT_BYTES = 1 << 20
"""Size at which a chunk of an export ends."""


class Reads(Operations):
    """The read operations on contexts. Each raises `ContextNotFound` for an unknown context.
    `local`: see `find_context`."""

    @read(On.SHARD_REPLICA)
    async def get_context(self, context_id: str, local: int | None = None) -> ContextView:
        """A context's configuration and counters."""
        return describe_context(
            *await find_context(self._shards, context_id, local), has_preamble=True
        )

    @read(On.SHARD_REPLICA)
    async def page(
        self,
        context_id: str,
        from_seq: int | None,
        limit: int,
        descending: bool,
        local: int | None = None,
    ) -> Page:
        """Up to `limit` messages from `from_seq` on. A negative `from_seq` counts from the end;
        None is the first message, or the newest if `descending`."""
        replica, context = await find_context(self._shards, context_id, local)
        last_seq = context.meta.last_seq
        start = from_seq
        if start is None:
            start = last_seq if descending else 1
        elif start < 0:
            start = max(1, last_seq + 1 + start)
        if descending:
            start = min(start, last_seq)
            rows = await self._rows(
                replica, context, max(1, start - limit + 1), start, descending=True
            )
            return _page(rows, last_seq, 1)
        rows = await self._rows(
            replica, context, max(1, start), min(last_seq, max(1, start) + limit - 1)
        )
        return _page(rows, last_seq, last_seq)

    async def _rows(
        self, replica: Replica, context: Context, first: int, last: int, *, descending: bool = False
    ) -> list[BodyRow]:
        """The messages of one page. Raises `ContextNotFound` if the context is purged during the
        read."""
        rows = await self._histories.read(
            replica, context, first, last, bytes_max=PAGE_BYTES_MAX, descending=descending
        )
        if not rows and first <= last:
            raise not_found(context.id)
        return rows

    @read(On.SHARD_REPLICA)
    async def tail(
        self, context_id: str, offset: int, limit: int, local: int | None = None
    ) -> Page:
        """The `limit` messages before the newest `offset` ones, oldest first."""
        replica, context = await find_context(self._shards, context_id, local)
        last_seq = context.meta.last_seq
        newest = last_seq - offset
        rows = await self._rows(
            replica, context, max(1, newest - limit + 1), newest, descending=True
        )
        page = _page(rows, last_seq, 1)
        return Page(list(reversed(page.messages)), last_seq, page.next_seq)

    @read(On.SHARD_REPLICA)
    async def find_seq(self, context_id: str, message_id: str, local: int | None = None) -> int:
        """The seq of the message with this client id. Raises `MessageNotFound`."""
        replica, context = await find_context(self._shards, context_id, local)
        fresh = context.fresh_ids.get(message_id)
        if fresh is not None:
            return fresh.seq
        stored = replica.store.message_ids(context.ordinal, [message_id], context.meta.sources)
        if stored:
            return stored[message_id].seq
        raise MessageNotFound("No message of this context has this id.", id=message_id)

    async def export(self, context_id: str) -> AsyncIterator[bytes]:
        """The whole history as JSON Lines, in chunks, up to the newest message at the start. An
        error is raised instead of the first chunk, also if the archive would provide it. Ends if
        the context is purged, also if a new one gets its id."""
        view = await self.get_context(context_id)
        first = 1
        while first <= view.last_seq:
            try:
                messages = await self.export_chunk(
                    context_id, int(view.incarnation), first, view.last_seq
                )
            except ContextNotFound:
                return
            first += len(messages)
            yield b"".join([line for message in messages for line in (message, b"\n")])

    @read(On.SHARD_REPLICA)
    async def export_chunk(
        self, context_id: str, incarnation: int, first: int, last: int
    ) -> list[bytes]:
        """The first `EXPORT_BYTES` of the messages [first, last] of this incarnation."""
        replica, context = await find_context(self._shards, context_id)
        if context.meta.incarnation != incarnation:
            raise not_found(context_id)
        rows = await self._histories.read(replica, context, first, last, bytes_max=EXPORT_BYTES)
        if not rows:
            if replica.context(context_id) is context:
                raise AssertionError(f"messages {first} to {last} are missing")
            raise not_found(context_id)  # it was purged during the read
        return [body for _, body in rows]


def _page(rows: Iterable[BodyRow], last_seq: int, end: int) -> Page:
    """A page of rows, up to `PAGE_BYTES_MAX`. `end` is the last seq in the direction of reading."""
    messages: list[bytes] = []
    size = 0
    newest = end
    for seq, body in rows:
        newest = seq
        messages.append(body)
        size += len(body)
        if size >= PAGE_BYTES_MAX:
            break
    if not messages or newest == end:
        return Page(messages, last_seq, None)
    return Page(messages, last_seq, newest + 1 if end >= newest else newest - 1)
