"""Caches the work of recent calls, so that the next call processes only new messages."""

import threading
from collections import OrderedDict
from collections.abc import Iterable
from typing import Any, Literal

from context_windows.api.forks import delaying_forks

ENTRY_BYTES = 250
"""The memory overhead of one cache entry, not counting its value."""

Lookup = Literal["hit", "partial", "miss"]
"""What a call of `fit` found in the cache. See `Cache.lookups`."""


class Share:
    """One part of a `Cache`: a thread-safe LRU cache of about `bytes_max` bytes."""

    def __init__(self, bytes_max: int) -> None:
        self.size_bytes = 0
        self._bytes_max = bytes_max
        self._entries: OrderedDict[bytes, tuple[Any, int]] = OrderedDict()
        self._lock = threading.Lock()

    def clear(self) -> None:
        with self._lock:
            self._entries.clear()
            self.size_bytes = 0

    def get(self, key: bytes) -> Any:
        """Return the value for `key`, or None. Cached values are shared, and must not be
        modified."""
        with self._lock:
            if key not in self._entries:
                return None
            self._entries.move_to_end(key)
            return self._entries[key][0]

    def supersede(self, keys: Iterable[bytes]) -> Any:
        """Return the value of the first of `keys` that is cached, or None.

        The entry is marked to be evicted first, because the caller is about to store a newer one.
        """
        with self._lock:
            if (key := next(filter(self._entries.__contains__, keys), None)) is None:
                return None
            self._entries.move_to_end(key, last=False)
            return self._entries[key][0]

    def put(self, key: bytes, value: object, size_bytes: int, added_bytes: int = 0) -> int:
        """Store a value, unless it takes over half of the share together with the `added_bytes`
        that the same call has already stored. Returns the size of the new entry, or 0."""
        size_bytes += ENTRY_BYTES
        # One call must not evict all entries of other chats.
        if 2 * (added_bytes + size_bytes) > self._bytes_max:
            return 0
        with self._lock:
            self.size_bytes += size_bytes - self._entries.pop(key, (None, 0))[1]
            self._entries[key] = value, size_bytes
            while self.size_bytes > self._bytes_max:
                self.size_bytes -= self._entries.popitem(last=False)[1][1]
        return size_bytes


class Cache:
    """A thread-safe cache of token counts and windows, limited to about `bytes_max` bytes.

    A cache only saves time; it never changes a result. It holds the text of messages in memory
    until their entries are evicted or `clear` is called. `Cache(0)` disables caching.
    """

    def __init__(self, bytes_max: int = 64 << 20) -> None:
        # Each kind of entry has its own share, so the many messages of one long history cannot
        # evict the windows of other chats. These three attributes are for the library's own use.
        self.counts = Share(bytes_max // 4)
        self.windows = Share(bytes_max * 5 // 8)
        self.checkpoints = Share(bytes_max // 8)
        self._lookups: dict[Lookup, int] = {"hit": 0, "partial": 0, "miss": 0}
        self._lock = threading.Lock()

    @property
    def size_bytes(self) -> int:
        """The estimated memory that the cached entries use, in bytes."""
        return self.counts.size_bytes + self.windows.size_bytes + self.checkpoints.size_bytes

    @property
    def lookups(self) -> dict[Lookup, int]:
        """The number of calls of `fit` so far, by what they found in this cache.

        After a `hit`, a call reads only the new messages. After a `partial` hit, it also reads the
        messages of its window again. After a `miss`, as in a new chat, it reads the whole history.
        """
        return self._lookups.copy()

    def clear(self) -> None:
        """Remove all entries from the cache."""
        with delaying_forks():
            for share in self.counts, self.windows, self.checkpoints:
                share.clear()

    def count_lookup(self, result: Lookup) -> None:
        with self._lock:
            self._lookups[result] += 1


CACHE = Cache()
"""The process-wide cache that `fit`, `count` and `convert` use by default."""
