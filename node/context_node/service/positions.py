"""Finds the contexts of one replica that match a filter, in the filter's order.

It flushes nothing: contexts with pending changes come from memory, and their rows are ignored.
"""

from collections.abc import Iterator
from heapq import merge, nsmallest
from itertools import groupby, islice, takewhile

from context_node.contexts.shard.context import ContextMeta, read_meta
from context_node.contexts.shard.list_filter import ListFilter, Position, Search, position
from context_node.replication.replica import Replica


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
