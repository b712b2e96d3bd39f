"""The edits that shrink old messages before any message is evicted.

No edit changes the floor (the messages that are never evicted, including the pinned messages).

`clear_tool_results` replaces old tool results with a short placeholder. It keeps the newest
results, errors, and the results of excluded tools and of tools that the provider ran. Results that
the model has not read yet are in the floor. If the edit would save too little, it changes nothing,
because every change invalidates the provider's prompt cache.

`clear_media` replaces old images, files, audio and video with a short note, and keeps the text
around them. It also keeps the newest media, errors, and the results of tools that the provider ran.

`skip_parts` removes all parts of certain types from older messages. A tool call and its result are
removed together, and only if both types match. The reasoning that led to the call is removed with
them. Other reasoning, including `<think>` tags in an answer, is removed only from finished turns.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import NamedTuple

from context_windows.compaction.shortening import find_media, stripped
from context_windows.messages.parts import (
    CALL,
    CALL_AND_RESULT,
    REASONING,
    RESULT,
    TEXT,
    THOUGHTS_ALONE,
    PartInfo,
)
from context_windows.window.items import Item, MessageItem, as_message, cost, edited
from context_windows.window.synthetic_items import MarkerItem
from context_windows.window.units import Analysis, Unit


class _Position(NamedTuple):
    """A message part with its location: the item's position in the window, and the part's position
    in the item."""

    item: int
    part: int
    info: PartInfo


@dataclass(frozen=True, slots=True)
class ClearToolResults:
    """The edit that replaces old tool results with a placeholder.

    It keeps the newest `keep_last` results, and the results of the tools named in `exclude_tools`.
    It does nothing unless it saves at least `clear_at_least` tokens.
    """

    keep_last: int
    exclude_tools: frozenset[str]
    clear_at_least: int

    def __call__(self, items: Sequence[Item], analysis: Analysis, tokens: int) -> list[Item] | None:
        """Return the items with old tool results cleared. Returns None if that would save no
        tokens, or fewer than `clear_at_least`."""
        pairs = list(_pairs(items, analysis))
        older = pairs[: max(0, len(pairs) - self.keep_last)]
        cleared: dict[int, list[int]] = defaultdict(list)
        gain = 0
        for call, result in older:
            info = result.info
            name = call.info.name if call else info.name
            if info.fixed or name in self.exclude_tools or analysis.unit_of[result.item].floor:
                continue
            item = as_message(items[result.item])
            saved = item.part_tokens(result.part) - cost(info, True)
            if saved > 0:
                cleared[result.item].append(result.part)
                gain += saved
        if not gain or gain < self.clear_at_least:
            return None
        return [
            edited(as_message(item), cleared=cleared[position]) if position in cleared else item
            for position, item in enumerate(items)
        ]


def _pairs(
    items: Sequence[Item], analysis: Analysis
) -> Iterator[tuple[_Position | None, _Position]]:
    """Yield (call, result) for each tool result in the window's messages, oldest first. The call is
    None if it is no longer in the window."""
    calls: dict[tuple[int, str], _Position] = {}
    for position, item in enumerate(items):
        if item.is_plain or type(item) is MarkerItem:
            continue
        unit = id(analysis.unit_of[position])
        for part, info in item.active_parts():
            here = _Position(position, part, info)
            if info.kind == CALL:
                calls[unit, info.call_id] = here
            elif type(item) is MessageItem and info.kind == RESULT:
                yield calls.get((unit, info.call_id)), here
            elif type(item) is MessageItem and info.kind == CALL_AND_RESULT and info.ended:
                yield here, here


@dataclass(frozen=True, slots=True)
class ClearMedia:
    """A compaction step that replaces old images and other media with a short text. The newest
    `keep_last` media parts are kept."""

    keep_last: int

    def __call__(self, items: Sequence[Item], analysis: Analysis, tokens: int) -> list[Item] | None:
        """Return the items without their old media, or None if that would save no tokens."""
        found = find_media(items)
        old = [
            (position, part)
            for position, part in found[: max(0, len(found) - self.keep_last)]
            if not analysis.unit_of[position].floor
            and _stripping_saves_tokens(as_message(items[position]), part)
        ]
        return stripped(items, analysis, old) if old else None


def _stripping_saves_tokens(item: MessageItem, part: int) -> bool:
    bare = cost(item.parts[part], False, is_stripped=True)
    return bare < item.part_tokens(part)


@dataclass(frozen=True, slots=True)
class SkipParts:
    """The edit that removes the message parts whose type starts with one of `kinds`.

    The newest `keep_last` messages are not edited, nor are the tool calls, results and reasoning
    that belong to them.
    """

    kinds: tuple[str, ...]
    keep_last: int

    def __call__(self, items: Sequence[Item], analysis: Analysis, tokens: int) -> list[Item] | None:
        """Return the items without the matching parts, or None if no part matches. A message that
        loses all its content is dropped."""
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
        newest = body[max(0, len(body) - self.keep_last) :]
        return {id(analysis.unit_of[position]) for position in newest}

    def _skip_unit(
        self, items: Sequence[Item], unit: Unit, is_finished: bool, result: dict[int, Item | None]
    ) -> None:
        """Remove the matching parts from one group of messages, and record the changed items in
        `result` by window position. None marks an item that is removed completely."""
        pairs = self._skippable_calls(items, unit)
        for position in unit.positions:
            item = items[position]
            if type(item) is MarkerItem and pairs.get(item.call_id):
                result[position] = None
        skipped, tagged = self._choose_parts(items, unit, pairs, is_finished)
        for position in skipped | tagged:
            rest = edited(
                as_message(items[position]),
                skipped=skipped.get(position, ()),
                stripped=tagged.get(position, ()),
            )
            result[position] = None if rest.is_blank() else rest

    def _choose_parts(
        self, items: Sequence[Item], unit: Unit, pairs: Mapping[str, bool], is_finished: bool
    ) -> tuple[dict[int, list[int]], dict[int, list[int]]]:
        """Return the parts to remove, and the text parts that only lose their `<think>` tags.
        Both map the position of an item to positions of its parts."""
        skipped: dict[int, list[int]] = {}
        tagged: dict[int, list[int]] = {}
        kept_reasoning: list[tuple[int, int]] = []
        skips_tags = self._skips_reasoning_tags(is_finished)
        for position, item, part, info in _message_parts(items, unit):
            is_skipped = self._is_skipped(info, pairs, is_finished)
            if skips_tags and info.kind == TEXT and item.role == "assistant":
                is_skipped = is_skipped or info.type == THOUGHTS_ALONE
                if info.bare_tokens and _stripping_saves_tokens(item, part):
                    tagged.setdefault(position, []).append(part)
            if is_skipped:
                skipped.setdefault(position, []).append(part)
            if info.kind == REASONING:
                if not is_skipped:
                    kept_reasoning.append((position, part))
            elif not info.is_unseen():
                if is_skipped:
                    # OpenAI rejects reasoning without the output that it led to.
                    for earlier_position, earlier_part in kept_reasoning:
                        skipped.setdefault(earlier_position, []).append(earlier_part)
                kept_reasoning = []
        return skipped, tagged

    def _skips_reasoning_tags(self, is_finished: bool) -> bool:
        """Whether reasoning that a model wrote into its text, in tags, is removed from a turn."""
        return is_finished and ("reasoning".startswith(self.kinds) or "thinking" in self.kinds)

    def _is_skipped(self, part: PartInfo, pairs: Mapping[str, bool], is_finished: bool) -> bool:
        if not part.type.startswith(self.kinds):
            return False
        if part.kind in (CALL, RESULT, CALL_AND_RESULT):
            return pairs.get(part.call_id, False)
        return part.kind != REASONING or is_finished

    def _skippable_calls(self, items: Sequence[Item], unit: Unit) -> dict[str, bool]:
        """Map the id of each tool call in a group of messages to whether the call may be removed.
        It may if the part types of both the call and all its results match `kinds`."""
        # Placeholder results are ignored, because they are removed with their call.
        matches: dict[str, bool] = {}
        for position in unit.positions:
            item = items[position]
            if type(item) is MarkerItem:
                continue
            for _, part in item.active_parts():
                if part.kind in (CALL, RESULT, CALL_AND_RESULT):
                    fits = type(item) is MessageItem and part.type.startswith(self.kinds)
                    matches[part.call_id] = matches.get(part.call_id, True) and fits
        return matches


def _message_parts(
    items: Sequence[Item], unit: Unit
) -> Iterator[tuple[int, MessageItem, int, PartInfo]]:
    """Yield (item position, item, part position, part) for each part of the unit's messages."""
    for position in unit.positions:
        item = items[position]
        if type(item) is MessageItem:
            for part, info in item.active_parts():
                yield position, item, part, info
