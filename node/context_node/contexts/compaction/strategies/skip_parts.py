"""`skip_parts`, revision 1: leaves parts of certain types out of older messages.

All matching parts leave at once. A call and its result leave together, and only if both types
match, and with them the reasoning that led to the call. Other reasoning leaves only finished turns.
The floor and pinned units stay whole.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from context_node.contexts.window.items import LIVE, MARKER, Item, edited
from context_node.contexts.window.units import Analysis, Unit
from context_node.messages.parts import CALL, CALL_AND_RESULT, REASONING, RESULT, PartInfo


@dataclass(frozen=True, slots=True)
class SkipParts:
    """`kinds` are prefixes of part types; `keep_last` counts the newest messages that stay whole,
    rounded out to units."""

    kinds: tuple[str, ...]
    keep_last: int

    def __call__(self, items: Sequence[Item], analysis: Analysis, tokens: int) -> list[Item] | None:
        """The items without the matching parts; messages without any part left are dropped. None if
        nothing matches."""
        kept = self._kept_units(items, analysis)
        result: dict[int, Item | None] = {}
        for unit in analysis.units:
            if not (unit.floor or unit.summary or id(unit) in kept):
                self._skip_unit(items, unit, unit.turn < analysis.last_turn, result)
        if not result:
            return None
        return [
            new
            for position, item in enumerate(items)
            if (new := result.get(position, item)) is not None
        ]

    def _kept_units(self, items: Sequence[Item], analysis: Analysis) -> set[int]:
        body = [
            position for position in range(len(items)) if not analysis.unit_of[position].in_prefix
        ]
        newest = body[len(body) - self.keep_last :] if self.keep_last else []
        if self.keep_last >= len(body):
            newest = body
        return {id(analysis.unit_of[position]) for position in newest}

    def _skip_unit(
        self, items: Sequence[Item], unit: Unit, is_finished: bool, result: dict[int, Item | None]
    ) -> None:
        pairs = self._skippable_calls(items, unit)
        gone: dict[int, list[int]] = {}
        thoughts: list[tuple[int, int]] = []
        for position in unit.positions:
            item = items[position]
            if item.kind == MARKER:
                if pairs.get(item.call_id):
                    result[position] = None
                continue
            if item.kind != LIVE:
                continue
            for part, info in item.active_parts():
                leaves = self._leaves(info, pairs, is_finished)
                if leaves:
                    gone.setdefault(position, []).append(part)
                if info.kind == REASONING:
                    thoughts += [] if leaves else [(position, part)]
                elif not info.is_unseen():
                    # OpenAI refuses reasoning without the item that it led to.
                    for position_before, thought in thoughts if leaves else ():
                        gone.setdefault(position_before, []).append(thought)
                    thoughts = []
        for position, parts in gone.items():
            rest = edited(items[position], skipped=parts)
            result[position] = None if rest.is_blank() else rest

    def _leaves(self, part: PartInfo, pairs: Mapping[str, bool], is_finished: bool) -> bool:
        if not part.type.startswith(self.kinds):
            return False
        if part.kind in (CALL, RESULT, CALL_AND_RESULT):
            return pairs.get(part.call_id, False)
        return part.kind != REASONING or is_finished

    def _skippable_calls(self, items: Sequence[Item], unit: Unit) -> dict[str, bool]:
        """By call id, whether all calls and results with that id in the unit match. A marker leaves
        with its call."""
        matches: dict[str, bool] = {}
        for position in unit.positions:
            item = items[position]
            if item.kind == MARKER:
                continue
            for _, part in item.active_parts():
                if part.kind in (CALL, RESULT, CALL_AND_RESULT):
                    fits = item.kind == LIVE and part.type.startswith(self.kinds)
                    matches[part.call_id] = matches.get(part.call_id, True) and fits
        return matches
