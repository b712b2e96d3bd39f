"""Lists and counts the contexts in a shard's database.

The table `listings` is an index for filters such as `user=42`. It maps a filter's hash, called a
*term*, to the matching contexts.

Lists use keyset pagination, so a context is neither repeated nor skipped unless its sort key
changes.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import chain
from typing import Any, Final, NamedTuple

import msgspec

from context_node.state.api.views import Totals
from context_node.state.shard.context import STATUSES
from context_node.state.shard.index_terms import EVERY, WIDE, indexed_prefixes, prefix_term
from context_node.state.shard.list_filter import ListFilter, Position, Search
from context_node.storage import wide_fields

SORTED_MAX: Final = 256
"""A threshold for planning queries that list contexts. If fewer contexts than this match a filter,
they are all fetched and sorted. Otherwise the query scans an index that is already in the requested
order."""

_BATCH_MAX: Final = 4_096
_TIMES: Final = {"-updated_at": "c.updated_at", "-last_message_at": "c.last_message_at"}

_DENSITY: Final = (
    "SELECT count(*), min(last_message_at) FROM (SELECT last_message_at FROM listings"
    " WHERE term=? AND status=? AND last_message_at<=? ORDER BY last_message_at DESC LIMIT ?+0)"
)
_IN_RANGE: Final = "SELECT count(*) FROM (SELECT 1 FROM contexts WHERE id>=? AND id<? LIMIT ?+0)"
_HAS_TERM: Final = (
    "EXISTS (SELECT 1 FROM listings AS other WHERE other.term=? AND other.status=c.status"
    " AND other.last_message_at=c.last_message_at AND other.id=c.id)"
)
_PRESENT: Final = (
    "SELECT value FROM json_each(?) WHERE EXISTS (SELECT 1 FROM listings WHERE term=value)"
)
_LATEST: Final = 2**63 - 1

Size = tuple[int, str, int, int]
"""The size of one context: (primary key, context id, number of messages, bytes)."""

PREFIXES_MAX: Final = 100_000
"""The size limit of the cache of storage usage, which has one entry per context id prefix, such as
`acme:`. The cache is cleared when it is full, to get rid of unused entries."""

_SUM: Final = (
    "SELECT count(*), coalesce(sum(messages), 0), coalesce(sum(size_bytes), 0) FROM contexts"
    " WHERE id>=? AND id<?"
)
_ALL: Final = "SELECT contexts, messages, size_bytes FROM totals"
_SIZES: Final = (
    "SELECT id, messages, size_bytes FROM contexts"
    " WHERE ordinal IN (SELECT value FROM json_each(?))"
)


class _Scan(NamedTuple):
    """The FROM and WHERE parts of an SQL query that lists contexts, with the values of its
    parameters. The table in `source` has the alias `c`."""

    source: str
    conditions: list[str]
    values: list[Any]


class Listings:
    """Finds the contexts in a shard's database that match the filters of a list request. `query`
    runs an SQL statement and returns its rows."""

    def __init__(self, query: Callable[[str, Sequence[Any]], list[Any]]) -> None:
        self._query = query

    def streams(
        self, wanted: ListFilter, search: Search, after: Position | None, batch: int
    ) -> list[Iterator[Position]]:
        """Find the contexts that match a filter, and return them as sorted iterators for the caller
        to merge.

        Each iterator yields (sort key, context id). It reads the database lazily, so it may see
        later writes.

        Args:
            wanted: The id prefix, statuses and sort order.
            search: Further conditions, such as `user=42`.
            after: Where the previous page ended, if there was one.
            batch: How many rows each iterator fetches in its first query.
        """
        terms = search.terms
        if search.wide_fields:
            scans = self._by_wide_fields(wanted, search)
        elif wanted.order == "-last_message_at":
            found = [self._by_message(wanted, terms, one, after, batch) for one in wanted.statuses]
            scans = [scan for scan in found if scan is not None]
        else:
            scans = self._by_other_order(wanted, terms)
        return [self._positions(scan, wanted, after, batch) for scan in scans]

    def present(self, terms: Iterable[int]) -> set[int]:
        """Return those of the terms that any stored context has."""
        return {
            term for (term,) in self._query(_PRESENT, (msgspec.json.encode([*terms]).decode(),))
        }

    def _by_wide_fields(self, wanted: ListFilter, search: Search) -> list[_Scan]:
        """Sort the few contexts that have one of the fields, or else go through all wide ones."""
        keys = [wide_fields.key(name, text) for name, text in search.wide_fields]
        counts = [self._query(wide_fields.COUNT, (*key, SORTED_MAX))[0][0] for key in keys]
        if not (fewest := min(counts)):
            return []
        if fewest < SORTED_MAX:
            rarest = keys.pop(counts.index(fewest))
            scan = _context_scan(wanted.statuses, search.terms)
            scans = [_Scan(wide_fields.CONTEXTS, scan.conditions, [*rarest, *scan.values])]
        else:
            has_row = wanted.order == "-updated_at"
            scans = [
                _term_scan(WIDE, status, search.terms, has_row=has_row)
                for status in wanted.statuses
            ]
        conditions, values = [wide_fields.HAS_FIELD] * len(keys), [*chain(*keys)]
        return [
            _Scan(scan.source, scan.conditions + conditions, scan.values + values) for scan in scans
        ]

    def _by_message(
        self,
        wanted: ListFilter,
        terms: Sequence[int],
        status: int,
        after: Position | None,
        batch: int,
    ) -> _Scan | None:
        """Choose the cheapest SQL query for listing the contexts that match `wanted`, ordered by
        the time of their last message. Returns None if none can match."""
        prefixes = indexed_prefixes(wanted.prefix)[-1:]
        choices = [*terms, *map(prefix_term, prefixes)] or [EVERY]
        has_own_term = not wanted.prefix or prefixes == [wanted.prefix]
        if len(choices) == 1 and has_own_term:
            return _term_scan(choices[0], status, ())
        term, count = self._rarest(choices, [status], -after[0] if after else _LATEST, batch)
        if not count:
            return None
        # The index does not cover this prefix. Sorting its few contexts is cheaper than searching a
        # common term for them.
        if count == batch and not has_own_term and self._has_few(wanted.prefix):
            return _context_scan([status], terms)
        return _term_scan(term, status, terms)

    def _by_other_order(self, wanted: ListFilter, terms: Sequence[int]) -> list[_Scan]:
        if terms:
            term, count = self._rarest(terms, wanted.statuses, _LATEST, SORTED_MAX)
            if count < SORTED_MAX:
                has_row = wanted.order == "-updated_at"
                statuses = wanted.statuses if count else []
                return [_term_scan(term, one, terms, has_row=has_row) for one in statuses]
        return [_context_scan(wanted.statuses, terms)]

    def _rarest(
        self, terms: Sequence[int], statuses: Sequence[int], latest_ms: int, limit: int
    ) -> tuple[int, int]:
        """Pick the most selective of `terms`, so that listing contexts scans as few rows as
        possible. A term is the hash of a filter such as `user=42`.

        Returns the term and its number of matches, capped at `limit`.
        """
        densities = []
        for term in terms:
            rows = [self._query(_DENSITY, (term, one, latest_ms, limit))[0] for one in statuses]
            count = min(limit, sum(count for count, _ in rows))
            if count < limit:
                return term, count
            densities.append((min(oldest for count, oldest in rows if count), term))
        # All terms reach the limit. The rarest is the one whose entries go back the farthest in
        # time.
        return min(densities)[1], limit

    def _has_few(self, prefix: str) -> bool:
        ((count,),) = self._query(_IN_RANGE, (prefix, prefix_end(prefix), SORTED_MAX))
        return bool(count < SORTED_MAX)

    def _positions(
        self, scan: _Scan, wanted: ListFilter, after: Position | None, batch: int
    ) -> Iterator[Position]:
        while True:
            rows = self._query(*_statement(scan, wanted, after, batch))
            yield from rows
            if len(rows) < batch:
                return
            after, batch = rows[-1], min(2 * batch, _BATCH_MAX)


def prefix_end(prefix: str) -> str | None:
    """Return the exclusive upper bound of all strings that start with `prefix`, for an SQL range
    query: "abc" gives "abd". Return None if there is no such bound, as for an empty prefix."""
    while prefix:
        last = ord(prefix[-1])
        if last < 0x10FFFF:
            # Skip the surrogates, which UTF-8 cannot encode.
            following = 0xE000 if last == 0xD7FF else last + 1
            return prefix[:-1] + chr(following)
        prefix = prefix[:-1]
    return None


class PrefixTotals:
    """Caches how many contexts, messages and bytes a shard stores under each context id prefix,
    such as a tenant's `acme:`.

    Args:
        query: A function that runs SQL on the shard's database and returns the rows.
    """

    def __init__(self, query: Callable[[str, Sequence[Any]], list[Any]]) -> None:
        self._query = query
        self._sums: dict[str, Totals] = {}
        self._lengths: set[int] = set()
        """The lengths of the context id prefixes whose storage usage is cached in `_sums`. To find
        the prefixes that match an id, look up `id[:length]` for each length."""

    def stored(self, prefixes: Sequence[str]) -> list[Totals]:
        """Return, for each id prefix, the number of contexts, messages and bytes that the database
        holds under it."""
        if len(self._sums) >= PREFIXES_MAX:
            self._sums.clear()
        for prefix in prefixes:
            if prefix not in self._sums:
                asked = (_SUM, (prefix, prefix_end(prefix))) if prefix else (_ALL, ())
                (row,) = self._query(*asked)
                self._sums[prefix] = Totals(*row)
                self._lengths.add(len(prefix))
        return [self._sums[prefix] for prefix in prefixes]

    def growth(self, written: Iterable[Size], deleted: Sequence[int]) -> dict[str, Totals]:
        """Return how a database write will change the storage used under each cached context id
        prefix, such as a tenant's `acme:`. Call this before the write.

        Args:
            written: The new sizes of the contexts to write.
            deleted: The primary keys of the contexts to delete.
        """
        if not self._sums:
            return {}
        new = [size for size in written if self._prefixes(size[1])]
        if not new and not deleted:
            return {}
        ordinals = msgspec.json.encode([*deleted, *(size[0] for size in new)]).decode()
        changes = [(id, Totals(1, messages, size)) for _, id, messages, size in new]
        for id, messages, size in self._query(_SIZES, (ordinals,)):
            changes.append((id, Totals(-1, -messages, -size)))
        growth: dict[str, Totals] = {}
        for id, change in changes:
            for prefix in self._prefixes(id):
                growth[prefix] = growth[prefix] + change if prefix in growth else change
        return growth

    def add(self, growth: Mapping[str, Totals]) -> None:
        """Update the cached storage totals after a database write has been committed. `growth` maps
        each context id prefix to its change in contexts, messages and bytes."""
        for prefix, change in growth.items():
            self._sums[prefix] += change

    def _prefixes(self, id: str) -> set[str]:
        return {prefix for length in self._lengths if (prefix := id[:length]) in self._sums}


def _term_scan(term: int, status: int, terms: Sequence[int], *, has_row: bool = False) -> _Scan:
    """Build the FROM and WHERE clauses for a filtered list of contexts.

    Each filter, such as `user=42`, is given as its integer key in the index table `listings`.

    Args:
        term: The filter to look up first.
        status: The status that the contexts must have.
        terms: Further filters that the contexts must match.
        has_row: Whether to join the `contexts` table too.
    """
    others = [other for other in terms if other != term]
    source, entry = "listings AS c", "c"
    if has_row:
        source, entry = "listings AS entry CROSS JOIN contexts AS c ON c.id=entry.id", "entry"
    conditions = [f"{entry}.term=? AND {entry}.status=?", *[_HAS_TERM] * len(others)]
    return _Scan(source, conditions, [term, status, *others])


def _context_scan(statuses: Sequence[int], terms: Sequence[int]) -> _Scan:
    """Build the FROM and WHERE clauses of a query that scans the `contexts` table.

    The query selects contexts that have one of `statuses` and match all `terms`. A term is the hash
    of a filter such as `user=42`.
    """
    status = statuses if len(statuses) < len(STATUSES) else []
    conditions = ["c.status=?"] * len(status) + [_HAS_TERM] * len(terms)
    return _Scan("contexts AS c", conditions, [*status, *terms])


def _statement(
    scan: _Scan, wanted: ListFilter, after: Position | None, limit: int
) -> tuple[str, list[Any]]:
    conditions, values = [*scan.conditions], [*scan.values]
    time = _TIMES.get(wanted.order)
    if wanted.prefix:
        conditions.append("c.id>=?")
        values.append(wanted.prefix)
        if (end := prefix_end(wanted.prefix)) is not None:
            conditions.append("c.id<?")
            values.append(end)
    if after is not None and time is None:
        conditions.append("c.id>?")
        values.append(after[1])
    elif after is not None:
        conditions.append(f"{time}<=? AND ({time}<? OR c.id>?)")
        values += [-after[0], -after[0], after[1]]
    rank, order = ("0", "c.id") if time is None else (f"-{time}", f"{time} DESC, c.id")
    where = " AND ".join(conditions) or "1"
    # SQLite prepares a statement again for each new value of a bare LIMIT parameter.
    statement = f"SELECT {rank}, c.id FROM {scan.source} WHERE {where} ORDER BY {order} LIMIT ?+0"
    return statement, [*values, limit]
