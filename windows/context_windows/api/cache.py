"""Remembers the work of recent calls, so that the next one pays only for what is new."""

import threading
from collections import OrderedDict
from collections.abc import Iterable
from typing import Any

from context_windows.api.forks import delaying_forks

ENTRY_BYTES = 250
"""The memory of an entry without its value."""


class Cache:
    """Holds the token counts of messages and the windows of histories, in about `bytes_max` bytes
    of memory. The least recently used entries leave first. Safe from any thread.

    A cache only saves time: it never changes a result. It has the text of messages until they are
    pushed out or `clear` is called. `Cache(0)` keeps nothing."""

    def __init__(self, bytes_max: int = 64 << 20) -> None:
        self._bytes_max = bytes_max
        self._size_bytes = 0
        self._entries: OrderedDict[bytes, tuple[Any, int]] = OrderedDict()
        self._lock = threading.Lock()

    @property
    def size_bytes(self) -> int:
        """An estimate of the memory that the entries take."""
        return self._size_bytes

    def clear(self) -> None:
        """Forget everything."""
        with delaying_forks(), self._lock:
            self._entries.clear()
            self._size_bytes = 0

    def get(self, key: bytes) -> Any:
        """The value of a key, or None. Values never change."""
        with self._lock:
            if key not in self._entries:
                return None
            self._entries.move_to_end(key)
            return self._entries[key][0]

    def supersede(self, keys: Iterable[bytes]) -> Any:
        """The value of the first of the keys that has one, or None. The caller is about to store a
        better entry, so this one becomes the first to leave."""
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
"""The cache of all calls that name no other."""
