"""Units and turns: the items of a window that belong together.

A unit is a message with all that must stay with it: the results of its calls, and the reasoning
that led to them. A turn is a user message and everything up to the next one. docs/design/windows.md
("Calls and results") has the rules for special cases. Invariants: each item is in exactly one unit;
`link` leaves the same calls open as joining the items one by one.

A provider's own summary (Claude's `compaction` block, OpenAI's `compaction` item) stands for all
that came before it, and the provider ignores those messages. So they cost nothing any more, and the
newest summary is in the floor. They stay until the next eviction: a request goes back as it came.
"""

from collections.abc import Sequence
from itertools import islice

import msgspec

from context_windows.messages.parts import CALL, CALL_AND_RESULT, PROVIDER_SUMMARY, RESULT, PartInfo
from context_windows.window.items import SYSTEM_ROLES, Item, MessageItem, edited
from context_windows.window.synthetic_items import (
    ListItem,
    MarkerItem,
    SummaryItem,
    recounted_summary,
)


class UnitTotals(msgspec.Struct, eq=False):
    """The totals of a unit that may still grow, shared by its open calls and its reasoning. `into`
    is the bond that absorbed this one."""

    tokens: int
    count: int
    in_prefix: bool
    into: "UnitTotals | None" = None

    def root(self) -> "UnitTotals":
        """The bond that now has the totals of the whole unit."""
        unit_totals = self
        while unit_totals.into is not None:
            if unit_totals.into.into is not None:
                unit_totals.into = unit_totals.into.into
            unit_totals = unit_totals.into
        return unit_totals


class OpenCall(msgspec.Struct, eq=False):
    """A call without a result."""

    item: Item
    call_id: str
    part: int
    """The position of the call's part in the item."""
    number: int
    """The position among all calls, in window order."""
    unit_totals: UnitTotals
    marker: MarkerItem | None = None
    """The item that replaces the result, once the call has stopped waiting."""


OpenCalls = dict[str, list[OpenCall]]
"""Calls without a result by call id, oldest first. Those without a marker are newer than those with
one."""


def take_call(part: PartInfo, open_calls: OpenCalls, item: Item) -> OpenCall | None:
    """Remove the call that a part of `item` answers from `open_calls` and return it: the latest
    with the part's id. None if the part answers no call.

    A UI part continues a call that still waits. It does not answer a call with a marker: it has its
    own call, whose id may be in use again. Neither does a part of a summary, because summaries stay
    as they were given.
    """
    kind = part.kind
    if kind != RESULT and kind != CALL_AND_RESULT:
        return None
    calls = open_calls.get(part.call_id)
    if not calls:
        return None
    if calls[-1].marker is not None and (type(item) is not MessageItem or kind == CALL_AND_RESULT):
        return None
    call = calls.pop()
    if not calls:
        del open_calls[part.call_id]
    return call


def take_waiting(call_id: str, open_calls: OpenCalls) -> OpenCall | None:
    """The latest call with this id and without a marker. It stays in `open_calls`. None if there is
    none."""
    for call in reversed(open_calls.get(call_id, ())):
        if call.marker is None:
            return call
    return None


def waiting_calls(open_calls: OpenCalls) -> list[OpenCall]:
    """The calls without a marker."""
    return [call for calls in open_calls.values() for call in calls if call.marker is None]


def opens_call(part: PartInfo) -> bool:
    """Whether the part is a call that needs a result."""
    return part.kind == CALL or (part.kind == CALL_AND_RESULT and not part.ended)


class Unit(msgspec.Struct, eq=False):
    """A message with everything that it is paired with."""

    positions: list[int]
    """Positions in the window, ascending."""
    tokens: int
    in_prefix: bool
    summary: bool
    waiting: bool = False
    turn: int = 0
    """From 0."""
    floor: bool = False
    """Whether the unit always stays in the window."""


class PlacedResult(msgspec.Struct, frozen=True, eq=False):
    """The last result with its id so far."""

    caller: int
    """The position of the call's item."""
    position: int
    """The position of the result's item."""
    part: int
    """The position of the result's part in its item."""
    earlier: "PlacedResult | None" = None
    """The result of the same call before this one."""


class Links(msgspec.Struct, eq=False):
    """The links between the items of a window."""

    units: list[Unit]
    """In the order of their first items."""
    unit_of: list[Unit]
    """The unit of the item at each position."""
    open_calls: OpenCalls
    pairs: list[tuple[int, int]]
    """Positions of calls and of their results or markers."""
    calls: int
    """The number of calls."""
    pending_reasoning: dict[str, tuple[Item, UnitTotals]]
    """By role, the reasoning that still waits for its message."""
    results: dict[str, PlacedResult]
    """By call id."""
    repeats: list[PlacedResult]
    """Results of calls that already had one."""
    orphans: list[tuple[int, int]]
    """Results without a call, as positions of items and parts. A window has none."""


