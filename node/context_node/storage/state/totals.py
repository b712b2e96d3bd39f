"""Counts the contexts, messages and bytes under an id prefix, without a scan for each question.

The first question about a prefix sums its rows. After that, each flush adds its growth. The sums
are only in memory, so they cannot differ from the rows after a crash or a snapshot.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Final

import msgspec

from context_node.contexts.api.views import Totals
from context_node.storage.state.listing import prefix_end

Size = tuple[int, str, int, int]
"""(ordinal, id, messages, bytes) of a context."""

PREFIXES_MAX: Final = 100_000
"""Number of prefixes at which all sums are forgotten. Those of deleted keys would stay for ever."""

_SUM: Final = (
    "SELECT count(*), coalesce(sum(messages), 0), coalesce(sum(size_bytes), 0) FROM contexts"
    " WHERE id>=? AND id<?"
)
_ALL: Final = "SELECT contexts, messages, size_bytes FROM totals"
_SIZES: Final = (
    "SELECT id, messages, size_bytes FROM contexts"
    " WHERE ordinal IN (SELECT value FROM json_each(?))"
)


class PrefixTotals:
    """The totals of one state database. `query` returns the rows of a statement."""

    def __init__(self, query: Callable[[str, Sequence[Any]], list[Any]]) -> None:
        self._query = query
        self._sums: dict[str, Totals] = {}
        self._lengths: set[int] = set()
        """Of the prefixes in `_sums`."""

    def stored(self, prefixes: Sequence[str]) -> list[Totals]:
        """The totals of the stored contexts whose ids begin with each prefix."""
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
        """By how much `stored` will differ after a flush that writes and deletes these contexts.
        Only for prefixes that were asked for."""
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
        """The flush with this growth has succeeded."""
        for prefix, change in growth.items():
            self._sums[prefix] += change

    def _prefixes(self, id: str) -> set[str]:
        return {prefix for length in self._lengths if (prefix := id[:length]) in self._sums}
