"""The windows that a client has read, so that a node sends only what is new (`docs/api/`).

    held = cache.get(key)
    body = cache.complete(key, held, patch)    # `patch` is the response to `base=held.base`

The cache never hands out the objects that it has parsed, only copies of them: apps and SDKs change
the messages that they get.
"""

import marshal
import os
import random
import threading
from collections.abc import Mapping
from typing import Any, NamedTuple
from weakref import WeakSet

CACHE_BYTES = 64 * 2**20
_CONTAINERS = (dict, list)
_CONTAINER_BYTES = 350
"""What Python needs for a dictionary or a list and its values, besides their text."""

Key = tuple[Any, ...]
"""The path of a context, and then the options of a read."""


class Held(NamedTuple):
    """A window as a node sent it. It never changes, so concurrent calls can patch it."""

    base: str
    members: Mapping[str, Any]
    text_bytes: Mapping[str, list[int]]
    """The size of each element of a member. A member that is no list counts as one element."""
    size_bytes: int


_NOTHING = Held("none", {}, {}, 0)


class WindowCache:
    """The newest window of each key, up to `bytes_max` in all. Threads may share it."""

    def __init__(self, bytes_max: int) -> None:
        if bytes_max < 0:
            raise ValueError("window_cache_bytes must be positive, or 0 for no cache.")
        self.size_bytes = 0
        self._bytes_max = bytes_max
        self._windows: dict[Key, Held] = {}
        self._lock = threading.Lock()
        _caches.add(self)

    def get(self, key: Key) -> Held | None:
        """The window that a request names as its base; None if the cache is off."""
        return (self._windows.get(key) or _NOTHING) if self._bytes_max else None

    def complete(self, key: Key, held: Held | None, patch: dict[str, Any]) -> dict[str, Any]:
        """The whole window from `held` and the response to its base. The caller owns it."""
        if held is None or "base" not in patch:
            return patch
        base, keep = patch.pop("base"), patch.pop("keep")
        # Each patch has all segments, and a chat may have one for every other message.
        window = {"segments": patch.pop("segments")} if "segments" in patch else {}
        members, text_bytes = patch, {name: _text_bytes(value) for name, value in patch.items()}
        for name, count in keep.items():
            if count is True:
                members[name], text_bytes[name] = held.members[name], held.text_bytes[name]
            else:
                members[name] = held.members[name][:count] + members[name]
                text_bytes[name] = held.text_bytes[name][:count] + text_bytes[name]
        copied: list[Any] = []
        window |= _deep_copy(members, copied)
        size_bytes = sum(map(sum, text_bytes.values())) + _CONTAINER_BYTES * len(copied)
        self._put(key, Held(base, members, text_bytes, size_bytes))
        return window

    def forget(self, path: str) -> None:
        """Drop the windows of a context."""
        with self._lock:
            for key in [key for key in self._windows if key[0] == path]:
                self._drop(key)

    def _put(self, key: Key, held: Held) -> None:
        with self._lock:
            self._drop(key)
            if held.size_bytes > self._bytes_max:
                return
            self.size_bytes += held.size_bytes
            while self.size_bytes > self._bytes_max:
                # Not the oldest: among contexts that take turns, that one is needed next.
                self._drop(random.choice(list(self._windows)))
            self._windows[key] = held

    def _drop(self, key: Key) -> None:
        if held := self._windows.pop(key, None):
            self.size_bytes -= held.size_bytes


_caches: WeakSet[WindowCache] = WeakSet()


def _reset_caches() -> None:
    """At a fork, another thread may hold a cache's lock and be halfway through a change."""
    for cache in list(_caches):
        WindowCache.__init__(cache, cache._bytes_max)


if hasattr(os, "register_at_fork"):  # Windows has no forks.
    os.register_at_fork(after_in_child=_reset_caches)


def _deep_copy(container: Any, copied: list[Any]) -> Any:
    """A copy of a JSON object or array that shares its strings. Appends each dictionary and list in
    it to `copied`."""
    made = container.copy()
    for key, each in container.items() if type(container) is dict else enumerate(container):
        if type(each) in _CONTAINERS:
            copied.append(each)
            made[key] = _deep_copy(each, copied)
    return made


def _text_bytes(member: Any) -> list[int]:
    """`marshal` is the fastest way to measure a value."""
    return list(map(len, map(marshal.dumps, member if isinstance(member, list) else [member])))
