"""Keeps the resident memory of the process below its limit.

Caches, logs and requests each have their own bound, but together they can exceed the limit. So the
cache of windows, which is the largest, is shrunk when memory runs low.
"""

import asyncio
import ctypes
import math
import os
import sys
from collections.abc import Callable
from pathlib import Path

from context_node.admission.fair_queue import FREE_BYTES_MIN
from context_node.base.config.settings import MIB
from context_node.base.memory_limit import UNLIMITED_BYTES
from context_node.base.timers import coalesced

HEADROOM_BYTES, HEADROOM_SHARE = 176 * MIB, 0.3
"""How much memory to keep free for bursts of requests: `HEADROOM_BYTES`, or `HEADROOM_SHARE` of the
process's memory limit if that is less."""

CHECK_S = 0.25

MALLOC_OPTIONS = ((-3, 4 * MIB), (-1, 16 * MIB), (-8, 1))
"""The (parameter, value) pairs for mallopt(3) that make glibc return freed memory to the system.
They set M_MMAP_THRESHOLD, M_TRIM_THRESHOLD and M_ARENA_MAX."""

_STATM = Path("/proc/self/statm")
_libc = ctypes.CDLL(None)
_HAS_GLIBC = hasattr(_libc, "gnu_get_libc_version")


def tune_allocator(limit_bytes: int) -> None:
    """Configure the allocator to return freed memory to the operating system after a burst of
    requests.

    If the node's memory limit (`limit_bytes`) is low, this restarts the process with
    `PYTHONMALLOC=malloc`.
    """
    # Python's own allocator is faster, but one live object pins an arena of 1 MiB, and a burst
    # leaves dozens of those.
    if _HAS_GLIBC and limit_bytes < UNLIMITED_BYTES and "PYTHONMALLOC" not in os.environ:
        words = [sys.executable, *sys.orig_argv[1:]]
        os.execve(sys.executable, words, {**os.environ, "PYTHONMALLOC": "malloc"})
    # By default glibc raises its mmap threshold to the largest block seen, so each thread's heap
    # would stay at its peak size.
    for parameter, value in MALLOC_OPTIONS if _HAS_GLIBC else ():
        _libc.mallopt(parameter, value)


async def watch_memory(
    limit_bytes: int, release: Callable[[int], None], beyond: Callable[[], int] = lambda: 0
) -> None:
    """Watch the process's memory until cancelled. When it nears `limit_bytes + beyond()`, call
    `release` with the number of bytes to free. Works only on Linux."""
    wanted = limit_bytes - min(HEADROOM_BYTES, int(limit_bytes * HEADROOM_SHARE))
    has_statm = await asyncio.to_thread(_STATM.exists)
    while True:
        await asyncio.sleep(coalesced(CHECK_S))
        if has_statm and private_bytes() > wanted + beyond():
            # Returning freed memory to the system may be enough, and costs no cache entries.
            if _HAS_GLIBC:
                await asyncio.to_thread(_libc.malloc_trim, 0)
            if (excess := private_bytes() - wanted - beyond()) > 0:
                release(excess)


def free_memory(limit_bytes: int, beyond: Callable[[], int]) -> Callable[[], float]:
    """Return a function that measures how many bytes are left below `limit_bytes + beyond()`."""
    if not _STATM.exists():
        return lambda: math.inf
    # A large limit may be a default rather than a real one. It may slow large requests down, but
    # must never block them.
    least = FREE_BYTES_MIN if limit_bytes >= UNLIMITED_BYTES else 0
    return lambda: max(least, limit_bytes + beyond() - private_bytes())


def private_bytes() -> int:
    """Return the resident memory of the process without mapped files, which the kernel can drop."""
    file = os.open(_STATM, os.O_RDONLY)  # A file object would take longer than the read.
    try:
        resident, shared = map(int, os.read(file, 200).split()[1:3])
    finally:
        os.close(file)
    return (resident - shared) * os.sysconf("SC_PAGE_SIZE")
