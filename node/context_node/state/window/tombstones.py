"""Repairs a window after one of its messages is erased, hidden or updated, so that model providers
still accept it.

For example, erasing a tool call must not leave its result behind. In a repaired window, every tool
result follows its call, and only calls at the very end may lack a result (see docs/promises.md).
"""

from collections.abc import Callable, Iterable, Sequence

from context_windows.messages.parts import RESULT
from context_windows.preparation.prepared_messages import names_origin
from context_windows.window.items import SYSTEM_ROLES, Item, MessageItem, edited
from context_windows.window.ranges import Range
from context_windows.window.synthetic_items import ListItem, MarkerItem, list_item, marker_item
from context_windows.window.units import link, waiting_calls
from context_windows.window.window import Window, joined


def without_messages(items: Sequence[Item], is_gone: Callable[[int], bool]) -> list[Item]:
    """Return a window's `items` without the messages for which `is_gone(seq)` is true.

    An assistant message is removed together with its reasoning and tool results. If a tool call
    stays but its result is removed, the call gets a placeholder result, so that the app does not
    run the tool again.
    """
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
    """Return a window's messages without the empty placeholders of erased messages. If an erased
    message was preceded by the model's reasoning, that is dropped too."""
    blank = [position for position, item in enumerate(items) if item.is_blank()]
    if not blank:
        return items
    gone = {each for position in blank for each in _reasoning_before(items, position)}
    return joined(item for position, item in enumerate(items) if position not in gone).items


def mark_erased_results(window: Window, messages: Iterable[Item]) -> None:
    """Add a placeholder result to each tool call whose real result may have been erased. Otherwise
    the call would look unanswered, and the app might run the tool again.

    Pass the window's messages as `messages`, including the erased ones.
    """
    calls = waiting_calls(window.open_calls)
    newest = max([call.item.seq for call in calls], default=0)
    # An erased message no longer says which call it answered, so all calls get a result.
    if calls and any(
        item.seq > newest and not item.parts and item.role not in {"assistant", *SYSTEM_ROLES}
        for item in messages
    ):
        window.end_waiting()


def with_returned(items: Sequence[Item], returned: Sequence[Item]) -> list[Item]:
    """Put messages that had left a window (`returned`) back among its contents (`items`), and
    return the result. They are inserted in chronological order, but never between a tool call and
    its result."""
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


def with_revision(items: Sequence[Item], new: Item, *, has_asides: bool = True) -> list[Item]:
    """Return a window's contents with `new` in place of the message that has the same seq. If there
    is no such message, `new` is inserted in seq order. With `has_asides`, it also follows the newer
    messages that stand before its question, and the results of those that are copies."""
    mine = [position for position, item in enumerate(items) if item.is_message(new.seq)]
    position = mine[-1] if mine else position_after(items, new.seq)
    copied_calls = set[str]()
    while has_asides and not mine and position < len(items):
        item = items[position]
        if type(item) is MessageItem and 0 < item.precedes < new.seq:
            # No entry before revision 7 stores a copy with a record, so this needs no gate.
            copied_calls.update(item.call_ids() if names_origin(item.original) else ())
        elif not _has_result(item, copied_calls):
            break
        position += 1 + position_after(items[position + 1 :], new.seq)
    before = [item for item in items[:position] if not item.is_message(new.seq)]
    if not mine:  # The calls before it may have got their markers only from the later messages.
        while before and type(before[-1]) is MarkerItem:
            before.pop()
    return joined([*before, new, *items[position + bool(mine) :]]).items


def without_entries(items: Sequence[Item], gone: Range) -> list[Item]:
    """Return a window's `items` without the notes about the messages in the seq range `gone`.

    A note is a detail, such as an order id, that compaction keeps in the window when it drops a
    message.
    """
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
    """Return the index of the first entry in a window that is newer than message `seq`, or
    `len(items)` if there is none."""
    later = (at for at, item in enumerate(items) if item.seq > seq and type(item) is not MarkerItem)
    return next(later, len(items))


def _has_result(item: Item, call_ids: set[str]) -> bool:
    return any(part.kind == RESULT and part.call_id in call_ids for part in item.parts)


def _is_before(returned: Item, item: Item) -> bool:
    """Return whether a message that is being put back into a window (`returned`) belongs before
    `item`, which is already there."""
    is_opening = type(item) is ListItem or item.is_profile()
    # A system message wins a tie, because a summary of the whole window starts at the system
    # prompt's seq.
    is_first = (returned.seq == item.seq or is_opening) and returned.role in SYSTEM_ROLES
    is_pinned = type(item) is MessageItem and item.pinned
    is_prompt = item.in_prefix_itself and item.role in SYSTEM_ROLES and not is_pinned
    return (returned.seq < item.seq and not is_prompt) or is_first


def _blocks(items: Sequence[Item]) -> list[list[Item]]:
    """Split a window into groups of consecutive messages. Each message is a group of its own,
    except that linked messages, such as a tool call and its result, stay together."""
    blocks: list[list[Item]] = []
    reach = -1
    for position, unit in enumerate(link(items).unit_of):
        if position > reach and (type(items[position]) is not MarkerItem or not blocks):
            blocks.append([])
        blocks[-1].append(items[position])
        reach = max(reach, unit.positions[-1])
    return blocks


def _without_results(item: Item, call_ids: set[str]) -> Item:
    """Return a message without its results for the tool calls in `call_ids`.

    Use this when removing those calls. A result that was left behind could be paired with an older
    call that has the same id.
    """
    # A placeholder result needs no change, because joining drops it.
    if type(item) is not MessageItem:
        return item
    parts = item.active_parts()
    return edited(
        item, skipped=[at for at, part in parts if part.kind == RESULT and part.call_id in call_ids]
    )


def _reasoning_before(items: Sequence[Item], position: int) -> Iterable[int]:
    """Yield the indexes of the messages right before `items[position]` that hold only the model's
    reasoning.

    When an answer is removed, its reasoning must go too, or OpenAI rejects the request.
    """
    role = items[position].role
    for earlier in reversed(range(position)):
        item = items[earlier]
        if type(item) is MarkerItem:
            continue
        if not (type(item) is MessageItem and item.role == role and item.is_reasoning_alone()):
            return
        yield earlier
