"""Groups the items of a window into units and turns, and finds the units that must not be evicted.

A unit is a message with everything that must stay with it: the results of its tool calls, and the
reasoning that led to them. A turn is a user message and everything up to the next user message.
docs/design/windows.md ("Calls and results") gives the rules for special cases.

Invariants: each item is in exactly one unit; `link` finds the same unanswered calls as adding the
items one by one with `Window.join`.

A provider's own summary (Claude's `compaction` block, OpenAI's `compaction` item) replaces all
earlier messages, which the provider then ignores. Those messages therefore count as 0 tokens, and
the newest such summary is never evicted. The messages stay in the window until the next eviction,
so that a request is returned as it was received.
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
    """The running totals of a unit (items that stay together) that later items may still join.

    The unit's unanswered tool calls and pending reasoning share this object. Merged units form a
    union-find tree.
    """

    tokens: int
    count: int
    in_prefix: bool
    into: "UnitTotals | None" = None
    """The totals that these totals were merged into, or None if this object is the root."""

    def root(self) -> "UnitTotals":
        """Follow all merges, and return the object that holds the totals of the whole unit."""
        unit_totals = self
        while unit_totals.into is not None:
            if unit_totals.into.into is not None:
                unit_totals.into = unit_totals.into.into
            unit_totals = unit_totals.into
        return unit_totals


class OpenCall(msgspec.Struct, eq=False):
    """A tool call in a window that has no result yet."""

    item: Item
    call_id: str
    part: int
    """The position of the tool call among the parts of `item`."""
    number: int
    """The position of this call among all tool calls of the window."""
    unit_totals: UnitTotals
    marker: MarkerItem | None = None
    """The placeholder for the missing result. None while the call is still waiting for its
    result."""


OpenCalls = dict[str, list[OpenCall]]
"""The tool calls without a result, by call id, oldest first. For each id, the calls that already
have a placeholder result precede the calls that are still waiting."""


def take_call(part: PartInfo, open_calls: OpenCalls, item: Item) -> OpenCall | None:
    """Find the tool call that a part of `item` answers, remove it from `open_calls` and return it.

    The match is the latest open call with the part's id. Returns None if the part answers no call.

    A call that already has a marker (a placeholder result) is not answered by two kinds of parts.
    An AI SDK tool part contains a call itself, which may be a new call that reuses the id. A part
    of a summary cannot move to the marker's position, because summaries are never edited.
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
    """Return the latest tool call with this id that still waits for its result, or None. The call
    is not removed from `open_calls`."""
    for call in reversed(open_calls.get(call_id, ())):
        if call.marker is None:
            return call
    return None


def waiting_calls(open_calls: OpenCalls) -> list[OpenCall]:
    """Return the tool calls that still wait for their result, and so have no placeholder result."""
    return [call for calls in open_calls.values() for call in calls if call.marker is None]


def opens_call(part: PartInfo) -> bool:
    """Whether the part is a tool call that still needs a result."""
    return part.kind == CALL or (part.kind == CALL_AND_RESULT and not part.ended)


class Unit(msgspec.Struct, eq=False):
    """A group of items that are kept or evicted together: a message, the results of its tool calls,
    and the reasoning that led to it."""

    positions: list[int]
    """The positions of the unit's items in the window, ascending."""
    tokens: int
    in_prefix: bool
    """Whether the unit is in the pinned prefix: it contains, for example, a leading system message
    or a pinned message."""
    summary: bool
    """Whether the unit's first item is a summary."""
    waiting: bool = False
    """Whether a tool call in the unit still waits for its result."""
    turn: int = 0
    """The number of the turn in which the unit begins. Each user message starts a turn, and
    whatever precedes the first user message is turn 0."""
    floor: bool = False
    """Whether the unit must never be evicted."""


class PlacedResult(msgspec.Struct, frozen=True, eq=False):
    """The location of a tool result and of its call in a window."""

    caller: int
    """The position of the item that contains the tool call."""
    position: int
    """The position of the item that contains the tool result."""
    part: int
    """The position of the tool result among the parts of its item."""
    earlier: "PlacedResult | None" = None
    """The previous result of the same tool call, or None if this result is the first."""


class Links(msgspec.Struct, eq=False):
    """The result of `link`: how a window's tool calls, tool results and reasoning belong
    together."""

    units: list[Unit]
    """The groups of items that stay together, ordered by their first item."""
    unit_of: list[Unit]
    """For each position in the window, the unit (group of items) that contains that item."""
    open_calls: OpenCalls
    pairs: list[tuple[int, int]]
    """The item positions of each tool call and of its result or placeholder result."""
    calls: int
    """The number of tool calls that needed a separate result, whether or not they have one."""
    pending_reasoning: dict[str, tuple[Item, UnitTotals]]
    """The reasoning items that no message of the same role has followed yet, by role."""
    results: dict[str, PlacedResult]
    """The latest result of each tool call, by call id."""
    repeats: list[PlacedResult]
    """The tool results whose call already had an earlier result."""
    orphans: list[tuple[int, int]]
    """The tool results without a call, as (item position, part position). A valid window has
    none."""


