"""The disk of a node: its file system calls, the threads that wait for it, its space and its speed.

`DiskAccess` has the calls that the storage makes itself. SQLite makes its own.

A `Worker` has one thread for jobs such as checkpoints and vacuums, and one for syncs. Jobs run one
at a time, in order. Outcomes arrive on the event loop that submitted the job. A queue with one
wake-up each way costs a third of `run_in_executor`. The thread for syncs is native: there are a
thousand syncs a second, and a Python thread would need the interpreter lock at each wake-up.

`DiskSpace` says when the free space of the data directory is low or full. New writes end at a
reserve, before the disk is really full. The reserve is for the work that goes on without them:
checkpoints, the vacuum after a deletion, and the next start.

`DiskWatch` detects a slow disk, which makes a node a bad leader: all writes of its shards wait for
that disk. It only measures, with times from its callers.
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
"""Prefixes of the names in a data directory. `lost+found` belongs to the file system."""

Outcome = Callable[[Any, BaseException | None], None]

LOW_SHARE = 0.15
"""Free share of a disk below which space is low."""

LOW_BYTES_MAX = 16 << 30
"""With this much free space, a disk never counts as low. On a large disk, a small share lasts for
weeks."""

RESERVE_SHARE_MAX = 0.05
"""Maximum share of a disk that is reserved, so that small volumes can be used."""

SMALL_RESERVE_BYTES = 16 << 20
"""The reserve on a small disk, where `RESERVE_SHARE_MAX` would not hold the WALs during a purge. It
is capped at a quarter of the disk."""

SPACE_AGAIN = 1.25
"""Multiple of the reserve that must be free before a full disk takes writes again. Otherwise it
would be full again after a few of them."""

BALLAST_BYTES, BALLAST_BELOW_BYTES = 16 << 20, 1 << 30
"""Size of the ballast file, and the free space below which it is created. Deleting it makes room
for purges even if other programs have filled the disk. CockroachDB has such a file too."""

MEAN_WEIGHT = 0.2
"""Weight of the newest COMMIT in the running mean. About ten COMMITs dominate it."""

SLOW_DISK_HELD_S = 10.0
"""Time for which a disk still counts as slow, so that leaderships do not move back and forth."""


@dataclass(frozen=True, slots=True)
class Space:
    """The space of a file system."""

    free_bytes: int
    """Bytes that are available to this process's user."""
    size_bytes: int


