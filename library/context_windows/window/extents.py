"""Extents: the compact form in which a window's items are stored in the database.

A run of unchanged messages is stored as a range of sequence numbers, so a long window takes few
bytes. Every other item is stored as an extent of its own.

Invariant: `restore_items(to_extents(items), messages)` gives equal items.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence

import msgspec

from context_windows.messages.parts import PartInfo
from context_windows.window.items import Info, Item, MessageItem, edited, live_item
from context_windows.window.list_entries import ListEntry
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


class Unchanged(msgspec.Struct, array_like=True, tag=0, forbid_unknown_fields=True):
    """A run of unedited messages in a stored window: sequence numbers `first` to `last`,
    inclusive."""

    first: int
    last: int


class Edited(msgspec.Struct, frozen=True, array_like=True, tag=1, forbid_unknown_fields=True):
    """The database record of a window's message that was pinned or edited, for example truncated.
    It stores only the edits, not the content. `MessageItem` documents the fields."""

    seq: int
    pinned: bool
    skipped: tuple[int, ...]
    cleared: tuple[int, ...]
    counts: tuple[int, ...] | None
    cuts: tuple[tuple[int, int], ...] = ()
    cut_tokens: tuple[tuple[int, ...], ...] = ()
    """For each part of the message, the token counts of its truncated forms, longest first. Stored
    only if the message was counted again, for example for another model."""
    stripped: tuple[int, ...] = ()
    bare_tokens: tuple[int, ...] = ()
    """For each part of the message, its token count without media. Stored only if the message was
    counted again, for example for another model."""


class Summary(msgspec.Struct, frozen=True, array_like=True, tag=2, forbid_unknown_fields=True):
    """The stored form of a summary that replaces the messages with sequence numbers `first` to
    `last`."""

    first: int
    last: int
    body: bytes | None
    """The summary as a JSON message. None if an earlier version of the stored window already
    contains this JSON; `origin` then says where to find it."""
    role: str
    tokens: int
    parts: tuple[PartInfo, ...]
    origin: tuple[int, int]

    @property
    def made_from(self) -> tuple[Range, ...]:
        """The ranges of messages from which the summary was written."""
        return ((self.first, self.last),)


class Marker(msgspec.Struct, frozen=True, array_like=True, tag=3, forbid_unknown_fields=True):
    """The database record of a placeholder for a tool result that never arrived. `seq` is the
    sequence number of the message that made the tool call."""

    seq: int
    call_id: str


class Recalled(msgspec.Struct, frozen=True, array_like=True, tag=4, forbid_unknown_fields=True):
    """The database record of a generated message that shows the model earlier messages which a
    search has found.

    `seq` is the sequence number of the user question that the search was for. `quoted` identifies
    the messages found in this conversation, and `sources` those found in other conversations.
    """

    seq: int
    body: bytes | None
    """The search results as a JSON message. None if an earlier version of the stored window already
    contains this JSON; `origin` then says where to find it."""
    tokens: int
    quoted: tuple[Range, ...]
    origin: tuple[int, int]
    sources: Sources = ()

    @property
    def made_from(self) -> tuple[Range, ...]:
        """The messages of this conversation that the search results depend on, as ranges of
        sequence numbers: the messages that were found, and the question that the search was for."""
        return *self.quoted, (self.seq, self.seq)

    @property
    def is_passages(self) -> bool:
        """Whether it holds an app's passages for the answer to the question `seq`."""
        return bool(self.seq) and not (self.quoted or self.sources)


class Listed(msgspec.Struct, frozen=True, array_like=True, tag=5, forbid_unknown_fields=True):
    """The database record of the generated message that lists ids, paths and sentences saved from
    evicted messages."""

    entries: tuple[ListEntry, ...]

    def with_entries(self, stays: Callable[[ListEntry], bool]) -> list[Listed]:
        """Return a list that contains a copy of this record with only the entries for which `stays`
        is true. The list is empty if no entry that the model would see remains."""
        kept = tuple(filter(stays, self.entries))
        return [Listed(kept)] if any(entry.is_shown for entry in kept) else []


Extent = Unchanged | Edited | Summary | Marker | Recalled | Listed
"""The stored form of one item of a window, or of a run of unchanged messages."""

WithBody = Summary | Recalled
"""The records of a stored window that need their own copy of their text, because that text is not
in the conversation's history: summaries and search results."""

BodyWithInfo = tuple[bytes, Info]
"""(body as JSON, decoded info) of a message of the history."""


def to_extents(items: Iterable[Item]) -> list[Extent]:
    """Convert a window's items to their compact stored form."""
    extents: list[Extent] = []
    add_extents(extents, items)
    return extents


def add_extents(extents: list[Extent], items: Iterable[Item]) -> None:
    """Extend a window's stored form, in place, with items that were appended to the window."""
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


def held_ranges(extents: Iterable[Extent]) -> list[Range]:
    """The messages of the history in these extents, as ascending ranges."""
    held: list[Range] = []
    for extent in extents:
        if isinstance(extent, Unchanged):
            held.append((extent.first, extent.last))
        elif isinstance(extent, Edited):
            held.append((extent.seq, extent.seq))
    return merged(held)


def cut_after(extents: Sequence[Extent], seq: int) -> list[Extent] | None:
    """Return a window without the messages after message `seq`. None unless those stand at its end
    directly after `seq`, and they and `seq` itself are unchanged."""
    for position in reversed(range(len(extents))):
        extent = extents[position]
        if type(extent) is not Unchanged or extent.last < seq:
            return None
        if extent.first <= seq:
            kept = [*extents[:position], Unchanged(extent.first, seq)]
            has_later = held_ranges(kept)[-1][1] > seq  # A late answer stands before its question.
            return None if has_later else kept
    return None


def _to_extent(item: Item) -> Extent:
    """Return the stored form of an item that cannot be part of a run of unchanged messages."""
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