def link(items: Sequence[Item]) -> Links:
    """Pair results with calls, and reasoning with its message, in one pass over the items."""
    units: list[Unit] = []
    unit_of: list[Unit] = []
    positions: dict[int, int] = {}
    reasoning: dict[str, int] = {}
    links = Links(units, unit_of, {}, [], 0, {}, {}, [], [])
    for position, item in enumerate(items):
        unit = Unit([position], item.tokens, item.in_prefix_itself, type(item) is SummaryItem)
        units.append(unit)
        unit_of.append(unit)
        if item.is_plain:
            if reasoning and item.role in reasoning:
                _merge(reasoning.pop(item.role), position, unit_of)
            continue
        positions[id(item)] = position
        if type(item) is MarkerItem:
            call = take_waiting(item.call_id, links.open_calls)
            if call is not None:
                call.marker = item
                links.pairs.append((positions[id(call.item)], position))
            continue
        if item.role in reasoning:
            _merge(reasoning.pop(item.role), position, unit_of)
        if item.is_reasoning_alone():
            reasoning[item.role] = position
        _pair(item, position, links, positions)
    if positions:
        _finish(items, links, positions, reasoning)
    return links


_NO_UNIT_TOTALS = UnitTotals(0, 0, False)


def _pair(item: Item, position: int, links: Links, positions: dict[int, int]) -> None:
    for part, info in item.active_parts():
        call = take_call(info, links.open_calls, item)
        earlier = None
        caller = position
        if call is not None:
            caller = positions[id(call.item)]
            links.pairs.append((caller, position))
        elif info.kind == RESULT:
            earlier = links.results.get(info.call_id)
            if earlier is None:
                links.orphans.append((position, part))
                continue
            caller = earlier.caller
            links.pairs.append((caller, position))
        if info.kind == RESULT or (info.kind == CALL_AND_RESULT and info.ended):
            result = links.results[info.call_id] = PlacedResult(caller, position, part, earlier)
            if earlier is not None:
                links.repeats.append(result)
        if opens_call(info):
            opened = OpenCall(item, info.call_id, part, links.calls, _NO_UNIT_TOTALS)
            links.open_calls.setdefault(info.call_id, []).append(opened)
            links.calls += 1


def _merge(left: int, right: int, unit_of: list[Unit]) -> None:
    """Merge the units at two positions; the smaller one becomes empty. The first of `positions`
    stays the lowest. `_finish` sorts the others."""
    larger, smaller = unit_of[left], unit_of[right]
    if larger is smaller:
        return
    if len(smaller.positions) > len(larger.positions):
        larger, smaller = smaller, larger
    for position in smaller.positions:
        unit_of[position] = larger
    joint = len(larger.positions)
    larger.positions.extend(smaller.positions)
    if larger.positions[joint] < larger.positions[0]:
        larger.positions[0], larger.positions[joint] = larger.positions[joint], larger.positions[0]
        larger.summary = smaller.summary
    larger.tokens += smaller.tokens
    larger.in_prefix = larger.in_prefix or smaller.in_prefix
    smaller.positions = []


def _finish(
    items: Sequence[Item], links: Links, positions: dict[int, int], reasoning: dict[str, int]
) -> None:
    """Complete the units, and create bonds for those that may still grow."""
    unit_of = links.unit_of
    for caller, result in links.pairs:
        _merge(caller, result, unit_of)
    links.units = [unit for unit in links.units if unit.positions]
    links.units.sort(key=lambda unit: unit.positions[0])
    for unit in links.units:
        if len(unit.positions) > 1:
            unit.positions.sort()
    totals_by_unit: dict[int, UnitTotals] = {}
    for calls in links.open_calls.values():
        for call in calls:
            unit = unit_of[positions[id(call.item)]]
            call.unit_totals = _unit_totals(unit, totals_by_unit)
            if call.marker is None:
                unit.waiting = True
    links.pending_reasoning = {
        role: (items[position], _unit_totals(unit_of[position], totals_by_unit))
        for role, position in reasoning.items()
    }


def _unit_totals(unit: Unit, totals_by_unit: dict[int, UnitTotals]) -> UnitTotals:
    unit_totals = totals_by_unit.get(id(unit))
    if unit_totals is None:
        unit_totals = totals_by_unit[id(unit)] = UnitTotals(
            unit.tokens, len(unit.positions), unit.in_prefix
        )
    return unit_totals


def is_undisturbed(old: Sequence[Item], new: Sequence[Item]) -> bool:
    """Whether the items that are in both lists have the same pairs in both."""
    stays = {id(item) for item in old} & {id(item) for item in new}
    return _pairs(old, stays) == _pairs(new, stays)


def _pairs(items: Sequence[Item], among: set[int]) -> set[frozenset[int]]:
    linked = [item for item in items if not item.is_plain]
    pairs = {
        frozenset((id(linked[caller]), id(linked[result]))) for caller, result in link(linked).pairs
    }
    return {pair for pair in pairs if pair & among}


