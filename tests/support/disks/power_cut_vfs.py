"""An SQLite VFS on a disk in memory whose power can be cut.

The model follows FoundationDB's AsyncFileNonDurable and the faults of LazyFS:

- A write consists of 512-byte sectors. In a power cut each sector of each unsynced write is kept,
  dropped or replaced by garbage, independently and at random. Unsynced truncations are kept or
  dropped.
- `xSync` makes the whole file durable. A created or removed name is durable after a sync of its
  directory; before that a power cut keeps or loses it at random. The first sync of a new WAL or
  journal also syncs the directory, as in SQLite's own VFS (`UNIXFILE_DIRSYNC`).
- A failed sync marks the pages clean, as Linux does: readers still see them, but they never reach
  the platter.
- There is no shared memory, so connections must lock exclusively.

A `PowerCutDisk` lasts until its power is lost. `after_power_cut` returns the disk that the next
start finds.
"""

import errno
import itertools
import random
from collections.abc import Callable
from dataclasses import dataclass, field

import apsw

from context_node.storage.disk import DiskAccess

SECTOR_BYTES = 512

_numbers = itertools.count(1)


@dataclass(frozen=True)
class Write:
    """An unsynced write of one sector or a part of it."""

    offset: int
    data: bytes

    def apply(self, content: bytearray) -> None:
        """Apply the write to `content`."""
        end = self.offset + len(self.data)
        if end > len(content):
            content.extend(bytes(end - len(content)))
        content[self.offset : end] = self.data


@dataclass(frozen=True)
class Truncation:
    """An unsynced change of a file's length."""

    length: int

    def apply(self, content: bytearray) -> None:
        """Cut or extend `content`."""
        if self.length <= len(content):
            del content[self.length :]
        else:
            content.extend(bytes(self.length - len(content)))


@dataclass
class Inode:
    """A file: its contents for readers, its contents on the platter, and the unsynced changes."""

    cached: bytearray = field(default_factory=bytearray)
    platter: bytearray = field(default_factory=bytearray)
    pending: list[Write | Truncation] = field(default_factory=list)
    syncs_directory: bool = False


