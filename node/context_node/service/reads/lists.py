"""Lists of contexts, over all shards.

A page takes two steps. Each shard gives the positions of its first contexts, from its index. Then
only those of the page are read. So a page costs the same if every shard could fill it.

A list flushes nothing: contexts with pending changes come from memory, and their rows are ignored.
"""

import asyncio
from collections.abc import Iterator
from dataclasses import dataclass
from heapq import merge, nsmallest
from itertools import groupby, islice, takewhile

import msgspec

from context_node.admission.scheduler import next_slice
from context_node.contexts.api.errors import ContextNotFound
from context_node.contexts.api.requests import ListContexts
from context_node.contexts.api.views import ContextPage, ContextView
from context_node.contexts.shard.context import ContextMeta, read_meta
from context_node.contexts.shard.list_filter import (
    Family,
    ListFilter,
    Position,
    Search,
    family_of,
    position,
)
from context_node.replication.replica import Replica
from context_node.replication.shard_directory import ShardDirectory
from context_node.service.base.lookups import context_view, describe_context, find_context
from context_node.service.base.routing import On, OperationRouter, read
from context_node.service.reads.cursors import decode_cursor, encode_cursor


class ShardList(msgspec.Struct, frozen=True, array_like=True):
    """What each shard needs for a page."""

    request: ListContexts
    family: Family | None
    after: Position | None


@dataclass(kw_only=True, eq=False)
class Lists:
    """The operations that list contexts."""

    shards: ShardDirectory
    router: OperationRouter | None

    async def list_contexts(self, request: ListContexts) -> ContextPage:
        """One page of the contexts of all shards, with all acknowledged writes (H5). Raises
        `InvalidRequest` for a cursor of another list."""
        after, ancestor = decode_cursor(request), request.descends_from
        asked = ShardList(request, None if ancestor is None else await self.family(ancestor), after)
        indexes = await self.read_indexes()
        found: list[tuple[Position, int]] = []
        for shard, index in enumerate(indexes):
            await next_slice()
            before = found[request.limit][0] if len(found) > request.limit else None
            positions = await self.list_positions(shard, index, asked, before)
            found = sorted([*found, *((one, shard) for one in positions)])[: request.limit + 1]
        page = found[: request.limit]
        ids: dict[int, list[str]] = {}
        for (_, context_id), shard in page:
            ids.setdefault(shard, []).append(context_id)
        views: list[ContextView] = []
        for shard, own in ids.items():
            await next_slice()
            views += await self.list_views(shard, indexes[shard], asked, own)
        views.sort(key=lambda view: view.id)
        if request.order == "-updated_at":
            views.sort(key=lambda view: view.updated_at, reverse=True)
        elif request.order == "-last_message_at":
            views.sort(key=lambda view: view.last_message_at or view.created_at, reverse=True)
        has_more = len(found) > len(page)
        return ContextPage(views, encode_cursor(request, page[-1][0]) if has_more else None)

    @read(On.SHARD_REPLICA)
    async def family(self, context_id: str) -> Family:
        """The forks that descend from a context. Of a purged one only its id is known, so it has a
        family only if it was no fork itself."""
        try:
            meta = (await find_context(self.shards, context_id))[1].meta
        except ContextNotFound:
            return Family(context_id, None)
        return family_of(context_id, meta)

    async def read_indexes(self) -> list[int]:
        """`read_index` of each shard. In a cluster each takes a round trip, so they overlap."""
        shards = range(self.shards.count)
        if self.router is None:
            return [await self.read_index(shard) for shard in shards]
        indexes = []
        for result in await asyncio.gather(*map(self.read_index, shards), return_exceptions=True):
            if isinstance(result, BaseException):
                raise result
            indexes.append(result)
        return indexes

    @read(On.SHARD_REPLICA)
    async def read_index(self, shard: int) -> int:
        """An index of the shard's log that includes all acknowledged writes."""
        replica = self.shards.replica(shard)
        await replica.read_barrier()
        return replica.applied_index

    @read(On.SHARD_REPLICA)
    async def list_positions(
        self, shard: int, index: int, asked: ShardList, before: Position | None
    ) -> list[Position]:
        """The first positions of one shard at `index` or later: one more than a page has. Later
        ones than `before` are left out, because other shards have enough earlier ones."""
        replica = await self.replica_at(shard, index)
        wanted = ListFilter(asked.request, asked.family)
        return find_positions(replica, wanted, asked.after, asked.request.limit + 1, before)

    @read(On.SHARD_REPLICA)
    async def list_views(
        self, shard: int, index: int, asked: ShardList, ids: list[str]
    ) -> list[ContextView]:
        """Those of these contexts that still belong to the list."""
        replica = await self.replica_at(shard, index)
        wanted, changes = ListFilter(asked.request, asked.family), replica.machine.changes
        views = []
        for context_id in ids:
            if (context := changes.contexts.get(context_id)) is not None:
                if wanted.matches(context_id, context.meta):
                    views.append(describe_context(replica, context))
            elif (meta := stored_meta(replica, context_id)) and wanted.matches(context_id, meta):
                views.append(context_view(context_id, meta, replica.machine))
        return views

    async def replica_at(self, shard: int, index: int) -> Replica:
        replica = self.shards.replica(shard)
        if replica.applied_index < index or replica.failure is not None:
            await replica.read_barrier()
        replica.machine.check_serves()
        return replica


def find_positions(
    replica: Replica,
    wanted: ListFilter,
    after: Position | None,
    count: int,
    before: Position | None = None,
) -> list[Position]:
    """The first `count` positions between `after` and `before` among the contexts of a replica."""
    streams: list[Iterator[Position]] = []
    for search in wanted.searches():
        streams += _stored(replica, wanted, search, after, count)
        if replica.machine.changes.contexts:
            streams.append(iter(nsmallest(count, _pending(replica, wanted, search, after))))
    found = merge(*streams) if before is None else takewhile(before.__gt__, merge(*streams))
    return [one for one, _ in islice(groupby(found), count)]


def _stored(
    replica: Replica, wanted: ListFilter, search: Search, after: Position | None, count: int
) -> list[Iterator[Position]]:
    """The results of a search in the database, except contexts that have changed since."""
    changes = replica.machine.changes

    def belongs(found: Position) -> bool:
        context_id = found[1]
        if context_id in changes.contexts or context_id in changes.purged_ids:
            return False
        if search.is_exact:
            return True
        meta = stored_meta(replica, context_id)
        return meta is not None and wanted.matches(context_id, meta)

    streams = replica.store.listings.streams(wanted, search.terms, after, count)
    return [filter(belongs, stream) for stream in streams]


def _pending(
    replica: Replica, wanted: ListFilter, search: Search, after: Position | None
) -> Iterator[Position]:
    """The results of a search among the contexts with pending changes, in no order."""
    terms, prefix = frozenset(search.terms), wanted.prefix
    for context_id, context in replica.machine.changes.contexts.items():
        if (terms and not terms <= context.index_terms()) or not context_id.startswith(prefix):
            continue
        meta = context.meta
        if meta.status in wanted.statuses if search.is_exact else wanted.matches(context_id, meta):
            found = position(wanted.order, context_id, meta)
            if after is None or found > after:
                yield found


def stored_meta(replica: Replica, context_id: str) -> ContextMeta | None:
    """The record of a context as of the last flush; None if it was purged since."""
    if context_id in replica.machine.changes.purged_ids:
        return None
    row = replica.store.context_by_id(context_id)
    return None if row is None else read_meta(row.record)
