"""Helpers for accessing and monitoring a node's disk.

- `DiskAccess` makes the file system calls that do not go through SQLite.
- `Worker` runs blocking disk jobs in a thread, at a third of the overhead of
  `run_in_executor`.
- `DiskSpace` tracks free space, so that writes are refused before the disk is full.
- `DiskWatch` detects a slow disk.
"""

import asyncio
import fcntl
import logging
import math
import os
import stat
import threading
import zlib
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from queue import SimpleQueue
from typing import Any, Final

import apsw

from context_node._native import FileSync

logger = logging.getLogger("contextstore.node")

_REWRITE_CHUNK_BYTES: Final = 1 << 20
_DATA_NAMES: Final = ("log.db", "state", "ticket.", ".space-probe", "ballast", "lost+found")
"""The prefixes of the file names that belong in a node's data directory.

Any other file suggests that another program shares the directory, so the node does not tighten the
directory's permissions.
"""

Outcome = Callable[[Any, BaseException | None], None]

LOW_SHARE = 0.15
"""Disk space counts as low when less than this share of the disk is free."""

LOW_BYTES_MAX = 16 << 30
"""A disk with at least this many free bytes is not reported as low on space, even if that is only a
small percentage of its size."""

RESERVE_SHARE_MAX = 0.05
"""A node refuses writes before its disk is completely full, to reserve space for deletions and
maintenance. This caps that reserve as a fraction of the disk, so that it cannot take up most of a
small volume."""

SMALL_RESERVE_BYTES = 16 << 20
"""How many bytes to keep free on a very small disk, because even deleting data needs space. A disk
below 64 MiB keeps a quarter of its size free instead."""

SPACE_AGAIN = 1.25
"""A node refuses writes when its free disk space falls below a threshold. It accepts them again
only when the free space reaches the threshold times this factor, so that it does not flap between
the two states."""

BALLAST_BYTES, BALLAST_BELOW_BYTES = 16 << 20, 1 << 30
"""When free disk space falls below `BALLAST_BELOW_BYTES`, the node creates a filler file of
`BALLAST_BYTES`, as CockroachDB does. Deleting that file makes room for purges even if other
programs have filled the disk."""

MEAN_WEIGHT = 0.2
"""Weight of the newest sample in the moving average of the Raft log's commit times. The average
reflects about the last ten commits."""

SLOW_DISK_HELD_S = 10.0
"""How long a disk still counts as slow after it has recovered. A node with a slow disk lets other
nodes lead its shards, and this delay keeps the leadership from moving back and forth."""


@dataclass(frozen=True, slots=True)
class Space:
    """The free and total bytes of a file system."""

    free_bytes: int
    """Bytes that are available to this process's user."""
    size_bytes: int


