"""Chooses how deep the long parts of some items are cut, from the costs in their `PartInfo`.

`window.cuts` says what a cut part looks like.
"""

from collections.abc import Iterable, Mapping, Sequence
from heapq import heapify, heappop, heappush
from typing import NamedTuple

from context_node.contexts.window.items import LIVE, Item, edited


class Shortening(NamedTuple):
    """Cuts that are chosen but not yet made."""

    depths: Mapping[int, Mapping[int, int]]
    """By the position of the item, and of the part in it."""
    tokens: int
    """The cost of all given items after the cuts."""

    def applied(self, items: Sequence[Item]) -> list[Item]:
        """The items with these cuts."""
        new = list(items)
        for position, depths in self.depths.items():
            new[position] = edited(items[position], cuts=depths.items())
        return new


def shorten(items: Sequence[Item], positions: Iterable[int], tokens_max: int) -> Shortening:
    """Cuts that bring the items at `positions` to `tokens_max`, or as near as possible. The largest
    part is cut first, one depth at a time, so small parts stay whole."""
    tokens = 0
    largest: list[tuple[int, int, int, int]] = []
    for position in positions:
        item = items[position]
        tokens += item.tokens
        if item.kind == LIVE:
            depths = dict(item.cuts)
            largest += [
                (-item.part_tokens(part), position, part, depths.get(part, 0))
                for part, info in item.active_parts()
                if info.cut_tokens and part not in (*item.cleared, *item.shortened, *item.stripped)
            ]
    heapify(largest)
    chosen: dict[int, dict[int, int]] = {}
    while largest and tokens > tokens_max:
        negative, position, part, depth = heappop(largest)
        deeper = enumerate(items[position].parts[part].cut_tokens[depth:], depth + 1)
        depth, cost = next((each for each in deeper if each[1] < -negative), (0, 0))
        if depth:
            tokens += cost + negative
            chosen.setdefault(position, {})[part] = depth
            heappush(largest, (-cost, position, part, depth))
    return Shortening(chosen, tokens)
