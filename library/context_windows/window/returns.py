"""Puts an evicted message back into a window, because it was pinned or because a result for its
tool call has arrived.

    for call_id in missing_calls(window, [message]):
        unit = unit_items(messages_around_the_call, call_seq, call_id)
        items = with_unit_items(window.items, unit)

A message returns with its whole unit: its tool calls, their results and its reasoning. Invariant:
every restored call has its result, or a marker in place of the result (W2).
"""

from collections.abc import Iterable, Sequence
from typing import Protocol

from context_windows.messages.parts import CALL, CALL_AND_RESULT, RESULT, PartInfo
from context_windows.window.items import Item, MessageItem, edited, message_items
from context_windows.window.synthetic_items import MarkerItem
from context_windows.window.units import Unit, is_undisturbed, link
from context_windows.window.window import Window, joined

UNIT_REACH = 256
"""When an evicted message is put back into a window, this many messages on each side of it are
searched for the tool calls and results that must return with it."""

CALL_REACH = 1_000
"""When a tool result arrives after its call was evicted, this many of the history's newest messages
are searched for the call."""


CALLS_MAX = 16
"""Maximum number of evicted tool calls that are put back into the window when one append delivers
their results. Further results are stored in the history, but not added to the window."""


class HasParts(Protocol):
    """Anything with message parts: a window item, or a message that is about to be appended."""

    @property
    def parts(self) -> tuple[PartInfo, ...]: ...


def missing_calls(window: Window, messages: Sequence[HasParts]) -> list[str]:
    """Return the call ids of the tool results in `messages` whose call is neither in the window nor
    earlier in `messages`."""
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
    """Return the message with sequence number `seq`, together with the tool calls, tool results and
    reasoning that must stay with it, in window order.

    `around` is the section of the history to search. With `call_id`, only the messages connected to
    that tool call are returned.
    """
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
    """Return the window's items with the evicted messages in `unit` put back in chronological
    order. The message with sequence number `pinned_seq` becomes pinned.

    Returns None if duplicate tool call ids would then pair a result with the wrong call.
    """
    if not unit:
        return list(items)
    pinned = {pinned_seq, *(item.seq for item in message_items(items) if item.pinned)}
    scratch = Window()
    scratch.replace_items(edited(item, pinned=item.seq in pinned) for item in unit)
    # A call that waits for its result is never evicted, so the calls of this unit have stopped
    # waiting.
    scratch.end_waiting()
    block = scratch.items
    replaced = _find_positions(items, block)
    rest = [item for index, item in enumerate(items) if index not in replaced]
    first = min(item.seq for item in block)
    # Insert between two units, so that no tool result is separated from its call.
    starts = (unit.positions[0] for unit in link(rest).units)
    later = (
        index for index in starts if type(rest[index]) is not MarkerItem and rest[index].seq > first
    )
    position = next(later, len(rest))
    new = [*rest[:position], *block, *rest[position:]]
    return new if is_undisturbed(items, new) else None


def _find_positions(items: Sequence[Item], block: Sequence[Item]) -> set[int]:
    """Return the positions of the items that become duplicates when the messages in `block` are put
    back into the window: remnants of the same messages, and placeholders for their tool results."""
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