class DiskAccess:
    """The file system operations that the storage layer uses. Tests substitute an implementation
    that simulates power failures.

    `vfs` is the name of the SQLite VFS with which databases are opened.
    """

    # "unix-excl" keeps other processes out, and holds the WAL index in memory instead of a file. A
    # VFS without shared memory, such as any written in Python, supports only exclusive connections.
    vfs = "unix-excl"

    def make_directory(self, path: str) -> None:
        """Create a directory that only the current user can access, along with any missing parents,
        and sync its entry to disk. Raises `OSError`."""
        os.makedirs(path, mode=0o700, exist_ok=True)
        self.sync_directory(os.path.dirname(os.path.abspath(path)))

    def close_to_others(self, data_dir: str) -> None:
        """Remove other users' permissions from an existing data directory, since `mkdir` and
        mounted volumes usually leave it readable by everyone. Raises `OSError`."""
        status = os.stat(data_dir)
        rights = stat.S_IMODE(status.st_mode)
        # A set-group-ID directory was given to its group on purpose, as Kubernetes does with a
        # volume (fsGroup). If the group's rights were removed, the kubelet would restore them on
        # every file at each start.
        excess = rights & (0o007 if rights & stat.S_ISGID else 0o077)
        if not excess or status.st_uid != os.geteuid():
            return
        if strange := [name for name in os.listdir(data_dir) if not name.startswith(_DATA_NAMES)]:
            logger.warning(
                "other users can read %s. Its rights were not changed, because it also holds %s."
                " To close it, use chmod 700",
                data_dir,
                strange[0],
                extra={"event": "data_dir_exposed"},
            )
            return
        try:
            os.chmod(data_dir, rights & ~excess)
        except OSError as error:
            logger.warning(
                "other users can read %s, and its rights cannot be changed: %s",
                data_dir,
                error.strerror,
                extra={"event": "data_dir_exposed"},
            )
            return
        logger.info(
            "other users could read %s; its rights are now %04o",
            data_dir,
            rights & ~excess,
            extra={"event": "data_dir_closed"},
        )

    def names_in(self, directory: str) -> list[str]:
        """Return the names of the files in `directory`. Raises `OSError`."""
        return os.listdir(directory)

    def exists(self, path: str) -> bool:
        """Whether the file exists."""
        return os.path.exists(path)

    def size(self, path: str) -> int:
        """The size of a file in bytes; 0 if it is missing. Raises `OSError`."""
        try:
            return os.path.getsize(path)
        except FileNotFoundError:
            return 0

    def remove(self, path: str) -> None:
        """Remove a file. Raises `OSError`."""
        os.remove(path)

    def rename(self, old: str, new: str) -> None:
        """Atomically rename `old` to `new`, replacing any existing file. Call `sync_directory`
        afterwards to make the change durable. Raises `OSError`."""
        os.replace(old, new)

    def read_at(self, path: str, offset: int, size: int) -> bytes:
        """Read `size` bytes from `offset`, fewer only at the end of the file. Raises `OSError`."""
        with open(path, "rb") as file:
            file.seek(offset)
            return file.read(size)

    def write_at(self, path: str, offset: int, data: bytes) -> None:
        """Write `data` to a file at `offset`, creating the file if needed. Call `sync_file`
        afterwards to make the data durable. Raises `OSError`."""
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o644)
        try:
            written = 0
            while written < len(data):
                written += os.pwrite(descriptor, data[written:], offset + written)
        finally:
            os.close(descriptor)

    def space(self, directory: str) -> Space | None:
        """Return the free and total bytes of the file system that holds `directory`; None if they
        are not available. May block."""
        try:
            found = os.statvfs(directory)
        except OSError:
            return None
        if not found.f_blocks:
            return None
        return Space(found.f_bavail * found.f_frsize, found.f_blocks * found.f_frsize)

    def has_space(self, directory: str, size: int) -> bool:
        """Whether `size` bytes can be written and synced in `directory`. Blocks; call it in a
        thread."""
        path = os.path.join(directory, ".space-probe")
        try:
            with open(path, "wb") as probe:
                probe.write(bytes(size))
                probe.flush()
                os.fsync(probe.fileno())
            return True
        except OSError:
            return False
        finally:
            with suppress(OSError):
                os.unlink(path)

    def hold_ballast(self, directory: str) -> None:
        """Create a filler file that can later be deleted to free disk space in an emergency. Do
        nothing if it already exists, and ignore errors. This call blocks."""
        if not self.exists(path := os.path.join(directory, "ballast")):
            with suppress(OSError):
                self.write_at(path, 0, os.urandom(BALLAST_BYTES))  # Zeros might be compressed.

    def drop_ballast(self, directory: str) -> None:
        """Delete the filler file that holds disk space for emergencies, if it exists."""
        if self.exists(path := os.path.join(directory, "ballast")):
            with suppress(OSError):
                self.remove(path)

    def sync_directory(self, directory: str) -> None:
        """Make the file names in `directory` durable. Raises `OSError`."""
        _sync(directory, os.O_RDONLY | os.O_DIRECTORY)

    def sync_file(self, path: str) -> None:
        """Make the content of a file durable. Raises `OSError`."""
        _sync(path, os.O_RDWR)

    def rewrite(self, path: str) -> None:
        """Make sure that a file's content is really on disk, by replacing the file with a freshly
        written and synced copy.

        A plain fsync is not enough. After a failed fsync, Linux keeps serving the unwritten data
        from its cache, and later fsyncs succeed without writing it (Rebello et al., USENIX ATC
        2020).

        No process may have the file open. A missing file is ignored. Raises `OSError`.
        """
        # Writing in place would be unsafe: a power failure could destroy a sector with acknowledged
        # data.
        copy = path + ".copy"
        if self.exists(copy):
            self.remove(copy)
        if not self.exists(path):
            return
        size = 0
        while chunk := self.read_at(path, size, _REWRITE_CHUNK_BYTES):
            self.write_at(copy, size, chunk)
            size += len(chunk)
        if size:
            self.sync_file(copy)
            self.rename(copy, path)
            self.sync_directory(os.path.dirname(path) or ".")

    def lock(self, path: str) -> Callable[[], None]:
        """Lock `path` against other processes, and return a function that unlocks it. The lock is
        also released when this process exits.

        Raises `apsw.BusyError` if another process holds the lock, and `OSError` for other failures.
        """
        descriptor = os.open(path + "-lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o644)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            os.close(descriptor)
            if isinstance(error, BlockingIOError):
                raise apsw.BusyError(f"locked: another process holds {path}-lock") from error
            raise
        return lambda: os.close(descriptor)


REAL_DISK: Final = DiskAccess()


def with_checksum(content: bytes) -> bytes:
    """Return `content` with its CRC-32 appended, so that corruption can be detected when it is read
    back."""
    return content + zlib.crc32(content).to_bytes(4, "little")


def without_checksum(stored: bytes) -> bytes | None:
    """Verify and strip the CRC-32 at the end of `stored`. Returns None if it does not match."""
    return stored[:-4] if with_checksum(stored[:-4]) == stored else None


class Worker:
    """Runs blocking disk work off the event loop: jobs in one thread, in order, and fsyncs in a
    second thread. Call its methods only from the event loop's thread."""

    is_closed = False
    """Whether `close` was called. No more jobs are accepted then."""

    def __init__(self, loop: asyncio.AbstractEventLoop, name: str) -> None:
        self._loop = loop
        self._jobs: SimpleQueue[tuple[Callable[[], Any], Outcome] | None] = SimpleQueue()
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._thread.start()
        self._syncs: FileSync | None = None
        self._sync_outcomes: deque[Outcome] = deque()

    def submit(self, job: Callable[[], Any], outcome: Outcome) -> None:
        """Queue `job` to run in this worker's background thread. When it ends, `outcome(result,
        error)` is called on the event loop. Raises `RuntimeError` if the worker is closed."""
        if self.is_closed:
            raise RuntimeError("this worker was closed")
        self._jobs.put((job, outcome))

    def sync(self, file: int, outcome: Outcome) -> None:
        """Fsync a file in a background thread, and then call `outcome(None, error)` on the event
        loop. `error` is None on success.

        `file` is a SQLite file handle from `sqlite.wal_file`. It must stay open until the callback
        runs or this worker is closed.

        Raises `RuntimeError` if the worker is closed, and `OSError` if the thread cannot be set up.
        """
        if self.is_closed:
            raise RuntimeError("this worker was closed")
        if self._syncs is None:
            syncs = FileSync()
            self._loop.add_reader(syncs.fileno(), self._synced)
            self._syncs = syncs
        self._syncs.submit(file)
        self._sync_outcomes.append(outcome)

    def _synced(self) -> None:
        assert self._syncs is not None
        outcomes = [(self._sync_outcomes.popleft(), error) for error in self._syncs.take()]
        for outcome, error in outcomes:
            try:
                outcome(None, error)
            except Exception as raised:
                self._loop.call_exception_handler(
                    {"message": "the callback of a sync failed", "exception": raised}
                )

    async def run(self, job: Callable[[], Any]) -> Any:
        """Run the blocking function `job` in the disk worker's thread. Return its result, or raise
        its error."""
        done: asyncio.Future[Any] = self._loop.create_future()
        self.submit(job, partial(settle, done))
        return await done

    def close(self) -> None:
        """Wait for the queued jobs to finish, and stop the worker's threads. Idempotent.

        Callbacks passed to `submit` may still run afterwards. Pending callbacks passed to `sync`
        are dropped.
        """
        self.is_closed = True
        self._jobs.put(None)
        self._thread.join()
        if self._syncs is not None:
            if not self._loop.is_closed():
                self._loop.remove_reader(self._syncs.fileno())
            self._syncs.close()
            self._syncs = None

    def _run(self) -> None:
        while (entry := self._jobs.get()) is not None:
            job, outcome = entry
            result: Any = None
            error: BaseException | None = None
            try:
                result = job()
            except BaseException as raised:
                error = raised
            try:
                self._loop.call_soon_threadsafe(outcome, result, error)
            except RuntimeError:
                # The loop is closed, so the outcome has no recipient.
                return


def settle(future: asyncio.Future[Any], result: Any, error: BaseException | None) -> None:
    """Complete `future` with `result`, or with `error` if there is one. Do nothing if the future is
    already done or cancelled."""
    if future.done():
        return
    if error is None:
        future.set_result(result)
    else:
        future.set_exception(error)


class DiskSpace:
    """Tracks whether the disk is low on space or full. It counts as full when less than
    `reserve_bytes` is free. With a reserve of 0, writes continue until one fails."""

    def __init__(self, reserve_bytes: int) -> None:
        self.found: Space | None = None
        """The latest measurement of the disk's free and total space, or None if there is no
        measurement."""
        self.is_low = False
        """Whether the disk is running low on space or is already full."""
        self.is_full = False
        self.room_bytes = math.inf
        """How many more bytes of new data the disk can take. This is its free space, minus a
        reserve for maintenance and the space needed by writes in progress. It is negative if the
        disk is full."""
        self.overdraft_bytes = 0.0
        """How many bytes small writes may borrow from the disk space that is set aside for
        maintenance. On a nearly full disk, they can then continue for a while after large writes
        are refused."""
        self.charged_bytes = 0
        """A running estimate of the disk space, in bytes, taken by all writes since the node
        started."""
        self._reserve_bytes = reserve_bytes

    def take(self, found: Space | None, owed_bytes: int = 0) -> None:
        """Update whether the disk counts as low on space or full, given a new measurement
        (`found`). `owed_bytes` is the space needed by writes that have been accepted but are not on
        disk yet."""
        self.found, self.room_bytes = found, math.inf
        if found is None:
            self.is_low = self.is_full = False
            return
        small = min(SMALL_RESERVE_BYTES, found.size_bytes / 4)
        reserve = min(self._reserve_bytes, max(small, RESERVE_SHARE_MAX * found.size_bytes))
        if reserve:
            # Keep more than the reserve free, because the log's WAL may not be checkpointed yet.
            self.room_bytes = found.free_bytes - SPACE_AGAIN * reserve - owed_bytes
            self.overdraft_bytes = (SPACE_AGAIN - 0.5) * reserve
        self.is_full = found.free_bytes < reserve * (SPACE_AGAIN if self.is_full else 1)
        low = max(min(LOW_SHARE * found.size_bytes, LOW_BYTES_MAX), 1.5 * reserve)
        self.is_low = self.is_full or found.free_bytes < low


class DiskWatch:
    """Detects a slow disk by timing the commits of the Raft log. The disk counts as slow if their
    moving average exceeds `limit_s` seconds. A limit of 0 disables the check.

    The `now` argument of each method is a monotonic time in seconds.
    """

    def __init__(self, limit_s: float) -> None:
        self.mean_s = 0.0
        self._limit_s = limit_s
        self._began: float | None = None
        self._slow_until = -1.0

    def begin(self, now: float) -> None:
        """Start timing a commit of the Raft log, to detect a slow disk. `now` is in monotonic
        seconds."""
        self._began = now

    def end(self, now: float) -> None:
        """Record that a write to disk has finished. Its duration updates the average by which a
        slow disk is detected."""
        if self._began is None:
            return
        self.mean_s += MEAN_WEIGHT * (now - self._began - self.mean_s)
        self._began = None
        if self._limit_s and self.mean_s > self._limit_s:
            self._slow_until = now + SLOW_DISK_HELD_S

    def is_slow(self, now: float) -> bool:
        """Return whether the disk is slow, or was slow within the last `SLOW_DISK_HELD_S`
        seconds."""
        # A commit that hangs never enters the average, so the running one is checked too.
        if self._began is not None and self._limit_s and now - self._began > 10 * self._limit_s:
            self._slow_until = now + SLOW_DISK_HELD_S
        return now < self._slow_until


def _sync(path: str, flags: int) -> None:
    descriptor = os.open(path, flags)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
