"""Units that left a window and return to it: for a pin, or for a late result.

The leader finds the unit in the history with `find_unit` and sends it with the command. Functions
change nothing. Invariant: a returned call has its result or a marker (W2).
"""

from collections.abc import Container, Iterable, Sequence

import msgspec

from context_node.contexts.apply.rewrites import restored_item
from context_node.contexts.shard.commands import StoredMessage
from context_node.contexts.shard.prepared_messages import PreparedMessage
from context_node.contexts.window.items import LIVE, MARKER, Item, edited, info_decoder
from context_node.contexts.window.units import Unit, is_undisturbed, link
from context_node.contexts.window.window import Window
from context_node.messages.parts import CALL, CALL_AND_RESULT, RESULT

UNIT_REACH = 256
"""Messages before and after a message that are searched for its calls and results."""


def find_unit(rows: Sequence[StoredMessage], seq: int, call_id: str = "") -> list[StoredMessage]:
    """The unit that holds message `seq`, or only its call `call_id`, in window order. `rows` is the
    history around it. A message with several results may hold several units. A message that is in
    no window comes back alone, without parts."""
    window = Window()
    for row in rows:
        window.join(restored_item(row))
    by_seq = {row.seq: row for row in rows}
    wanted: dict[int, Unit] = {}
    for position, unit in enumerate(link(window.items).unit_of):
        item = window.items[position]
        if item.kind == LIVE and item.seq == seq and (not call_id or calls(item, call_id)):
            wanted[id(unit)] = unit
            if call_id:
                break
    positions = sorted(position for unit in wanted.values() for position in unit.positions)
    members = [
        window.items[position] for position in positions if window.items[position].kind == LIVE
    ]
    if not members and seq in by_seq:
        parts = tuple(range(len(info_decoder.decode(by_seq[seq].info).parts)))
        return [msgspec.structs.replace(by_seq[seq], skipped=parts)]
    return [msgspec.structs.replace(by_seq[item.seq], skipped=item.skipped) for item in members]


def calls(item: Item, call_id: str) -> bool:
    """Whether the item has a call with this id."""
    return any(
        part.call_id == call_id and part.kind in (CALL, CALL_AND_RESULT)
        for _, part in item.active_parts()
    )


def newest_callers(rows: Iterable[StoredMessage], call_ids: Container[str]) -> dict[str, int]:
    """By call id, the seq of the newest message that has the call. `rows` are ascending."""
    return {
        part.call_id: row.seq
        for row in rows
        for part in info_decoder.decode(row.info).parts
        if part.kind in (CALL, CALL_AND_RESULT) and part.call_id in call_ids
    }


def missing_calls(window: Window, messages: Sequence[PreparedMessage]) -> list[str]:
    """The ids of results in `messages` for which neither the window nor an earlier
    prepared message has a call."""
    for message in messages:
        for part in message.parts:
            if part.kind == RESULT:
                return _missing_calls(window, messages)
    return []


def _missing_calls(window: Window, messages: Sequence[PreparedMessage]) -> list[str]:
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


def with_unit(
    items: Sequence[Item], restored: Sequence[StoredMessage], pinned_seq: int = 0
) -> list[Item] | None:
    """The items with a unit at its position in the history. It replaces the parts that are still in
    the window. None if other messages use the ids of its calls."""
    pinned = {pinned_seq, *(item.seq for item in items if item.pinned)}
    block = _block(restored, pinned)
    if not block:
        return list(items)
    gone = _find_positions(items, block)
    rest = [item for index, item in enumerate(items) if index not in gone]
    first = min(item.seq for item in block)
    # Between two units, so that no result is separated from its call.
    starts = (unit.positions[0] for unit in link(rest).units)
    later = (index for index in starts if rest[index].kind != MARKER and rest[index].seq > first)
    position = next(later, len(rest))
    new = [*rest[:position], *block, *rest[position:]]
    return new if is_undisturbed(items, new) else None


def _block(restored: Sequence[StoredMessage], pinned: set[int]) -> list[Item]:
    scratch = Window()
    scratch.replace_items(
        edited(restored_item(message, pinned=message.seq in pinned), skipped=message.skipped)
        for message in restored
        if len(message.skipped) < len(info_decoder.decode(message.info).parts)
    )
    # Waiting calls never leave the window, so the calls of this unit no longer wait.
    scratch.end_waiting()
    return scratch.items


def _find_positions(items: Sequence[Item], block: Sequence[Item]) -> set[int]:
    """The positions of those parts of `block` that are still in the window, and of the markers for
    their missing results."""
    parts = {
        (item.seq, part) for item in block if item.kind == LIVE for part, _ in item.active_parts()
    }
    gone = {
        position
        for position, item in enumerate(items)
        if item.kind == LIVE and any((item.seq, part) in parts for part, _ in item.active_parts())
    }
    left = {id(items[position]) for position in gone}
    open_calls = [call for calls in link(items).open_calls.values() for call in calls]
    markers = {id(call.marker) for call in open_calls if id(call.item) in left}
    return gone | {position for position, item in enumerate(items) if id(item) in markers}