def link(items: Sequence[Item]) -> Links:
    """Group items into units that must stay together, in one pass. Each tool result is paired with
    its call, and reasoning is paired with the next message of the same role."""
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
    """Merge the units of the items at two positions, leaving the smaller unit empty. The lowest
    position stays first in `positions`, and `_finish` sorts the rest."""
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
    """Merge each tool call's unit with its result's unit, and sort the units. Then create running
    totals for the units that later items may still join."""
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
    """Whether every item that is in both lists is paired with the same tool calls and results in
    both."""
    stays = {id(item) for item in old} & {id(item) for item in new}
    return _pairs(old, stays) == _pairs(new, stays)


def _pairs(items: Sequence[Item], among: set[int]) -> set[frozenset[int]]:
    linked = [item for item in items if not item.is_plain]
    pairs = {
        frozenset((id(linked[caller]), id(linked[result]))) for caller, result in link(linked).pairs
    }
    return {pair for pair in pairs if pair & among}


class Analysis(msgspec.Struct, eq=False):
    """A window's units (groups of items that stay together), marked with their turn and with
    whether they may be evicted."""

    units: list[Unit]
    unit_of: list[Unit]
    """For each position in the window, the unit that contains that item."""
    last_turn: int
    last_user: Unit | None
    """The unit of the last user message. If the window has no user message, the unit of the last
    summary with the user role, or else None."""
    newest: list[Unit]
    """The units that contain the newest message. There are several if the message's late tool
    results were moved to their calls."""
    first: list[Unit]
    """The units that the strategy protects from eviction, such as the first messages with
    `keep_first`."""
    counted: int
    """The number of items that count toward a strategy's `limit`: all except the pinned prefix
    (system and pinned messages), the units in `first` and the last user message."""
    kept: list[Unit] = []
    """The units that the method `keep` has protected from eviction. They are also in `first`."""
    whole_calls: set[str] = set()
    """The ids of the tool calls whose results must not be truncated."""

    def keep(self, unit: Unit) -> None:
        """Protect a unit from eviction, and stop counting it toward the strategy's `limit`."""
        if unit.floor and (unit.in_prefix or unit.waiting or unit in (*self.newest, *self.first)):
            return
        self.counted -= len(unit.positions)
        if unit is self.last_user:
            self.counted += 1  # The last user message was not counted in the first place.
        self.first.append(unit)
        self.kept.append(unit)
        unit.floor = True


def analyse(items: Sequence[Item], keep_first: int = 0) -> Analysis:
    """Group a window's items into units and turns, and mark the floor: the units that are never
    evicted.

    If `keep_first` is not 0, the floor also includes the first user message, and the first
    `keep_first` messages that are not system messages.
    """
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
    """Return the item position and part position of the newest summary that a provider wrote, or
    None.

    A summary of 0 tokens is ignored, because it is not sent to this model or a newer summary
    replaces it.
    """
    for position in range(len(items) - 1, -1, -1):
        if not items[position].is_plain:
            for part, info in reversed(list(items[position].active_parts())):
                if info.kind == PROVIDER_SUMMARY and info.tokens:
                    return position, part
    return None


def _number_turns(items: Sequence[Item], unit_of: Sequence[Unit]) -> tuple[int, Unit | None]:
    """Set the `turn` of every unit. Returns the last turn's number and the unit of the last user
    message, or of the last user-role summary if there is no user message.

    A turn starts at a user message that contains more than tool results, and is not inside an
    earlier unit.
    """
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
    """Return the units that contain the newest message (the highest `to_seq`), in window order."""
    newest_seq = max([item.to_seq for item in items if type(item) is not MarkerItem], default=-1)
    found: dict[int, Unit] = {}
    for position, item in enumerate(items):
        if item.to_seq == newest_seq and type(item) is not MarkerItem:
            found[id(unit_of[position])] = unit_of[position]
    return list(found.values())


def discounted(items: Sequence[Item]) -> list[Item] | None:
    """Return the items with a token count of 0 for everything before a provider's summary, which
    the provider ignores. Returns None if no count changes.

    System and pinned messages keep their counts. So do tool calls that still wait for a result, or
    whose result comes after the summary.
    """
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
    """Return the item with a token count of 0 for its first `parts` parts."""
    if not any(part.tokens for part in item.parts[:parts]):
        return item
    counts = (*[0] * parts, *[part.tokens for part in item.parts[parts:]])
    if type(item) is MessageItem:
        return edited(item, counts=counts)
    return recounted_summary(item, counts) if type(item) is SummaryItem else item
