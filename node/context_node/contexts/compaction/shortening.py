"""Makes the items of a window smaller: cuts long parts, and takes media out.

The depth of a cut follows from the costs in the part's `PartInfo`; `messages.cuts` says what a cut
part looks like. Media leaves for `clear_media`, and at the limit of a window's bytes.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from heapq import heapify, heappop, heappush
from typing import NamedTuple

from context_node.contexts.window.items import LIVE, Item, edited
from context_node.contexts.window.units import Analysis
from context_node.messages.media import GENERATED_IMAGE
from context_node.messages.parts import REASONING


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


PartPosition = tuple[int, int]
"""The position of an item, and that of one of its parts."""


def find_media(items: Sequence[Item]) -> list[PartPosition]:
    """The parts whose media can be replaced by a note, oldest first."""
    return [
        (position, part)
        for position, item in enumerate(items)
        if item.kind == LIVE
        for part, info in item.active_parts()
        if info.bare_tokens and not (info.fixed or part in item.stripped or part in item.cleared)
    ]


def stripped(
    items: Sequence[Item], analysis: Analysis, chosen: Iterable[PartPosition]
) -> list[Item]:
    """The items without the media of these parts."""
    parts: dict[int, list[int]] = defaultdict(list)
    thoughts: dict[int, list[int]] = {}
    for position, part in chosen:
        parts[position].append(part)
        if items[position].parts[part].type == GENERATED_IMAGE:
            # OpenAI refuses reasoning without the item that it led to.
            for before in analysis.unit_of[position].positions:
                if before < position and items[before].kind == LIVE:
                    infos = items[before].active_parts()
                    thoughts[before] = [at for at, info in infos if info.kind == REASONING]
    new = []
    for position, item in enumerate(items):
        if position in parts or position in thoughts:
            item = edited(item, stripped=parts[position], skipped=thoughts.get(position, ()))
            if item.is_blank():
                continue
        new.append(item)
    return new


def without_oldest_files(
    items: Sequence[Item], analysis: Analysis, excess: int
) -> list[Item] | None:
    """The items without so many of their oldest files that their size falls by `excess`, or as near
    as possible. None if no file can leave."""
    chosen: list[PartPosition] = []
    for position, part in find_media(items):
        item = items[position]
        is_new = not chosen or chosen[-1][0] != position
        if is_new and excess <= 0:
            break
        if item.file_weight and not analysis.unit_of[position].floor:
            chosen.append((position, part))
            excess -= item.file_weight if is_new else 0
    return stripped(items, analysis, chosen) if chosen else None
