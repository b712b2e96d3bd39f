"""`clear_tool_results`, revision 1: replaces old tool results by a short placeholder.

The newest results, errors, results of excluded tools and of tools that the provider ran, pinned
units and the floor stay. The floor includes the newest unit, whose results the model has not read
yet. If the pass gains too little, it changes nothing, because each rewrite invalidates the
provider's prompt cache.
"""

from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from context_node.contexts.window.items import LIVE, MARKER, Item, cost, edited
from context_node.contexts.window.units import Analysis
from context_node.messages.parts import CALL, CALL_AND_RESULT, RESULT, PartInfo


class _Position(NamedTuple):
    """A part of an item: the positions of both, and its info."""

    item: int
    part: int
    info: PartInfo


@dataclass(frozen=True, slots=True)
class ClearToolResults:
    """`keep_last` counts results, newest first; `exclude_tools` are names of calls;
    `clear_at_least` is in tokens. `inputs`: whether the calls lose long arguments."""

    keep_last: int
    exclude_tools: frozenset[str]
    clear_at_least: int
    inputs: bool = False

    def __call__(self, items: Sequence[Item], analysis: Analysis, tokens: int) -> list[Item] | None:
        """The items with old results cleared, or None if that would gain nothing or less than
        `clear_at_least`."""
        pairs = list(_pairs(items, analysis))
        older = pairs[: len(pairs) - self.keep_last] if self.keep_last else pairs
        cleared: dict[int, list[int]] = defaultdict(list)
        shortened: dict[int, list[int]] = defaultdict(list)
        gain = 0
        for call, result in older:
            info = result.info
            name = call.info.name if call else info.name
            if info.fixed or name in self.exclude_tools or analysis.unit_of[result.item].floor:
                continue
            item = items[result.item]
            saved = item.part_tokens(result.part) - cost(info, True, result.part in item.shortened)
            if saved > 0:
                cleared[result.item].append(result.part)
                gain += saved
            if not self.inputs or call is None or items[call.item].kind != LIVE:
                continue
            caller = items[call.item]
            is_cleared = call.part in caller.cleared or call.part in cleared.get(call.item, ())
            before = cost(call.info, True) if is_cleared else caller.part_tokens(call.part)
            saved = before - cost(call.info, is_cleared, True)
            if saved > 0 and call.part not in caller.shortened:
                shortened[call.item].append(call.part)
                gain += saved
        if not gain or gain < self.clear_at_least:
            return None
        return [
            edited(item, cleared=cleared.get(position, ()), shortened=shortened.get(position, ()))
            if position in cleared or position in shortened
            else item
            for position, item in enumerate(items)
        ]


def _pairs(
    items: Sequence[Item], analysis: Analysis
) -> Iterator[tuple[_Position | None, _Position]]:
    """All results in live items, each with its call unless that has left."""
    calls: dict[tuple[int, str], _Position] = {}
    for position, item in enumerate(items):
        if item.is_plain or item.kind == MARKER:
            continue
        unit = id(analysis.unit_of[position])
        for part, info in item.active_parts():
            here = _Position(position, part, info)
            if info.kind == CALL:
                calls[unit, info.call_id] = here
            elif item.kind == LIVE and info.kind == RESULT:
                yield calls.get((unit, info.call_id)), here
            elif item.kind == LIVE and info.kind == CALL_AND_RESULT and info.ended:
                yield here, here
