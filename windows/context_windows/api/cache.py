"""Caches the work of recent calls, so that the next call processes only new messages."""

import threading
from collections import OrderedDict
from collections.abc import Iterable
from typing import Any

from context_windows.api.forks import delaying_forks

ENTRY_BYTES = 250
"""The memory overhead of one cache entry, not counting its value."""


class Cache:
    """A thread-safe LRU cache of token counts and windows, limited to about `bytes_max` bytes.

    A cache only saves time; it never changes a result. It holds the text of messages in memory
    until their entries are evicted or `clear` is called. `Cache(0)` disables caching.
    """

    def __init__(self, bytes_max: int = 64 << 20) -> None:
        self._bytes_max = bytes_max
        self._size_bytes = 0
        self._entries: OrderedDict[bytes, tuple[Any, int]] = OrderedDict()
        self._lock = threading.Lock()

    @property
    def size_bytes(self) -> int:
        """The estimated memory that the cached entries use, in bytes."""
        return self._size_bytes

    def clear(self) -> None:
        """Remove all entries from the cache."""
        with delaying_forks(), self._lock:
            self._entries.clear()
            self._size_bytes = 0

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

    def put(self, key: bytes, value: object, size_bytes: int) -> None:
        """Store a value, unless it would take more than half of the cache."""
        size_bytes += ENTRY_BYTES
        if 2 * size_bytes > self._bytes_max:
            return
        with self._lock:
            self._size_bytes += size_bytes - self._entries.pop(key, (None, 0))[1]
            self._entries[key] = value, size_bytes
            while self._size_bytes > self._bytes_max:
                self._size_bytes -= self._entries.popitem(last=False)[1][1]


CACHE = Cache()
"""The process-wide cache that `fit`, `count` and `convert` use by default."""
