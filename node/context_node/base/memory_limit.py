"""Finds how much memory this process may use."""

import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path, PurePosixPath

from context_node.base.config.settings import MIB

UNLIMITED_BYTES = 512 * MIB
"""The memory limit to assume if none is set, unless the machine has less. It is modest because
other programs may share the machine."""


def memory_limit(root: Path = Path("/"), *, machine_share: float = 0.0) -> int:
    """Return how many bytes of memory this process may use, according to its cgroup (container)
    limits.

    If no limit is set, assume the fraction `machine_share` of physical memory, or 512 MiB if that
    is more. `root` is the directory under which to look for `proc` and `sys`.
    """
    machine = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    limits = []
    for path in _limit_files(root):
        with suppress(OSError, ValueError):  # no such level, or "max"
            limits.append(int(path.read_text()))
    assumed = min(machine, max(UNLIMITED_BYTES, int(machine * machine_share)))
    # Cgroup v1 reports "no limit" as a huge number.
    return min([each for each in limits if each < machine], default=assumed)


def _limit_files(root: Path) -> Iterator[Path]:
    """Yield the paths of the files that may hold a memory limit for this process's cgroup or one of
    its parents; see cgroups(7)."""
    try:
        lines = (root / "proc/self/cgroup").read_text().splitlines()
    except OSError:
        return
    for line in lines:
        _, controllers, name = line.split(":", 2)
        group = PurePosixPath(name.lstrip("/"))
        # This includes the top of the mount, where a container sees its own cgroup even if /proc
        # names the path on the host.
        for level in (group, *group.parents):
            # Only the line for cgroup v2 lists no controllers.
            if not controllers:
                yield root / "sys/fs/cgroup" / level / "memory.max"
            elif "memory" in controllers.split(","):
                yield root / "sys/fs/cgroup/memory" / level / "memory.limit_in_bytes"
