"""The extents of a window: how a record stores its items.

Messages that the history has unchanged are stored as ranges, so a long window takes few bytes.
"""

from collections.abc import Callable, Iterable

import msgspec

from context_windows.messages.parts import PartInfo
from context_windows.window.items import Item, MessageItem
from context_windows.window.list_entries import ListEntry
from context_windows.window.ranges import Range
from context_windows.window.synthetic_items import (
    ListItem,
    MarkerItem,
    RecalledItem,
    Sources,
    SummaryItem,
)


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
