"""The written windows of a node, bounded in bytes. They are in memory only, and stay when their
context leaves it.

    entry = cache.entry(shard, context_id, variant)
    ...    # write `entry.written`, under `entry.lock`
    cache.account(entry)

A full cache first compresses windows, the least recently used first. Only then it drops some.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Hashable
from dataclasses import dataclass, field
from random import Random

from context_node.service.windows.other_models import OtherCount
from context_node.service.windows.written import WrittenWindow

ENTRY_BYTES = 4_000
"""The memory of the objects of an entry."""


@dataclass(slots=True, eq=False)
class Entry:
    """What the reads of one context in one format and for one model share."""

    shard: int = 0
    context_id: str = ""
    variant: Hashable = None
    written: WrittenWindow = field(default_factory=WrittenWindow)
    stamp: object = None
    """The state of the context and the options for which `written` has its document."""
    other_count: OtherCount = field(default_factory=OtherCount)
    lock: asyncio.Lock = field(default_factory=asyncio.Lock)
    position: int | None = None
    """In the cache's list; None if it is not in the cache."""
    used_at: int = 0
    size_bytes: int = 0


@dataclass(slots=True)
class WindowCounts:
    """What reads of windows have cost since the start."""

    hits: int = 0
    """Reads that wrote only new messages, or none."""
    writes_from_nothing: int = 0
    patches: int = 0
    evictions: int = 0


class WindowCache:
    """The entries of all contexts. They take at most `bytes_max` between reads."""

    def __init__(self, bytes_max: int) -> None:
        self.size_bytes = 0
        self.counts = WindowCounts()
        self._bytes_max = bytes_max
        self._by_context: dict[str, dict[Hashable, Entry]] = {}
        self._entries: list[Entry] = []
        self._unpacked: OrderedDict[Entry, None] = OrderedDict()
        """Those that can be compressed, the least recently used first."""
        self._uses = 0
        self._random = Random(0)

    def entry(
        self, shard: int, context_id: str, variant: Hashable, references_to: str | None = None
    ) -> Entry:
        """The entry for a read; an empty one if there is none. `account` must follow.
        `references_to` as in `WrittenWindow`; `variant` must differ with it."""
        variants = self._by_context.setdefault(context_id, {})
        entry = variants.get(variant)
        if entry is None:
            written = WrittenWindow(references_to)
            entry = Entry(shard, context_id, variant, written, position=len(self._entries))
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
        if entry.written.can_pack:
            self._unpacked[entry] = None
            self._unpacked.move_to_end(entry)
        if entry.size_bytes > self._bytes_max:
            self._pack(entry)
        if entry.size_bytes > self._bytes_max:
            self._evict(entry)
        while self.size_bytes > self._bytes_max:
            if self._unpacked:
                self._pack(next(iter(self._unpacked)))
            else:
                # The older of two. The oldest of all is the next one that is needed if contexts
                # take turns, so a working set that is a little too large would never hit.
                pair = self._random.choices(self._entries, k=2)
                self._evict(min(pair, key=lambda each: each.used_at))

    def forget(self, context_id: str) -> None:
        """Drop the entries of a context."""
        for entry in list(self._by_context.get(context_id, {}).values()):
            self._drop(entry)

    def forget_shard(self, shard: int) -> None:
        """Drop the entries of a shard."""
        for entry in [each for each in self._entries if each.shard == shard]:
            self._drop(entry)

    def _measure(self, entry: Entry) -> None:
        size_bytes = ENTRY_BYTES + entry.written.size_bytes
        self.size_bytes += size_bytes - entry.size_bytes
        entry.size_bytes = size_bytes

    def _pack(self, entry: Entry) -> None:
        self._unpacked.pop(entry, None)
        entry.written.pack()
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
        del variants[entry.variant]
        if not variants:
            del self._by_context[entry.context_id]
