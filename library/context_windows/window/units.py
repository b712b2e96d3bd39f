"""Groups the items of a window into units and turns, and finds the units that must not be evicted.

A unit is a message with everything that must stay with it: the results of its tool calls, and the
reasoning that led to them. A turn is a user message and everything up to the next user message.
docs/design/windows.md ("Calls and results") gives the rules for special cases.

Invariants: each item is in exactly one unit; `link` finds the same unanswered calls as adding the
items one by one with `Window.join`.

The newest summary of a provider's own compaction is never evicted. Claude ignores all messages
before its `compaction` block, so those count as 0 tokens. They stay in the window until the next
eviction, so that a request is returned as it was received. OpenAI does read the messages before its
`compaction` item.
"""

from collections.abc import Sequence
from itertools import islice

import msgspec

from context_windows.messages.parts import (
    CALL,
    CALL_AND_RESULT,
    PROVIDER_SUMMARY,
    RESULT,
    PartInfo,
    summary_provider,
)
from context_windows.window.items import SYSTEM_ROLES, Item, MessageItem, edited
from context_windows.window.synthetic_items import (
    ListItem,
    MarkerItem,
    SummaryItem,
    recounted_summary,
)


class UnitTotals(msgspec.Struct, eq=False):
    """The token count and item count of a group of messages that must stay together, such as a tool
    call and its results. The counts grow as messages are appended.

    When two groups merge, one object points to the other, as in a union-find tree.
    """

    tokens: int
    count: int
    in_prefix: bool
    into: UnitTotals | None = None
    """The parent in the union-find tree: the object that took over these counts when two groups of
    messages were merged. None if this object is the root."""

    def root(self) -> UnitTotals:
        """Return the root of the union-find tree, which holds the current counts for the whole
        merged group of messages."""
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
    """The placeholder result that was added when the conversation continued without this call's
    result. None while the result is still expected."""


OpenCalls = dict[str, list[OpenCall]]
"""The tool calls without a result, by call id, oldest first. For each id, the calls that already
have a placeholder result precede the calls that are still waiting."""


def take_call(part: PartInfo, open_calls: OpenCalls, item: Item) -> OpenCall | None:
    """If `part` is a tool result, remove the latest call with the same id from `open_calls` and
    return that call. Returns None if the part answers no call. `item` is the message that contains
    the part."""
    # Two kinds of parts cannot answer a call that already has a placeholder result. An AI SDK tool
    # part contains a call itself, which may be a new call that reuses the id. A part of a summary
    # cannot move to the placeholder's position, because summaries are never edited.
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
    """Whether this group of messages is permanent in the window, because it contains a leading
    system message, a pinned message or similar content that is never evicted."""
    summary: bool
    """Whether the unit's first item is a summary."""
    waiting: bool = False
    """Whether a tool call in the unit still waits for its result."""
    turn: int = 0
    """The number of the turn in which the unit begins. Each user message starts a turn, and
    whatever precedes the first user message is turn 0."""
    floor: bool = False
    """Whether compaction must keep this group of messages, for example because it contains the
    system prompt or the newest message."""


class PlacedResult(msgspec.Struct, frozen=True, eq=False):
    """The location of a tool result and of its call in a window."""

    caller: int
    """The position of the item that contains the tool call."""
    position: int
    """The position of the item that contains the tool result."""
    part: int
    """The position of the tool result among the parts of its item."""
    earlier: PlacedResult | None = None
    """The previous result of the same tool call, or None if this result is the first."""


