"""The windows that a client has read, so that a node sends only what is new (`docs/api/`).

    held = cache.get(key)
    body = cache.complete(key, held, patch)    # `patch` is the response to `base=held.base`

Apps and SDKs change the messages that they get. So the cache has them as bytes, and each window is
made of new objects. `marshal` makes these faster than a JSON parser or a copy in Python does.
"""

import marshal
import random
import threading
from collections.abc import Mapping
from typing import Any, NamedTuple

CACHE_BYTES = 64 * 2**20
_OBJECT_BYTES = 48
"""What Python needs for an element besides its bytes."""

Key = tuple[Any, ...]
"""The id of a context, and then the options of a read."""


class Held(NamedTuple):
    """A window as a node sent it. It is immutable, so concurrent calls can patch it."""

    base: str
    members: Mapping[str, bytes | list[bytes]]
    """A list has the bytes of each element."""
    size_bytes: int


NOTHING = Held("none", {}, 0)


class WindowCache:
    """The newest window of each key, up to `bytes_max` in all. Threads may share it."""

    def __init__(self, bytes_max: int) -> None:
        if bytes_max < 0:
            raise ValueError("window_cache_bytes must be positive, or 0 for no cache.")
        self.size_bytes = 0
        self._bytes_max = bytes_max
        self._windows: dict[Key, Held] = {}
        self._lock = threading.Lock()

    def get(self, key: Key) -> Held | None:
        """The window that a request names as its base; None if the cache is off."""
        return self._windows.get(key, NOTHING) if self._bytes_max else None

    def complete(self, key: Key, held: Held | None, patch: dict[str, Any]) -> dict[str, Any]:
        """The whole window from `held` and the response to its base. The caller owns it."""
        if held is None or "base" not in patch:
            return patch
        base, keep = patch.pop("base"), patch.pop("keep")
        members = {name: _dumped(value) for name, value in patch.items()}
        for name, count in keep.items():
            old = held.members[name]
            if count is True:
                members[name], patch[name] = old, _loaded(old)
            else:
                members[name] = old[:count] + members[name]  # type: ignore[operator]
                patch[name] = _loaded(old[:count]) + patch[name]
        self._put(key, Held(base, members, sum(map(_size_bytes, members.values()))))
        return patch

    def forget(self, context_id: str) -> None:
        """Drop the windows of a context."""
        with self._lock:
            for key in [key for key in self._windows if key[0] == context_id]:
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
        self.size_bytes -= self._windows.pop(key, NOTHING).size_bytes


def _dumped(value: Any) -> bytes | list[bytes]:
    return list(map(marshal.dumps, value)) if isinstance(value, list) else marshal.dumps(value)


def _loaded(dumped: bytes | list[bytes]) -> Any:
    return list(map(marshal.loads, dumped)) if isinstance(dumped, list) else marshal.loads(dumped)


def _size_bytes(dumped: bytes | list[bytes]) -> int:
    elements = dumped if isinstance(dumped, list) else [dumped]
    return sum(map(len, elements)) + _OBJECT_BYTES * (len(elements) + 1)
