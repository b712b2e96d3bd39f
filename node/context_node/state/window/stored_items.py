"""Helpers for the stored form of a window: a list of extents, each a range of unchanged messages or
one other item."""

from collections.abc import Iterable, Sequence
from functools import lru_cache

import msgspec

from context_node.state.records import record_encoder
from context_windows.window.extents import Extent, Listed, Recalled, Summary, Unchanged
from context_windows.window.items import Info

encode_info = record_encoder(Info)
info_decoder = msgspec.msgpack.Decoder(Info)

# A branch switch reads the same messages twice: when the leader prepares it, and when it is
# applied.
recent_info = lru_cache(maxsize=512)(info_decoder.decode)
"""Decodes a stored message's `Info` (its role, parts and token counts), and caches the result."""


def drop_last(extents: list[Extent], count: int) -> None:
    """Remove the last `count` items from a stored window, in place."""
    for _ in range(count):
        last = extents[-1]
        if type(last) is Unchanged and last.first < last.last:
            last.last -= 1
        else:
            extents.pop()


def extents_between(extents: Iterable[Extent], start: int, stop: int) -> list[Extent]:
    """Return the slice of a stored window with the items at positions [start, stop)."""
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


def extents_upto(extents: Iterable[Extent], last_seq: int) -> list[Extent]:
    """Return a stored window without anything from messages after `last_seq`."""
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
    """Return a stored window's blocks of quotes from other contexts."""
    return [each for each in extents if type(each) is Recalled and each.sources]


def without_shared(extents: Sequence[Extent], count: int) -> tuple[list[Extent], int]:
    """Return a stored window without its quotes from other contexts, and how many of its first
    `count` items remain."""
    kept = [each for each in extents if type(each) is not Recalled or not each.sources]
    return kept, count - len(shared_blocks(extents_between(extents, 0, count)))


def stored_tokens(info: bytes) -> int:
    """The cost of a stored message in tokens."""
    return info_decoder.decode(info).tokens