class DiskAccess:
    """File system access for the databases. Tests replace it by a disk that loses power.

    `vfs` names the SQLite VFS. "unix-excl" keeps other processes out, and the index of a WAL in
    memory instead of a file. A VFS without shared memory, such as any written in Python, supports
    only connections that lock exclusively.
    """

    vfs = "unix-excl"

    def make_directory(self, path: str) -> None:
        """Create a directory and its missing parents, for this user only. Its name is durable when
        this returns. Raises `OSError`."""
        os.makedirs(path, mode=0o700, exist_ok=True)
        self.sync_directory(os.path.dirname(os.path.abspath(path)))

    def close_to_others(self, data_dir: str) -> None:
        """Close an existing data directory to other users: `mkdir` and volumes make it readable
        for all. Raises `OSError`."""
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
        """Rename `old` to `new` atomically, replacing an existing file. Durable after
        `sync_directory`. Raises `OSError`."""
        os.replace(old, new)

    def read_at(self, path: str, offset: int, size: int) -> bytes:
        """Read `size` bytes from `offset`, fewer only at the end of the file. Raises `OSError`."""
        with open(path, "rb") as file:
            file.seek(offset)
            return file.read(size)

    def write_at(self, path: str, offset: int, data: bytes) -> None:
        """Write at `offset`; create the file if it is missing. Durable after `sync_file`. Raises
        `OSError`."""
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o644)
        try:
            written = 0
            while written < len(data):
                written += os.pwrite(descriptor, data[written:], offset + written)
        finally:
            os.close(descriptor)

    def space(self, directory: str) -> Space | None:
        """The space of the file system of `directory`; None if it does not report any. May
        block."""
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
        """Create the ballast file, which holds disk space for emergencies, unless it exists or does
        not fit. Blocks."""
        if not self.exists(path := os.path.join(directory, "ballast")):
            with suppress(OSError):
                self.write_at(path, 0, os.urandom(BALLAST_BYTES))  # Zeros might be compressed.

    def drop_ballast(self, directory: str) -> None:
        """Delete the ballast file, if there is one, to free its disk space."""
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
        """Replace a file by a synced copy of itself. Does nothing if it does not exist. No process
        may have it open. Raises `OSError`.

        After a failed fsync Linux marks the pages clean. Later reads return bytes that the disk
        does not have, and a later fsync succeeds without writing them (Rebello et al., USENIX ATC
        2020). Writing the bytes again fixes this. They go to a copy, because a power failure during
        a write in place could destroy a sector with acknowledged data.
        """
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
        """Take the lock file of `path` for this process. Returns a function that releases it; the
        end of the process releases it too.

        Raises `apsw.BusyError` if another process holds the lock, `OSError` for other failures.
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
    """`content` followed by its CRC-32, for small files beside the databases."""
    return content + zlib.crc32(content).to_bytes(4, "little")


def without_checksum(stored: bytes) -> bytes | None:
    """The inverse of `with_checksum`; None if the bytes are damaged."""
    return stored[:-4] if with_checksum(stored[:-4]) == stored else None


class Worker:
    """A named daemon thread for jobs, and a second thread that the first `sync` starts. Call it
    only from the thread of the event loop."""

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
        """Run `job` in the thread, then `outcome(result, error)` on the event loop. Raises
        `RuntimeError` after `close`."""
        if self.is_closed:
            raise RuntimeError("this worker was closed")
        self._jobs.put((job, outcome))

    def sync(self, file: int, outcome: Outcome) -> None:
        """Sync an open SQLite file (`sqlite.wal_file`), then call `outcome(None, error)` on the
        event loop. The file must stay open until then, or until `close` has returned. Raises
        `RuntimeError` after `close`, and `OSError` if the system provides no thread or socket."""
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
        """Run `job` in the thread and return its result, or raise its error."""
        done: asyncio.Future[Any] = self._loop.create_future()
        self.submit(job, partial(settle, done))
        return await done

    def close(self) -> None:
        """Finish the queued jobs and end the threads. Outcomes of jobs may still arrive afterwards,
        those of syncs do not. May be repeated."""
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


def settle(future: "asyncio.Future[Any]", result: Any, error: BaseException | None) -> None:
    """Give a future the outcome of a job, unless its waiter was cancelled."""
    if future.done():
        return
    if error is None:
        future.set_result(result)
    else:
        future.set_exception(error)


class DiskSpace:
    """Tracks whether the disk is low on space or full. It counts as full below `reserve_bytes` of
    free space, or only when a write fails if that is 0."""

    def __init__(self, reserve_bytes: int) -> None:
        self.found: Space | None = None
        """The newest measurement; None if the file system reports none."""
        self.is_low = False
        """Whether disk space is low, which includes a full disk."""
        self.is_full = False
        self.room_bytes = math.inf
        """Bytes available for new data at the last measurement; negative on a full disk. It
        excludes `SPACE_AGAIN` times the reserve, because the log's WAL may not be checkpointed
        yet."""
        self.overdraft_bytes = 0.0
        """Bytes that small writes may use beyond `room_bytes`, until the disk is measured as
        full."""
        self.charged_bytes = 0
        """Total estimated disk space of all writes since the node started."""
        self._reserve_bytes = reserve_bytes

    def take(self, found: Space | None, owed_bytes: int = 0) -> None:
        """Record a measurement of free space. `owed_bytes` is the space that accepted writes will
        still need."""
        self.found, self.room_bytes = found, math.inf
        if found is None:
            self.is_low = self.is_full = False
            return
        small = min(SMALL_RESERVE_BYTES, found.size_bytes / 4)
        reserve = min(self._reserve_bytes, max(small, RESERVE_SHARE_MAX * found.size_bytes))
        if reserve:
            self.room_bytes = found.free_bytes - SPACE_AGAIN * reserve - owed_bytes
            self.overdraft_bytes = (SPACE_AGAIN - 0.5) * reserve
        self.is_full = found.free_bytes < reserve * (SPACE_AGAIN if self.is_full else 1)
        low = max(min(LOW_SHARE * found.size_bytes, LOW_BYTES_MAX), 1.5 * reserve)
        self.is_low = self.is_full or found.free_bytes < low


class DiskWatch:
    """The running mean of the log's COMMIT times. `limit_s`: mean in seconds above which the disk
    is slow; 0 disables the check. `now` is the time of a monotonic clock, in seconds."""

    def __init__(self, limit_s: float) -> None:
        self.mean_s = 0.0
        self._limit_s = limit_s
        self._began: float | None = None
        self._slow_until = -1.0

    def begin(self, now: float) -> None:
        """Start timing a commit."""
        self._began = now

    def end(self, now: float) -> None:
        """Stop timing a commit, and update the running mean."""
        if self._began is None:
            return
        self.mean_s += MEAN_WEIGHT * (now - self._began - self.mean_s)
        self._began = None
        if self._limit_s and self.mean_s > self._limit_s:
            self._slow_until = now + SLOW_DISK_HELD_S

    def is_slow(self, now: float) -> bool:
        """Whether the disk is slow, or was in the last `SLOW_DISK_HELD_S`. A single COMMIT of ten
        times the limit is enough."""
        if self._began is not None and self._limit_s and now - self._began > 10 * self._limit_s:
            self._slow_until = now + SLOW_DISK_HELD_S
        return now < self._slow_until


def _sync(path: str, flags: int) -> None:
    descriptor = os.open(path, flags)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
