"""Lets a message leave out lines that an earlier message of the window has (`PartInfo.repeated`).

It is a cut of the depth `REPEATED_DEPTH`, which only an append makes. Invariant: the earlier
message is in the window with all those lines. A compaction first gives all messages their lines
back.
"""

from collections.abc import Callable, Iterable, Sequence

from context_node.contexts.window.items import LIVE, REPEATED_DEPTH, Item, edited

EARLIER_ITEMS = 24
"""Number of the newest items in which the lines may be."""


def has_all_lines(item: Item) -> bool:
    """Whether later messages may rely on the lines that an item shows."""
    is_cut = any(depth != REPEATED_DEPTH for _, depth in item.cuts)
    is_edited = is_cut or item.skipped or item.cleared or item.stripped
    return item.kind == LIVE and item.tokens > 0 and not is_edited


def without_repeated_lines(item: Item, earlier: Iterable[Item]) -> Item:
    """A new item without the lines that the `earlier` items have."""
    held = {each.seq for each in earlier if has_all_lines(each)}
    cuts = [
        (position, REPEATED_DEPTH)
        for position, part in enumerate(item.parts)
        if part.repeated is not None and held.issuperset(part.repeated.seqs)
    ]
    return edited(item, cuts=cuts) if cuts else item


def with_needed_lines(items: Sequence[Item], earlier: Iterable[Item]) -> list[Item]:
    """The items with the lines that none of the `earlier` ones has any more."""
    if not any(depth == REPEATED_DEPTH for item in items for _, depth in item.cuts):
        return list(items)
    return with_lines(items, {each.seq for each in earlier if has_all_lines(each)}.issuperset)


def with_lines(items: Sequence[Item], are_held: Callable[[Iterable[int]], bool]) -> list[Item]:
    """The items with the lines whose messages, by their seqs, are not held."""
    return [_with_lines(item, are_held) if item.cuts else item for item in items]


def _with_lines(item: Item, are_held: Callable[[Iterable[int]], bool]) -> Item:
    undone = [
        (position, 0)
        for position, depth in item.cuts
        if depth == REPEATED_DEPTH
        and (repeated := item.parts[position].repeated) is not None
        and not are_held(repeated.seqs)
    ]
    return edited(item, cuts=undone) if undone else item
