"""Limits the memory of a process as a container does: by a cgroup of version 1 or 2, without swap.

The cgroup is a child of this process's own, so every limit of this process holds for it too.
"""

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

ROOT = Path("/sys/fs/cgroup")


class NoCgroup(Exception):
    """This process may not create a cgroup with a memory limit. The message says why."""


@contextmanager
def memory_limited(name: str, limit_bytes: int) -> Iterator[list[str]]:
    """Yields the words before a command that run it in a new cgroup. The command must have ended
    when the block ends. Raises `NoCgroup`."""
    folder = None
    try:
        try:
            parent, is_version_1 = _own_cgroup()
            if not is_version_1:
                (parent / "cgroup.subtree_control").write_text("+memory")
            (parent / f"contextstore-{os.getpid()}-{name}").mkdir()
            folder = parent / f"contextstore-{os.getpid()}-{name}"
            if is_version_1:
                (folder / "memory.limit_in_bytes").write_text(str(limit_bytes))
                (folder / "memory.swappiness").write_text("0")
                swap, swap_bytes = folder / "memory.memsw.limit_in_bytes", limit_bytes
            else:
                (folder / "memory.max").write_text(str(limit_bytes))
                swap, swap_bytes = folder / "memory.swap.max", 0
            if swap.exists():
                swap.write_text(str(swap_bytes))
        except OSError as error:
            raise NoCgroup(
                f"needs the right to create a memory cgroup below its own: {error}. With cgroup v2,"
                " run it as root in the top cgroup of the machine"
            ) from error
        yield ["sh", "-c", 'echo $$ > "$0" && exec "$@"', str(folder / "cgroup.procs")]
    finally:
        if folder is not None:
            with suppress(FileNotFoundError):
                folder.rmdir()


def _own_cgroup() -> tuple[Path, bool]:
    """The folder of this process's memory cgroup, and whether it has version 1."""
    lines = [line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines()]
    paths = {each: path.lstrip("/") for _, names, path in lines for each in names.split(",")}
    top = ROOT / "memory" if "memory" in paths else ROOT
    own = top / paths.get("memory", paths.get("", ""))
    # A container sees its own cgroup at the top of the mount.
    return own if own.exists() else top, "memory" in paths
