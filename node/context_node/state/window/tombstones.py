"""Keeps a window valid when a message is erased, hidden or revised.

Only `mark_erased_results` changes its input. Invariants of the results: no item is a tombstone,
every result follows its call, and only calls at the end wait (W2).
"""

from collections.abc import Callable, Iterable, Sequence

from context_windows.messages.parts import RESULT
from context_windows.window.items import SYSTEM_ROLES, Item, MessageItem, edited
from context_windows.window.ranges import Range
from context_windows.window.synthetic_items import ListItem, MarkerItem, list_item, marker_item
from context_windows.window.units import link, waiting_calls
from context_windows.window.window import Window, joined


def without_messages(items: Sequence[Item], is_gone: Callable[[int], bool]) -> list[Item]:
    """The items without some messages, the reasoning that led to them and the results of their
    calls. Calls that they had answered get a marker: they must not wait again, or an app would run
    them twice."""
    mine = {at for at, item in enumerate(items) if type(item) is MessageItem and is_gone(item.seq)}
    changed: dict[int, list[Item]] = {position: [] for position in mine}
    links = link(items)
    for caller, result in dict.fromkeys(links.pairs):
        if caller in mine and result not in mine:
            (item,) = changed.get(result, [items[result]])
            changed[result] = [_without_results(item, items[caller].call_ids())]
        elif result in mine and caller not in mine:
            answered = [part.call_id for _, part in items[result].active_parts()]
            ids = items[caller].call_ids()
            changed[result] += [marker_item(items[caller].seq, at) for at in answered if at in ids]
    for position in mine:
        changed.update((each, []) for each in _reasoning_before(items, position))
    return joined(
        new for position, item in enumerate(items) for new in changed.get(position, (item,))
    ).items


def without_tombstones(items: list[Item]) -> list[Item]:
    """The items of an earlier window, of which some may be tombstones by now."""
    blank = [position for position, item in enumerate(items) if item.is_blank()]
    if not blank:
        return items
    gone = {each for position in blank for each in _reasoning_before(items, position)}
    return joined(item for position, item in enumerate(items) if position not in gone).items


def mark_erased_results(window: Window, messages: Iterable[Item]) -> None:
    """If a tombstone after the waiting calls may have been a result, give all these calls markers:
    a tombstone no longer says which call it answered. `window` was built from `messages`."""
    calls = waiting_calls(window.open_calls)
    newest = max([call.item.seq for call in calls], default=0)
    if calls and any(
        item.seq > newest and not item.parts and item.role not in {"assistant", *SYSTEM_ROLES}
        for item in messages
    ):
        window.end_waiting()


def with_returned(items: Sequence[Item], returned: Sequence[Item]) -> list[Item]:
    """The items, with each returned one at its position in the history and between two units."""
    scratch = joined(returned)
    # Waiting calls never leave the window, so these no longer wait.
    scratch.end_waiting()
    blocks = _blocks(scratch.items)[::-1]
    new: list[Item] = []
    for block in _blocks(items):
        while blocks and _is_before(blocks[-1][0], block[0]):
            new += blocks.pop()
        new += block
    return joined([*new, *(item for block in reversed(blocks) for item in block)]).items


def with_revision(items: Sequence[Item], new: Item) -> list[Item]:
    """The items with the next revision of a message. If they lack the message, because it was
    blank, it goes before the first later one."""
    mine = [position for position, item in enumerate(items) if item.is_message(new.seq)]
    position = mine[-1] if mine else position_after(items, new.seq)
    before = [item for item in items[:position] if not item.is_message(new.seq)]
    if not mine:  # The calls before it may have got their markers only from the later messages.
        while before and type(before[-1]) is MarkerItem:
            before.pop()
    return joined([*before, new, *items[position + bool(mine) :]]).items


def without_entries(items: Sequence[Item], gone: Range) -> list[Item]:
    """The items without the entries of these messages."""
    new = []
    for item in items:
        entries = item.entries if type(item) is ListItem else ()
        kept = [each for each in entries if not gone[0] <= each.seq <= gone[1]]
        if len(kept) == len(entries):
            new.append(item)
        elif any(each.is_shown for each in kept):
            new.append(list_item(tuple(kept)))
    return new


def position_after(items: Sequence[Item], seq: int) -> int:
    """The position of the first item that is later than message `seq`; the end if none is."""
    later = (at for at, item in enumerate(items) if item.seq > seq and type(item) is not MarkerItem)
    return next(later, len(items))


def _is_before(returned: Item, item: Item) -> bool:
    """Whether a returned item goes before `item`. A returned system message also goes before an
    item with the same seq, because a summary of the whole window begins at the system prompt."""
    is_opening = type(item) is ListItem or item.is_profile()
    is_first = (returned.seq == item.seq or is_opening) and returned.role in SYSTEM_ROLES
    is_pinned = type(item) is MessageItem and item.pinned
    is_prompt = item.in_prefix_itself and item.role in SYSTEM_ROLES and not is_pinned
    return (returned.seq < item.seq and not is_prompt) or is_first


def _blocks(items: Sequence[Item]) -> list[list[Item]]:
    """The items in the shortest runs that split no unit."""
    blocks: list[list[Item]] = []
    reach = -1
    for position, unit in enumerate(link(items).unit_of):
        if position > reach and (type(items[position]) is not MarkerItem or not blocks):
            blocks.append([])
        blocks[-1].append(items[position])
        reach = max(reach, unit.positions[-1])
    return blocks


def _without_results(item: Item, call_ids: set[str]) -> Item:
    """The item without its results for these calls, which joining would give to earlier calls with
    the same ids. A marker needs no change: joining drops it."""
    if type(item) is not MessageItem:
        return item
    parts = item.active_parts()
    return edited(
        item, skipped=[at for at, part in parts if part.kind == RESULT and part.call_id in call_ids]
    )


def _reasoning_before(items: Sequence[Item], position: int) -> Iterable[int]:
    """The positions of the reasoning that led to the item at `position`. It must leave with the
    item, because OpenAI refuses reasoning without the item that followed it."""
    role = items[position].role
    for earlier in reversed(range(position)):
        item = items[earlier]
        if type(item) is MarkerItem:
            continue
        if not (type(item) is MessageItem and item.role == role and item.is_reasoning_alone()):
            return
        yield earlier