class Links(msgspec.Struct, eq=False):
    """Describes which of a window's items belong together: tool calls with their results, and
    reasoning with the message that it led to."""

    units: list[Unit]
    """The groups of items that stay together, ordered by their first item."""
    unit_of: list[Unit]
    """For each position in the window, the unit (group of items) that contains that item."""
    open_calls: OpenCalls
    pairs: list[tuple[int, int]]
    """The window positions (call, result) of each tool call and its result. A placeholder for a
    missing result counts as a result."""
    calls: int
    """The number of tool calls in the window, answered or not. Calls that carry their result in the
    same message part are not counted."""
    pending_reasoning: dict[str, tuple[Item, UnitTotals]]
    """The messages that contain only reasoning, and still wait for the answer or tool call that the
    reasoning leads to. Maps the role to that message and the totals of its group."""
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
    """Merge the groups of messages that contain the window positions `left` and `right`. The larger
    group absorbs the smaller group, which is left empty."""
    # The lowest position stays first in `positions`, and `_finish` sorts the rest.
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
    """Complete `links` after all items were scanned: merge each tool call and its results into one
    group, and sort the groups. Groups that still expect a result or an answer get running
    totals."""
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
    """Whether a change from the items `old` to the items `new` leaves every remaining tool call
    paired with the same result, and every remaining result with the same call."""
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
    """The group of items that contains the last user message. Without such a message, it is the
    group of the last summary with the user role, or else None."""
    newest: list[Unit]
    """The groups of items that contain the newest message. There is usually one, but a message with
    late tool results is split so that each result sits next to its call."""
    first: list[Unit]
    """The groups of messages that the compaction strategy has chosen never to evict, such as the
    first messages of the conversation with the option `keep_first`."""
    counted: int
    """The number of items that count toward the strategy's maximum number of messages. System and
    pinned messages, the last user message, and messages that the strategy never evicts are
    exempt."""
    kept: list[Unit] = []
    """The groups of messages that were exempted from eviction by calling `keep`, such as the user's
    task. They are also listed in `first`."""
    whole_calls: set[str] = set()
    """The ids of the tool calls whose results must not be truncated."""
    whole: list[Unit] = []
    """The kept requests and answers whose text fits, and must not be truncated."""
    notes_tokens_min: int = 0
    """The tokens that are needed to mark the gaps between the kept messages."""
    gaps: Sequence[int] = ()
    """The ascending sequence numbers of evicted requests, at least one for each gap."""
    has_outputs: bool = False
    """Whether an app is known to have sent the output of a command as a user message."""
    has_calls: bool = False
    """Whether the conversation is known to have real tool calls."""

    def keep(self, unit: Unit) -> None:
        """Exempt a group of messages from eviction, and from the strategy's maximum number of
        messages."""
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
    """Find the newest summary that the provider's own compaction wrote, such as Claude's
    `compaction` block. Returns (item position, part position), or None if there is none."""
    # A summary of 0 tokens is ignored, because it is not sent to this model or a newer summary
    # replaces it.
    for position in range(len(items) - 1, -1, -1):
        if not items[position].is_plain:
            for part, info in reversed(list(items[position].active_parts())):
                if info.kind == PROVIDER_SUMMARY and info.tokens:
                    return position, part
    return None


def find_claude_summary(items: Sequence[Item]) -> tuple[int, int] | None:
    """As `find_provider_summary`, but only if the summary is Claude's, and so replaces all messages
    before it."""
    if found := find_provider_summary(items):
        part = msgspec.json.decode(items[found[0]].unedited_body())["parts"][found[1]]
        return found if summary_provider(part) == "anthropic" else None
    return None


def _number_turns(items: Sequence[Item], unit_of: Sequence[Unit]) -> tuple[int, Unit | None]:
    """Number the turns of a window, each of which starts at a user message, and store the numbers
    in `Unit.turn`. Returns the last turn's number, and the group of items with the last user
    message."""
    # A user message starts no turn if it contains only tool results, or lies inside an earlier
    # unit. Without any user message, the last summary with the user role is returned instead.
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
    """Return the groups of items that contain the message with the highest sequence number, in
    window order."""
    newest_seq = max([item.to_seq for item in items if type(item) is not MarkerItem], default=-1)
    found: dict[int, Unit] = {}
    for position, item in enumerate(items):
        if item.to_seq == newest_seq and type(item) is not MarkerItem:
            found[id(unit_of[position])] = unit_of[position]
    return list(found.values())


def discounted(items: Sequence[Item], found: tuple[int, int] | None) -> list[Item] | None:
    """Set the token counts to 0 for the messages that the provider has summarized with its own
    compaction, because the provider no longer reads them. `found` is the position of its summary.
    Returns the new items, or None if no count changes.

    System and pinned messages keep their counts. So do tool calls that had no result yet when the
    summary was written.
    """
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