class Analysis(msgspec.Struct, eq=False):
    """The units of a window, prepared for eviction."""

    units: list[Unit]
    unit_of: list[Unit]
    last_turn: int
    last_user: Unit | None
    """The unit of the question: the last user message, or the last summary in its place."""
    newest: list[Unit]
    """The units of the newest message. It has several if late results moved to their calls."""
    first: list[Unit]
    """The units that the strategy adds to the floor, such as those of `keep_first`."""
    counted: int
    """The number of messages that a `limit` counts: all except the pinned prefix, `first` and the
    last user message."""
    kept: list[Unit] = []
    """The units that `keep` has added to `first`."""
    whole_calls: set[str] = set()
    """The ids of calls whose results are not cut."""

    def keep(self, unit: Unit) -> None:
        """Add a unit to the floor."""
        if unit.floor and (unit.in_prefix or unit.waiting or unit in (*self.newest, *self.first)):
            return
        self.counted -= len(unit.positions)
        if unit is self.last_user:
            self.counted += 1  # The last user message was not counted in the first place.
        self.first.append(unit)
        self.kept.append(unit)
        unit.floor = True


def analyse(items: Sequence[Item], keep_first: int = 0) -> Analysis:
    """Find the turns and the floor. If `keep_first` is not 0, the floor includes the first user
    message, and the first `keep_first` messages that are not system messages."""
    links = link(items)
    last_turn, last_user = _number_turns(items, links.unit_of)
    newest = _newest_units(items, links.unit_of)
    counted = 0
    for unit in links.units:
        unit.floor = unit.in_prefix or unit.waiting or unit is last_user
        if not unit.in_prefix:
            counted += len(unit.positions)
    for unit in newest:
        unit.floor = True
    if summary := find_provider_summary(items):
        links.unit_of[summary[0]].floor = True
    positions = () if keep_first == 0 else _first_positions(items, keep_first)
    first = list(dict.fromkeys([links.unit_of[position] for position in positions]))
    for unit in first:
        unit.floor = True
        counted -= 0 if unit.in_prefix else len(unit.positions)
    if last_user is not None and not last_user.in_prefix and last_user not in first:
        counted -= 1
    return Analysis(links.units, links.unit_of, last_turn, last_user, newest, first, counted)


def _first_positions(items: Sequence[Item], keep_first: int) -> list[int]:
    non_system = (
        position
        for position, item in enumerate(items)
        if item.role not in SYSTEM_ROLES and type(item) is not ListItem
    )
    from_user = (
        position
        for position, item in enumerate(items)
        if item.role == "user" and not item.is_results_alone() and type(item) is not ListItem
    )
    return [*islice(non_system, keep_first), *islice(from_user, 1)]


def find_provider_summary(items: Sequence[Item]) -> tuple[int, int] | None:
    """The positions of the item and of the part with the newest summary of a provider. A summary
    that costs nothing is skipped: either the model does not get it, or a newer one replaces it."""
    for position in range(len(items) - 1, -1, -1):
        if not items[position].is_plain:
            for part, info in reversed(list(items[position].active_parts())):
                if info.kind == PROVIDER_SUMMARY and info.tokens:
                    return position, part
    return None


def _number_turns(items: Sequence[Item], unit_of: Sequence[Unit]) -> tuple[int, Unit | None]:
    """Number the units by turn. A turn starts at a user message that is not only results and is not
    inside an earlier unit. Returns the last turn and the unit of the question."""
    turn = 0
    reach = -1
    last_user: Unit | None = None
    last_summary: Unit | None = None
    for position, item in enumerate(items):
        unit = unit_of[position]
        if item.role == "user" and not item.is_results_alone():
            if type(item) is SummaryItem:
                last_summary = unit
            elif type(item) is MessageItem:
                last_user = unit
                if reach < position and unit.positions[0] == position:
                    turn += 1
        if unit.positions[0] == position:
            unit.turn = turn
            if unit.positions[-1] > reach:
                reach = unit.positions[-1]
    return turn, last_user or last_summary


def _newest_units(items: Sequence[Item], unit_of: Sequence[Unit]) -> list[Unit]:
    """The units of the items with the highest `to_seq`, in window order."""
    newest_seq = max([item.to_seq for item in items if type(item) is not MarkerItem], default=-1)
    found: dict[int, Unit] = {}
    for position, item in enumerate(items):
        if item.to_seq == newest_seq and type(item) is not MarkerItem:
            found[id(unit_of[position])] = unit_of[position]
    return list(found.values())


def discounted(items: Sequence[Item]) -> list[Item] | None:
    """The items, with no cost for what stands before a provider's summary. The pinned prefix keeps
    its cost, and so does a unit that goes on behind the summary. None if no cost changes."""
    found = find_provider_summary(items)
    if found is None:
        return None
    end, part = found
    new = list(items)
    for unit in link(items).units:
        if not unit.in_prefix and not unit.waiting and unit.positions[-1] < end:
            for position in unit.positions:
                new[position] = _without_cost(items[position], len(items[position].parts))
    new[end] = _without_cost(items[end], part)
    return None if new == list(items) else new


def _without_cost(item: Item, parts: int) -> Item:
    """The item with no cost for its first parts."""
    if not any(part.tokens for part in item.parts[:parts]):
        return item
    counts = (*[0] * parts, *[part.tokens for part in item.parts[parts:]])
    if type(item) is MessageItem:
        return edited(item, counts=counts)
    return recounted_summary(item, counts) if type(item) is SummaryItem else item
