"""Keeps what a read of a window has rendered, fitted and counted, for the next read.

Entries have the text of messages, so a purge or an erasure must `forget` its context (H8).
"""

import asyncio
from collections import OrderedDict
from collections.abc import Mapping
from dataclasses import dataclass, field
from random import Random
from typing import NamedTuple

from context_node.cluster.replication.maintenance.context_cache import ITEM_BYTES
from context_node.service.windows.rendering import RenderedWindow, Variant
from context_node.state.window.fitting import Fitting
from context_windows.window.items import Item
from context_windows.window.preambles import Sizes
from context_windows.window.window import Window

ENTRY_BYTES = 4_000
"""The memory of the objects of an entry."""

KEPT_SHARE = 0.25
"""The share of the cache's maximum size that `WindowCache.release` leaves."""


def items_bytes(window: Window) -> int:
    """Estimated memory of all items of a window. An entry that refers to them counts them in full,
    because it keeps them when their context is unloaded."""
    return window.size_bytes + window.original_bytes + ITEM_BYTES * window.count


class Fitted(NamedTuple):
    """The window of the last read with another budget or a newer policy."""

    fitting: Fitting | None = None
    size_bytes: int = 0


class Recounted(NamedTuple):
    """What the last read for a model that takes less has counted."""

    model: str = ""
    digest: bytes = b""
    """Of the preamble that has these `sizes`."""
    sizes: Sizes = Sizes()
    items: Mapping[Item, Item] = {}
    """The window's items, and the same as the model counts them."""
    fitting: Fitting | None = None
    size_bytes: int = 0


@dataclass(slots=True)
class OtherCount:
    """The size of a growing window for one other model. Each sealed item is counted once, and none
    stays in memory."""

    epoch: object = None
    position: int = 0
    tokens: int = 0
    """Of the items before `position`."""
    has_exceeded: bool = False
    digest: bytes = b""
    """Of the instructions and tools that have these `sizes`."""
    sizes: Sizes = field(default_factory=Sizes)

    def exceeds(self, epoch: object) -> bool:
        """Whether the window was too large before, and has only grown since."""
        return self.has_exceeded and epoch == self.epoch


@dataclass(slots=True, eq=False)
class Entry:
    """What the reads of one context in one format and for one model share."""

    shard: int
    context_id: str
    rendered: RenderedWindow
    stamp: object = None
    """The state of the context and the options for which `rendered` has its document."""
    epoch: object = None
    """The context's at that time. While it stays, a read renders only new items."""
    other_count: OtherCount = field(default_factory=OtherCount)
    fitted: Fitted = field(default_factory=Fitted)
    recounted: Recounted = field(default_factory=Recounted)
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    position: int | None = None
    """In the cache's list; None if it is not in the cache."""
    used_at: int = 0
    size_bytes: int = 0


@dataclass(slots=True)
class WindowCounts:
    """What reads of windows have cost since the start."""

    hits: int = 0
    """Reads that rendered only new messages, or none."""
    writes_from_nothing: int = 0
    patches: int = 0
    evictions: int = 0


class WindowCache:
    """A cache of rendered and fitted windows, which take at most `bytes_max` between reads. They
    are in memory only. An entry survives when its context is unloaded.

        entry = cache.entry(shard, context_id, variant)
        ...    # render `entry.rendered`, under `entry.lock`
        cache.account(entry)

    A full cache first compresses windows, the least recently used first. Only then does it drop
    some."""

    def __init__(self, bytes_max: int) -> None:
        self.size_bytes = 0
        self.counts = WindowCounts()
        self._bytes_max = bytes_max
        self._by_context: dict[str, dict[Variant, Entry]] = {}
        self._entries: list[Entry] = []
        self._unpacked: OrderedDict[Entry, None] = OrderedDict()
        """Those that can be compressed, the least recently used first."""
        self._uses = 0
        self._random = Random(0)

    def entry(self, shard: int, context_id: str, variant: Variant) -> Entry:
        """The entry for a read; an empty one if there is none. `account` must follow."""
        variants = self._by_context.setdefault(context_id, {})
        entry = variants.get(variant)
        if entry is None:
            entry = Entry(shard, context_id, RenderedWindow(variant), position=len(self._entries))
            variants[variant] = entry
            self._entries.append(entry)
        self._uses += 1
        entry.used_at = self._uses
        return entry

    def account(self, entry: Entry) -> None:
        """Note the entry's present size, and make room for it."""
        if entry.position is None:
            return
        self._measure(entry)
        if entry.rendered.can_pack:
            self._unpacked[entry] = None
            self._unpacked.move_to_end(entry)
        if entry.size_bytes > self._bytes_max:
            entry.fitted, entry.recounted = Fitted(), Recounted()
            self._pack(entry)
        if entry.size_bytes > self._bytes_max:
            self._evict(entry)
        while self.size_bytes > self._bytes_max:
            if self._unpacked:
                self._pack(next(iter(self._unpacked)))
            else:
                self._evict(self._victim())

    def release(self, size: int) -> None:
        """Drop entries of about `size` bytes, because the node is short of memory. A share of the
        cache stays, or every read would render its whole window."""
        kept = max(self.size_bytes - size, int(self._bytes_max * KEPT_SHARE))
        while self.size_bytes > kept:
            self._evict(self._victim())

    def forget(self, context_id: str) -> None:
        """Drop the entries of a context."""
        for entry in list(self._by_context.get(context_id, {}).values()):
            self._drop(entry)

    def forget_shard(self, shard: int) -> None:
        """Drop the entries of a shard."""
        for entry in [each for each in self._entries if each.shard == shard]:
            self._drop(entry)

    def _victim(self) -> Entry:
        """The older of two entries. The oldest of all is the next one that is needed if contexts
        take turns, so a working set that is a little too large would never hit."""
        return min(self._random.choices(self._entries, k=2), key=lambda each: each.used_at)

    def _measure(self, entry: Entry) -> None:
        size_bytes = ENTRY_BYTES + entry.rendered.size_bytes
        size_bytes += entry.fitted.size_bytes + entry.recounted.size_bytes
        self.size_bytes += size_bytes - entry.size_bytes
        entry.size_bytes = size_bytes

    def _pack(self, entry: Entry) -> None:
        # Its fitted items stay: a full cache packs each entry directly after its read.
        self._unpacked.pop(entry, None)
        entry.rendered.pack()
        self._measure(entry)

    def _evict(self, entry: Entry) -> None:
        self.counts.evictions += 1
        self._drop(entry)

    def _drop(self, entry: Entry) -> None:
        assert entry.position is not None
        last = self._entries.pop()
        if last is not entry:
            self._entries[entry.position], last.position = last, entry.position
        entry.position = None
        self.size_bytes -= entry.size_bytes
        self._unpacked.pop(entry, None)
        variants = self._by_context[entry.context_id]
        del variants[entry.rendered.variant]
        if not variants:
            del self._by_context[entry.context_id]
