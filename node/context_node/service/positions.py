"""Finds the contexts in one shard that match a list request's filter, in the requested order.

Most are found through the database's indexes. Contexts whose latest changes are not in the database
yet are checked in memory, so a list never waits for a disk write.
"""

from collections.abc import AsyncIterator, Iterable, Iterator
from heapq import merge, nsmallest
from itertools import groupby, repeat

from context_node.cluster.replication.replica import Replica
from context_node.service.lookups import pause
from context_node.state.api.requests import ListContexts
from context_node.state.shard.context import Context, ContextMeta, read_meta
from context_node.state.shard.list_filter import ListFilter, Position, Search, position

READS_PER_SLICE = 32
"""A request to list contexts yields to the event loop each time it has read this many, so that
other requests can run."""


async def find_positions(
    replica: Replica,
    wanted: ListFilter,
    after: Position | None,
    count: int,
    before: Position | None = None,
) -> list[Position]:
    """Return up to `count` of a shard's contexts that match `wanted`, as `(sort value, context id)`
    pairs.

    `after` and `before` are exclusive bounds for pagination. Writes continue during a long scan, so
    a returned context may no longer match. Raises `Unavailable` if the replica stops.
    """
    began_ms, found, has_paused = replica.machine.clock_ms, list[Position](), False
    for one in _scan(replica, wanted, after, count, before):
        if one is None:
            has_paused = True
            await pause(replica)
        else:
            found.append(one)
    if not has_paused or wanted.order == "id":
        return found
    # A write during a pause moves its context to the front of the order, which the scan has already
    # passed.
    older: Position = 1 - began_ms, ""
    moved = [
        one for one in _scan(replica, wanted, after, count, min(older, before or older)) if one
    ]
    return sorted({one[1]: one for one in [*found, *moved]}.values())[:count]


def present_terms(replica: Replica, terms: set[int]) -> set[int]:
    """Return those of the index terms that a context of the shard has, or has just lost."""
    changed = [context.index_terms() for context in replica.machine.changes.contexts.values()]
    return replica.store.listings.present(terms).union(*[terms & each for each in changed])


async def metas_with_term(replica: Replica, term: int) -> AsyncIterator[ContextMeta]:
    """Yield the state of each context that has an index term, perhaps twice."""
    for context in [*replica.machine.changes.contexts.values()]:
        if term in context.index_terms():
            yield context.meta
    wanted = ListFilter(ListContexts(status="any"))
    streams = replica.store.listings.streams(wanted, Search((term,), True), None, READS_PER_SLICE)
    for number, (_, context_id) in enumerate(merge(*streams), 1):
        if (meta := stored_meta(replica, context_id)) is not None:
            yield meta
        if number % READS_PER_SLICE == 0:
            await pause(replica)


def _scan(
    replica: Replica,
    wanted: ListFilter,
    after: Position | None,
    count: int,
    before: Position | None,
) -> Iterator[Position | None]:
    """Find up to `count` matching contexts in one shard, for a page of the context list.

    Yields their sort keys in order, as `(sort value, context id)`, between `after` and `before`. A
    long scan also yields None now and then, so that the caller can let other requests run.
    """
    changes, streams = replica.machine.changes, list[Iterable[tuple[Position, bool]]]()
    changed = {*changes.contexts, *changes.purged_ids}
    searches = wanted.searches()
    has_terms = any(search.terms for search in searches)
    unsaved = [
        (context, context.index_terms() if has_terms else frozenset[int]())
        for context in changes.contexts.values()
        if context.id.startswith(wanted.prefix)
    ]
    for search in searches:
        for stored in replica.store.listings.streams(wanted, search, after, count):
            unchanged = (one for one in stored if one[1] not in changed)
            streams.append(zip(unchanged, repeat(search.is_exact)))
        if unsaved:
            pending = nsmallest(count, _pending(unsaved, wanted, search, after))
            streams.append(zip(pending, repeat(True)))
    reads = 0
    for (one, is_sure), _ in groupby(merge(*streams)):
        if before is not None and one >= before:
            return
        is_skipped = wanted.skips(one[1])
        if not is_skipped and (is_sure or _matches(replica, wanted, one[1])):
            yield one
            if not (count := count - 1):
                return
        if (is_skipped or not is_sure) and (reads := reads + 1) % READS_PER_SLICE == 0:
            yield None


def _matches(replica: Replica, wanted: ListFilter, context_id: str) -> bool:
    meta = stored_meta(replica, context_id)
    return meta is not None and wanted.matches(context_id, meta)


def _pending(
    unsaved: Iterable[tuple[Context, frozenset[int]]],
    wanted: ListFilter,
    search: Search,
    after: Position | None,
) -> Iterator[Position]:
    """Find the contexts that match a listing's filter but have unsaved changes, so that a database
    query could miss them. `unsaved` has those with the filter's prefix, each with its index terms.

    Yields `(sort value, context id)` in no particular order. `after` is where the listing's
    previous page ended.
    """
    terms = frozenset(search.terms)
    for context, own_terms in unsaved:
        context_id, meta = context.id, context.meta
        if not terms <= own_terms or wanted.skips(context_id):
            continue
        if meta.status in wanted.statuses if search.is_exact else wanted.matches(context_id, meta):
            found = position(wanted.order, context_id, meta)
            if after is None or found > after:
                yield found


def stored_meta(replica: Replica, context_id: str) -> ContextMeta | None:
    """Read a context's settings and counters from the database, ignoring newer values in memory.
    Returns None if the context has no row, or its row is about to be deleted."""
    if context_id in replica.machine.changes.purged_ids:
        return None
    row = replica.store.context_by_id(context_id)
    return None if row is None else read_meta(row.record)
