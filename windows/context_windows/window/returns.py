"""Brings a unit back to a window that it has left, for a pin or for a late result.

    for call_id in missing_calls(window, [message]):
        unit = unit_items(messages_around_the_call, call_seq, call_id)
        items = with_unit_items(window.items, unit)

Invariant: a returned call has its result or a marker (W2).
"""

from collections.abc import Iterable, Sequence
from typing import Protocol

from context_windows.messages.parts import CALL, CALL_AND_RESULT, RESULT, PartInfo
from context_windows.window.items import Item, MessageItem, edited, message_items
from context_windows.window.synthetic_items import MarkerItem
from context_windows.window.units import Unit, is_undisturbed, link
from context_windows.window.window import Window, joined

UNIT_REACH = 256
"""Messages before and after a message that are searched for its calls and results."""

CALL_REACH = 1_000
"""Number of the newest messages in which the call of a late result is searched."""


CALLS_MAX = 16
"""Maximum number of calls that one append brings back. The results of others stay in the history
only."""


class HasParts(Protocol):
    """An item, or a message that is about to become one."""

    @property
    def parts(self) -> tuple[PartInfo, ...]: ...


def missing_calls(window: Window, messages: Sequence[HasParts]) -> list[str]:
    """The ids of results in `messages` for which neither the window nor an earlier
    message has a call."""
    for message in messages:
        for part in message.parts:
            if part.kind == RESULT:
                return _missing_calls(window, messages)
    return []


def _missing_calls(window: Window, messages: Sequence[HasParts]) -> list[str]:
    known: set[str] = set()
    missing: dict[str, None] = {}
    for message in messages:
        for part in message.parts:
            if part.kind in (CALL, CALL_AND_RESULT):
                known.add(part.call_id)
            elif (
                part.kind == RESULT
                and part.call_id not in known
                and part.call_id not in window.open_calls
            ):
                missing[part.call_id] = None
    if not missing:
        return []
    links = link(window.items)
    return [each for each in missing if each not in links.results and each not in links.open_calls]


def unit_items(around: Iterable[Item], seq: int, call_id: str = "") -> list[MessageItem]:
    """The unit that holds message `seq`, or only its call `call_id`, in window order. `around` is
    the history around it. A message with several results may hold several units."""
    items = joined(around).items
    wanted: dict[int, Unit] = {}
    for item, unit in zip(items, link(items).unit_of, strict=True):
        if item.is_message(seq) and (not call_id or call_id in item.call_ids()):
            wanted[id(unit)] = unit
            if call_id:
                break
    positions = sorted(position for unit in wanted.values() for position in unit.positions)
    return message_items(items[position] for position in positions)


def with_unit_items(
    items: Sequence[Item], unit: Sequence[MessageItem], pinned_seq: int = 0
) -> list[Item] | None:
    """The items with a unit at its position in the history. It replaces the parts that are still in
    the window. None if other messages use the ids of its calls."""
    if not unit:
        return list(items)
    pinned = {pinned_seq, *(item.seq for item in message_items(items) if item.pinned)}
    scratch = Window()
    scratch.replace_items(edited(item, pinned=item.seq in pinned) for item in unit)
    # Waiting calls never leave the window, so the calls of this unit no longer wait.
    scratch.end_waiting()
    block = scratch.items
    replaced = _find_positions(items, block)
    rest = [item for index, item in enumerate(items) if index not in replaced]
    first = min(item.seq for item in block)
    # Between two units, so that no result is separated from its call.
    starts = (unit.positions[0] for unit in link(rest).units)
    later = (
        index for index in starts if type(rest[index]) is not MarkerItem and rest[index].seq > first
    )
    position = next(later, len(rest))
    new = [*rest[:position], *block, *rest[position:]]
    return new if is_undisturbed(items, new) else None


def _find_positions(items: Sequence[Item], block: Sequence[Item]) -> set[int]:
    """The positions of those parts of `block` that are still in the window, and of the markers for
    their missing results."""
    parts = {
        (item.seq, part)
        for item in block
        if type(item) is MessageItem
        for part, _ in item.active_parts()
    }
    found = {
        position
        for position, item in enumerate(items)
        if type(item) is MessageItem
        and any((item.seq, part) in parts for part, _ in item.active_parts())
    }
    found_ids = {id(items[position]) for position in found}
    open_calls = [call for calls in link(items).open_calls.values() for call in calls]
    markers = {id(call.marker) for call in open_calls if id(call.item) in found_ids}
    return found | {position for position, item in enumerate(items) if id(item) in markers}
