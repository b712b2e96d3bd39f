"""Finds the contexts of one replica that match a filter, in the filter's order.

It flushes nothing: contexts with pending changes come from memory, and their rows are ignored.
"""

from collections.abc import Iterable, Iterator
from heapq import merge, nsmallest
from itertools import repeat

from context_node.contexts.shard.context import ContextMeta, read_meta
from context_node.contexts.shard.list_filter import ListFilter, Position, Search, position
from context_node.replication.replica import Replica
from context_node.service.lookups import pause

READS_PER_SLICE = 32
"""Number of records that are compared with a filter before other work has its turn."""

Candidate = tuple[Position, bool]
"""With whether it is sure to match."""


async def find_positions(
    replica: Replica,
    wanted: ListFilter,
    after: Position | None,
    count: int,
    before: Position | None = None,
) -> list[Position]:
    """The first `count` positions between `after` and `before` among the contexts of a replica.
    Where the index does not decide the filter, that takes slices, and contexts may change between
    them. Raises `Unavailable`."""
    found: list[Position] = []
    while True:
        reads = 0
        for one, is_sure in _candidates(replica, wanted, after, count):
            if before is not None and one >= before:
                return found
            if one == after:
                continue  # Two searches have it.
            after, reads = one, reads + (not is_sure)
            if is_sure or _matches(replica, wanted, one[1]):
                found.append(one)
            if len(found) == count:
                return found
            if reads == READS_PER_SLICE:
                break
        else:
            return found
        await pause(replica)


def _candidates(
    replica: Replica, wanted: ListFilter, after: Position | None, count: int
) -> Iterator[Candidate]:
    """In order, at least up to the first `count` matches. Use them before the next flush."""
    changes, streams = replica.machine.changes, list[Iterable[Candidate]]()

    def is_unchanged(found: Position) -> bool:
        return found[1] not in changes.contexts and found[1] not in changes.purged_ids

    for search in wanted.searches():
        for stored in replica.store.listings.streams(wanted, search.terms, after, count):
            streams.append(zip(filter(is_unchanged, stored), repeat(search.is_exact)))
        if changes.contexts:
            pending = nsmallest(count, _pending(replica, wanted, search, after))
            streams.append(zip(pending, repeat(True)))
    return iter(merge(*streams))


def _matches(replica: Replica, wanted: ListFilter, context_id: str) -> bool:
    meta = stored_meta(replica, context_id)
    return meta is not None and wanted.matches(context_id, meta)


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
