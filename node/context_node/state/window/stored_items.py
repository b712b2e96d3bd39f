"""Helpers for the compact form in which a window is stored.

That form is a list of *extents*. An extent is either a range of seqs, which stands for those
messages unchanged, or a single other entry, such as a summary.
"""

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
"""A cached decoder for the short description (`Info`) that is stored with each message: its role,
kinds of content and token counts."""


def drop_last(extents: list[Extent], count: int) -> None:
    """Remove the last `count` messages or summaries from a stored window, `extents`, in place. An
    entry that stands for messages 5 to 9, for example, counts as five."""
    for _ in range(count):
        last = extents[-1]
        if type(last) is Unchanged and last.first < last.last:
            last.last -= 1
        else:
            extents.pop()


def extents_between(extents: Iterable[Extent], start: int, stop: int) -> list[Extent]:
    """Return the slice `[start:stop]` of a window that is stored as ranges of messages (`extents`).

    The indexes count messages, not ranges. For example, `[0:3]` of the range 10-19 is the range
    10-12.
    """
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
    """Return a stored window (`extents`) without the messages after `last_seq`, and without
    anything derived from them, such as summaries."""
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
    """Return the entries of a stored window that recall copied from the user's other chats."""
    return [each for each in extents if type(each) is Recalled and each.sources]


def passages_extent(extents: Sequence[Extent]) -> Recalled | None:
    """Return the entry of a stored window that has an app's passages, if any."""
    blocks = (each for each in reversed(extents) if type(each) is Recalled)
    return next((each for each in blocks if each.is_passages), None)


def without_shared(extents: Sequence[Extent], count: int) -> tuple[list[Extent], int]:
    """Filter a window's entries (`extents`), dropping any text recalled from other chats.

    Returns the remaining entries, and how many of the window's first `count` messages remain. One
    entry can stand for a range of messages.
    """
    kept = [each for each in extents if type(each) is not Recalled or not each.sources]
    return kept, count - len(shared_blocks(extents_between(extents, 0, count)))


def stored_tokens(info: bytes) -> int:
    """Return a message's token count. `info` is the encoded `Info` record that the database keeps
    next to the message's JSON."""
    return info_decoder.decode(info).tokens
