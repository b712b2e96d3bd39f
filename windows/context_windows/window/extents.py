"""The extents of a window: how a record stores its items.

Messages that the history has unchanged are stored as ranges, so a long window takes few bytes.
Invariant: `restore_items(to_extents(items), messages)` gives equal items.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence

import msgspec

from context_windows.messages.parts import PartInfo
from context_windows.window.items import Info, Item, MessageItem, edited, live_item
from context_windows.window.lists import ListEntry
from context_windows.window.ranges import Range, merged
from context_windows.window.synthetic_items import (
    ListItem,
    MarkerItem,
    RecalledItem,
    Sources,
    SummaryItem,
    list_item,
    marker_item,
    stored_block,
    stored_summary,
)

BodyWithInfo = tuple[bytes, Info]
"""(body as JSON, decoded info) of a message of the history."""


class Unchanged(msgspec.Struct, array_like=True, tag=0, forbid_unknown_fields=True):
    """The messages from `first` to `last`, as the history has them."""

    first: int
    last: int


class Edited(msgspec.Struct, frozen=True, array_like=True, tag=1, forbid_unknown_fields=True):
    """A message that is pinned, or that differs from the one in the history; see `MessageItem`."""

    seq: int
    pinned: bool
    skipped: tuple[int, ...]
    cleared: tuple[int, ...]
    counts: tuple[int, ...] | None
    cuts: tuple[tuple[int, int], ...] = ()
    cut_tokens: tuple[tuple[int, ...], ...] = ()
    """The `cut_tokens` of each part after a recount; empty if `counts` is None."""
    stripped: tuple[int, ...] = ()
    bare_tokens: tuple[int, ...] = ()
    """The `bare_tokens` of each part after a recount; empty if `counts` is None."""


class Summary(msgspec.Struct, frozen=True, array_like=True, tag=2, forbid_unknown_fields=True):
    """An item that a rewrite put in place of the messages from `first` to `last`."""

    first: int
    last: int
    body: bytes | None
    """None if the record of an earlier rewrite has it: the one that `origin` names."""
    role: str
    tokens: int
    parts: tuple[PartInfo, ...]
    origin: tuple[int, int]

    @property
    def made_from(self) -> tuple[Range, ...]:
        return ((self.first, self.last),)


class Marker(msgspec.Struct, frozen=True, array_like=True, tag=3, forbid_unknown_fields=True):
    """The replacement for the missing result of a call in message `seq`."""

    seq: int
    call_id: str


class Recalled(msgspec.Struct, frozen=True, array_like=True, tag=4, forbid_unknown_fields=True):
    """The block of the question `seq`. It has copies of the messages `quoted`, and of those of
    other contexts in `sources`."""

    seq: int
    body: bytes | None
    """None if an earlier record has it, as in `Summary`."""
    tokens: int
    quoted: tuple[Range, ...]
    origin: tuple[int, int]
    sources: Sources = ()

    @property
    def made_from(self) -> tuple[Range, ...]:
        return *self.quoted, (self.seq, self.seq)


class Listed(msgspec.Struct, frozen=True, array_like=True, tag=5, forbid_unknown_fields=True):
    """The list of identifiers and notes."""

    entries: tuple[ListEntry, ...]

    def with_entries(self, stays: Callable[[ListEntry], bool]) -> list["Listed"]:
        """The list with the entries that `stays` accepts; nothing if it shows none."""
        kept = tuple(filter(stays, self.entries))
        return [Listed(kept)] if any(entry.is_shown for entry in kept) else []


Extent = Unchanged | Edited | Summary | Marker | Recalled | Listed

WithBody = Summary | Recalled
"""The extents with a text that the history does not have."""


def to_extents(items: Iterable[Item]) -> list[Extent]:
    """The extents of a window's items."""
    extents: list[Extent] = []
    add_extents(extents, items)
    return extents


def add_extents(extents: list[Extent], items: Iterable[Item]) -> None:
    """Add the extents of items that joined a window at its end."""
    last = extents[-1] if extents else None
    for item in items:
        # An edited message never has its original body, so most items need no further check.
        if type(item) is MessageItem and (
            (item.body is item.original and not item.pinned) or not item.is_edited()
        ):
            seq = item.seq
            if type(last) is Unchanged and last.last == seq - 1:
                last.last = seq
                continue
            last = Unchanged(seq, seq)
        else:
            last = _to_extent(item)
        extents.append(last)


