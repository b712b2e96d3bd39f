"""Keeps the loaded vocabularies within their share of the memory.

A vocabulary that does not fit replaces the least recently used ones. One that was used in the last
`IDLE_S` stays, and the new one is refused: a load takes up to a second, so models that took turns
with each request would stall the node.
"""

import asyncio
import ctypes
import math
import threading
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Generic, TypeVar

from context_node.admission.scheduler import in_thread
from context_node.state.api.errors import Overloaded
from context_windows.tokens.vocabularies import VOCABULARIES

IDLE_S = 1.0
"""Time after its last use from which a vocabulary may be dropped. Counts on the event loop rely on
it: they follow `VocabularyCache.load` without a pause."""

LOAD_TRIES, LOAD_RETRY_S = 12, 0.25
"""How often, and after how long, a request looks for room while no other vocabulary finds any."""

BUILD_PERCENT = 140
"""The memory of a vocabulary while it is built, in percent of its size."""

Built = TypeVar("Built")


@dataclass(slots=True)
class _Entry(Generic[Built]):
    built: Built
    used_s: float


class VocabularyCache(Generic[Built]):
    """What `build` makes of each vocabulary, by name. Without `limit` nothing is dropped. Safe from
    any thread. `clock` returns monotonic seconds."""

    def __init__(
        self, build: Callable[[str], Built], clock: Callable[[], float] = time.monotonic
    ) -> None:
        self.loads = 0
        """Number of vocabularies that were built since the start."""
        self._build, self._clock = build, clock
        self._entries: dict[str, _Entry[Built]] = {}
        self._loading = threading.Lock()
        self._bytes_max = math.inf
        self._on_load: Callable[[], object] = lambda: None

    @property
    def size_bytes(self) -> int:
        """The memory of the loaded vocabularies."""
        return sum([VOCABULARIES[name].size_bytes for name in list(self._entries)])

    def limit(self, bytes_max: int, on_load: Callable[[], object]) -> None:
        """From now on, stay within `bytes_max`, also while a vocabulary is built. The thread that
        has loaded one calls `on_load`."""
        self._bytes_max, self._on_load = bytes_max, on_load

    def get(self, name: str) -> Built:
        """A vocabulary, which is loaded if necessary. Do not keep it, or its memory is not freed.
        Raises `Overloaded` if it does not fit now."""
        entry = self._entries.get(name) or self._load(name)
        entry.used_s = self._clock()
        return entry.built

    async def load(self, name: str) -> None:
        """Load a vocabulary in a thread, unless it is loaded. Waits for others to become idle.
        Raises `Overloaded` if they do not."""
        tries, loads = 0, self.loads
        while (entry := self._entries.get(name)) is None:
            try:
                await in_thread(self._load, name)
            except Overloaded:
                tries, loads = tries + 1 if loads == self.loads else 0, self.loads
                if tries >= LOAD_TRIES:
                    raise
                await asyncio.sleep(LOAD_RETRY_S)
        entry.used_s = self._clock()

    def _load(self, name: str) -> _Entry[Built]:
        with self._loading:
            if name not in self._entries:
                for idle in self._replaced_by(name):
                    del self._entries[idle]
                _release_free_memory()
                self._entries[name] = _Entry(self._build(name), self._clock())
                _release_free_memory()
                self.loads += 1
                self._on_load()
            return self._entries[name]

    def _replaced_by(self, name: str) -> list[str]:
        """The vocabularies to drop, so that this one fits. Raises `Overloaded`."""
        needed = self.size_bytes + VOCABULARIES[name].size_bytes * BUILD_PERCENT // 100
        replaced = []
        for used_s, other in sorted((each.used_s, other) for other, each in self._entries.items()):
            if needed > self._bytes_max and used_s <= self._clock() - IDLE_S:
                replaced.append(other)
                needed -= VOCABULARIES[other].size_bytes
        if needed > self._bytes_max:
            raise Overloaded(
                f"The node has no memory for the vocabulary {name}, which counts this model's"
                " tokens, and nothing was written. Retry, or raise the node's memory limit.",
                retry_after_s=2,
                vocabulary=name,
            )
        return replaced


def _release_free_memory() -> None:
    """glibc would keep the blocks that a dropped vocabulary or a build has freed. Other C libraries
    have no `malloc_trim`."""
    library = ctypes.CDLL(None)
    if hasattr(library, "malloc_trim"):
        library.malloc_trim(0)
