"""Finds the memory limit of the process, and divides it among the caches.

    shares = cache_shares(settings.memory_limit or memory_limit())

docs/design/storage.md ("Caches follow the memory limit") has the measurements.
"""

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path, PurePosixPath
from typing import NamedTuple

MIB = 1 << 20

UNLIMITED_BYTES = 512 * MIB
"""The limit that a process without one assumes, unless the machine has less. Other programs may
share the machine."""

RESERVED_BYTES = 256 * MIB
"""Memory that is no cache: the code, one vocabulary, the log and changes that wait for a flush."""

CACHED_SHARE = 0.8
"""The share of the other memory that caches get. The rest is for requests and fragmentation."""

CACHES_BYTES_MIN = 32 * MIB


class CacheShares(NamedTuple):
    """The maximum size of each cache, in bytes."""

    windows: int
    """Windows as they were written for reads."""
    contexts: int
    """Loaded contexts."""
    pages: int
    """SQLite's page caches of all state databases."""
    archive: int
    """Messages that were read from the archive."""


def cache_shares(limit_bytes: int) -> CacheShares:
    """The caches of a process that may use `limit_bytes`. Rendered windows get most: they save the
    most time per byte, and the kernel caches pages too."""
    percent = max(CACHES_BYTES_MIN, int((limit_bytes - RESERVED_BYTES) * CACHED_SHARE)) // 100
    return CacheShares(
        windows=74 * percent, contexts=15 * percent, pages=7 * percent, archive=4 * percent
    )


def memory_limit(root: Path = Path("/")) -> int:
    """The memory that this process may use, in bytes: the lowest limit of its cgroup and the
    cgroups above it. `root` is the directory with `proc` and `sys`."""
    machine = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    limits = []
    for path in _limit_files(root):
        with suppress(OSError, ValueError):  # no such level, or "max"
            limits.append(int(path.read_text()))
    # Version 1 has a huge number for "no limit".
    return min([each for each in limits if each < machine], default=min(machine, UNLIMITED_BYTES))


def _limit_files(root: Path) -> Iterator[Path]:
    """The files that may have a limit; see cgroups(7). A container sees its own cgroup at the top
    of the mount, even if /proc names the path on the host."""
    try:
        lines = (root / "proc/self/cgroup").read_text().splitlines()
    except OSError:
        return
    for line in lines:
        _, controllers, name = line.split(":", 2)
        group = PurePosixPath(name.lstrip("/"))
        for level in (group, *group.parents):
            if not controllers:
                yield root / "sys/fs/cgroup" / level / "memory.max"
            elif "memory" in controllers.split(","):
                yield root / "sys/fs/cgroup/memory" / level / "memory.limit_in_bytes"