def _to_extent(item: Item) -> Extent:
    """The extent of an item that needs one of its own."""
    if type(item) is MessageItem:
        return Edited(
            item.seq,
            item.pinned,
            item.skipped,
            item.cleared,
            item.counts,
            item.cuts,
            () if item.counts is None else tuple([part.cut_tokens for part in item.parts]),
            item.stripped,
            () if item.counts is None else tuple([part.bare_tokens for part in item.parts]),
        )
    if type(item) is ListItem:
        return Listed(item.entries)
    if type(item) is MarkerItem:
        return Marker(item.seq, item.call_id)
    if type(item) is RecalledItem:
        return Recalled(item.seq, item.body, item.tokens, item.quoted, item.origin, item.sources)
    assert type(item) is SummaryItem
    return Summary(
        item.seq, item.to_seq, item.body, item.role, item.tokens, item.parts, item.origin
    )


def drop_last(extents: list[Extent], count: int) -> None:
    """Remove the last `count` items from their extents."""
    for _ in range(count):
        last = extents[-1]
        if type(last) is Unchanged and last.first < last.last:
            last.last -= 1
        else:
            extents.pop()


def extents_between(extents: Iterable[Extent], start: int, stop: int) -> list[Extent]:
    """The extents of the items at the positions [start, stop)."""
    found: list[Extent] = []
    position = 0
    for extent in extents:
        if position >= stop:
            break
        if type(extent) is Unchanged:
            first = extent.first + max(0, start - position)
            last = min(extent.last, extent.first + stop - position - 1)
            if first <= last:
                found.append(Unchanged(first, last))
            position += extent.last - extent.first
        elif position >= start:
            found.append(extent)
        position += 1
    return found


def restore_items(extents: Iterable[Extent], messages: Mapping[int, BodyWithInfo]) -> list[Item]:
    """The items of these extents. `messages` holds the messages that the extents name."""
    items: list[Item] = []
    for extent in extents:
        match extent:
            case Unchanged(first, last):
                items += [live_item(seq, *messages[seq]) for seq in range(first, last + 1)]
            case Edited(seq) if not messages[seq][1].parts:
                # The message was erased after the extents were read.
                items.append(live_item(seq, *messages[seq]))
            case Edited(seq, pinned, skipped, cleared, counts, cuts, cut_tokens):
                items.append(
                    edited(
                        live_item(seq, *messages[seq]),
                        skipped=skipped,
                        cleared=cleared,
                        cuts=cuts,
                        counts=counts,
                        cut_tokens=cut_tokens,
                        stripped=extent.stripped,
                        bare_tokens=extent.bare_tokens,
                        pinned=pinned,
                    )
                )
            case Summary(first, last, body, role, tokens, parts, origin):
                assert body is not None, "`whole_extents` adds it"
                items.append(stored_summary((first, last), body, role, tokens, parts, origin))
            case Listed(entries):
                items.append(list_item(entries))
            case Marker(seq, call_id):
                items.append(marker_item(seq, call_id))
            case Recalled(seq, body, tokens, quoted, origin, sources):
                assert body is not None, "`whole_extents` adds it"
                items.append(stored_block(seq, body, tokens, quoted, origin, sources))
    return items


def extents_upto(extents: Iterable[Extent], last_seq: int) -> list[Extent]:
    """The extents of a window without those after `last_seq`."""
    kept: list[Extent] = []
    for extent in extents:
        if isinstance(extent, Unchanged):
            if extent.first <= last_seq:
                kept.append(Unchanged(extent.first, min(extent.last, last_seq)))
        elif isinstance(extent, Listed):
            kept += extent.with_entries(lambda entry: entry.seq <= last_seq)
        elif (extent.last if isinstance(extent, Summary) else extent.seq) <= last_seq:
            kept.append(extent)
    return kept


def shared_blocks(extents: Iterable[Extent]) -> list[Recalled]:
    """The blocks that quote other contexts."""
    return [each for each in extents if type(each) is Recalled and each.sources]


def without_shared(extents: Sequence[Extent], count: int) -> tuple[list[Extent], int]:
    """The extents without `shared_blocks`, and how many of the first `count` items are left."""
    kept = [each for each in extents if type(each) is not Recalled or not each.sources]
    return kept, count - len(shared_blocks(extents_between(extents, 0, count)))


def held_ranges(extents: Iterable[Extent]) -> list[Range]:
    """The messages of the history in these extents, as ascending ranges."""
    held: list[Range] = []
    for extent in extents:
        if isinstance(extent, Unchanged):
            held.append((extent.first, extent.last))
        elif isinstance(extent, Edited):
            held.append((extent.seq, extent.seq))
    return merged(held)