class PowerCutDisk(DiskAccess):
    """A simulated disk. Call `close` at the end to unregister its VFS.

    `cut_at`: number of the operation (write, sync, truncation, deletion; from 1) at which the power
    fails; None for never. `space_bytes`: maximum total length of all files, above which a write
    finds the disk full; None for no limit. `failing_syncs`: number of the next syncs that fail; a
    negative number for all.
    """

    def __init__(self, files: dict[str, bytes] | None = None, cut_at: int | None = None) -> None:
        self.names: dict[str, Inode] = {}
        self.durable_names: dict[str, Inode] = {}
        self.cut_at = cut_at
        self.space_bytes: int | None = None
        self.failing_syncs = 0
        self.operations = 0
        self.syncs: dict[str, int] = {}
        self.has_power = True
        for name, content in (files or {}).items():
            self.names[name] = self.durable_names[name] = Inode(
                bytearray(content), bytearray(content)
            )
        self.vfs = f"power-cut-{next(_numbers)}"
        self._registered = _Vfs(self, self.vfs)

    def close(self) -> None:
        """Unregister the VFS from SQLite."""
        self._registered.unregister()

    # --- DiskAccess ---------------------------------------------------------------------------

    def make_directory(self, path: str) -> None:
        """Only counts the operation: names include their directory."""
        self.step()

    def close_to_others(self, data_dir: str) -> None:
        """Does nothing: the disk has no other users."""

    def names_in(self, directory: str) -> list[str]:
        """The current names, synced or not."""
        return [
            name[len(directory) + 1 :]
            for name in sorted(self.names)
            if name.startswith(directory + "/")
        ]

    def exists(self, path: str) -> bool:
        return path in self.names

    def size(self, path: str) -> int:
        return len(self.names[path].cached) if path in self.names else 0

    def remove(self, path: str) -> None:
        self.delete(path, False)

    def rename(self, old: str, new: str) -> None:
        """Rename a file. The change is visible at once, and durable after a sync of the
        directory."""
        self.step()
        self.names[new] = self.names.pop(old)

    def read_at(self, path: str, offset: int, size: int) -> bytes:
        if path not in self.names:
            raise FileNotFoundError(path)
        return bytes(self.names[path].cached[offset : offset + size])

    def write_at(self, path: str, offset: int, data: bytes) -> None:
        """As `write`, but a full disk raises OSError."""
        try:
            self.write(self.names.setdefault(path, Inode()), offset, data)
        except apsw.FullError as error:
            raise OSError(errno.ENOSPC, "no space", path) from error

    def has_space(self, directory: str, size: int) -> bool:
        return (
            self.space_bytes is None
            or sum(len(inode.cached) for inode in self.names.values()) + size <= self.space_bytes
        )

    def sync_directory(self, directory: str) -> None:
        """Make all names durable, as the model has only one directory."""
        self.step()
        self.durable_names = dict(self.names)

    def sync_file(self, path: str) -> None:
        """As `sync`, but a failed sync raises OSError."""
        try:
            self.sync(path, self.names[path])
        except apsw.IOError as error:
            if not self.has_power:
                raise
            raise OSError(errno.EIO, "the disk failed a sync", path) from error

    def lock(self, path: str) -> Callable[[], None]:
        """Does nothing: a disk in memory has one user."""
        return lambda: None

    # --- operations that can fail -------------------------------------------------------------

    def step(self) -> None:
        """Count an operation. Raises `apsw.IOError` if the power has failed."""
        self.operations += 1
        if self.cut_at is not None and self.operations >= self.cut_at:
            self.has_power = False
        if not self.has_power:
            raise _io_error(apsw.SQLITE_IOERR, "no power")

    def write(self, inode: Inode, offset: int, data: bytes) -> None:
        """Write `data`. Readers see it at once; a sync makes it durable."""
        end = offset + len(data)
        if self.space_bytes is not None and end > len(inode.cached):
            used = sum(len(other.cached) for other in self.names.values())
            if used + end - len(inode.cached) > self.space_bytes:
                raise apsw.FullError("no space")
        if end > len(inode.cached):
            inode.cached.extend(bytes(end - len(inode.cached)))
        inode.cached[offset:end] = data
        at = offset
        while at < end:
            until = min(end, (at // SECTOR_BYTES + 1) * SECTOR_BYTES)
            inode.pending.append(Write(at, data[at - offset : until - offset]))
            at = until
        self.step()

    def truncate(self, inode: Inode, length: int) -> None:
        """Cut or extend a file."""
        truncation = Truncation(length)
        truncation.apply(inode.cached)
        inode.pending.append(truncation)
        self.step()

    def sync(self, name: str, inode: Inode) -> None:
        """Make a file durable, or fail if `failing_syncs` says so."""
        self.step()
        self.syncs[name] = self.syncs.get(name, 0) + 1
        if self.failing_syncs:
            self.failing_syncs -= 1
            # The pages are marked clean, so these changes never reach the platter.
            inode.pending.clear()
            raise _io_error(apsw.SQLITE_IOERR_FSYNC, "the disk failed a sync")
        for change in inode.pending:
            change.apply(inode.platter)
        inode.pending.clear()
        if inode.syncs_directory:
            self.durable_names = dict(self.names)
            inode.syncs_directory = False

    def delete(self, name: str, sync_directory: bool) -> None:
        """Remove a name."""
        self.names.pop(name, None)
        self.step()
        if sync_directory:
            self.durable_names = dict(self.names)

    def rot(self, name: str, content: bytes | None) -> None:
        """Replace the content of a file, or lose the file. All earlier writes reach the platter
        first: the damage is no part of a power cut."""
        if content is None:
            del self.names[name]
        else:
            self.names[name].cached[:] = content
        for inode in self.names.values():
            inode.platter[:] = inode.cached
            inode.pending.clear()
        self.durable_names = dict(self.names)

    # --- the next start -----------------------------------------------------------------------

    def after_power_cut(self, rng: random.Random, cut_at: int | None = None) -> PowerCutDisk:
        """The disk that the next start finds. `rng` decides which unsynced changes survive. This
        disk stays without power."""
        self.has_power, self.cut_at = False, 0
        files: dict[str, bytes] = {}
        for name in sorted(self.names.keys() | self.durable_names.keys()):
            cached, durable = self.names.get(name), self.durable_names.get(name)
            inode = (
                cached
                if durable is None or (cached is not durable and rng.random() < 0.5)
                else durable
            )
            if inode is None or (durable is None and rng.random() < 0.5):
                continue
            files[name] = _surviving_content(inode, rng)
        return PowerCutDisk(files, cut_at)

    def after_process_kill(self) -> PowerCutDisk:
        """The disk that the next start finds if only the process died: unsynced changes survive in
        the page cache."""
        self.has_power, self.cut_at = False, 0
        following = PowerCutDisk()
        following.names, following.durable_names = dict(self.names), dict(self.durable_names)
        return following


def _surviving_content(inode: Inode, rng: random.Random) -> bytes:
    content = bytearray(inode.platter)
    # Share of the unsynced changes that reached the platter.
    share = rng.choice((0.0, 0.5, 0.9, 1.0))
    for change in inode.pending:
        if rng.random() >= share:
            continue
        if isinstance(change, Write) and rng.random() < 0.02:
            change = Write(change.offset, rng.randbytes(len(change.data)))
        change.apply(content)
    return bytes(content)


def _io_error(code: int, text: str) -> apsw.IOError:
    error = apsw.IOError(text)
    setattr(error, "extendedresult", code)  # noqa: B010 - how apsw reads the exact code, missing in its types
    return error


class _Vfs(apsw.VFS):
    """SQLite's calls for names. Clock and randomness come from the platform's own VFS."""

    def __init__(self, disk: PowerCutDisk, name: str) -> None:
        self._disk = disk
        super().__init__(name, base="")

    def xOpen(self, name: str | apsw.URIFilename | None, flags: list[int]) -> _File:  # type: ignore[override]
        disk = self._disk
        path = (
            name.filename()
            if isinstance(name, apsw.URIFilename)
            else name or f"temporary-{next(_numbers)}"
        )
        inode = disk.names.get(path)
        if inode is None:
            if not flags[0] & apsw.SQLITE_OPEN_CREATE:
                raise apsw.CantOpenError(f"{path} does not exist")
            inode = disk.names[path] = Inode()
            inode.syncs_directory = bool(
                flags[0] & (apsw.SQLITE_OPEN_WAL | apsw.SQLITE_OPEN_MAIN_JOURNAL)
            )
        flags[1] = flags[0]
        return _File(disk, path, inode, bool(flags[0] & apsw.SQLITE_OPEN_DELETEONCLOSE))

    def xDelete(self, filename: str, syncdir: bool) -> None:
        self._disk.delete(filename, syncdir)

    def xAccess(self, pathname: str, flags: int) -> bool:
        return pathname in self._disk.names

    def xFullPathname(self, name: str) -> str:
        return name


class _File:
    """SQLite's calls for one open file."""

    def __init__(self, disk: PowerCutDisk, name: str, inode: Inode, delete_on_close: bool) -> None:
        self._disk, self._name, self._inode = disk, name, inode
        self._delete_on_close = delete_on_close

    def xRead(self, amount: int, offset: int) -> bytes:
        return bytes(self._inode.cached[offset : offset + amount])

    def xWrite(self, data: bytes, offset: int) -> None:
        if not self._disk.has_power:
            self._disk.step()
        self._disk.write(self._inode, offset, bytes(data))

    def xTruncate(self, newsize: int) -> None:
        if not self._disk.has_power:
            self._disk.step()
        self._disk.truncate(self._inode, newsize)

    def xSync(self, flags: int) -> None:
        self._disk.sync(self._name, self._inode)

    def xFileSize(self) -> int:
        return len(self._inode.cached)

    def xClose(self) -> None:
        if self._delete_on_close:
            self._disk.names.pop(self._name, None)

    def xLock(self, level: int) -> None:
        pass

    def xUnlock(self, level: int) -> None:
        pass

    def xCheckReservedLock(self) -> bool:
        return False

    def xFileControl(self, op: int, ptr: int) -> bool:
        return False

    def xSectorSize(self) -> int:
        return SECTOR_BYTES

    def xDeviceCharacteristics(self) -> int:
        return apsw.SQLITE_IOCAP_POWERSAFE_OVERWRITE  # as SQLite's own VFS assumes of every disk
