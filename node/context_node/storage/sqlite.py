"""Opens a node's SQLite databases, and detects corruption in them.

Every database is in WAL mode, without automatic checkpoints. Callers coordinate their own threads,
so a connection fails instead of waiting for a lock. Opening a database makes everything recovered
from its WAL durable (rule P9 in docs/internals/architecture.md).

Three kinds of damage raise `StorageCorrupt` (rule P14):

- A damaged page. Each page has a checksum, which is verified on reading (`page_checksums.rs`).
- Lost commits. SQLite treats the first invalid data in a WAL as its end. That is right after a
  power cut, but silently drops commits if the WAL is corrupt. So each database counts its commits,
  and a separate file, the *commit mark* (`NAME.db-mark`), records how many it must have.
- A WAL that is lost after an interrupted checkpoint, when the database is inconsistent without it.
  The commit mark also records whether a checkpoint is in progress.

The commit mark counts only commits that are already durable, and is ignored if it is missing or
damaged. It is the "persist record" of Alagappan et al., "Protocol-Aware Recovery for
Consensus-Based Storage", FAST 2018, section 3.3.
"""

import ctypes
import os
import struct
from dataclasses import dataclass
from functools import cache
from typing import Final, Literal

import apsw

from context_node import _native
from context_node.storage.disk import REAL_DISK, DiskAccess, with_checksum, without_checksum
from context_node.storage.errors import StorageCorrupt, StorageError, storage_error

SQLITE_VERSION_MIN: Final = (3, 55, 0)
"""The oldest safe SQLite. Earlier releases leave fragments of deleted rows in spite of
`secure_delete`. Those before 3.51.3 also have the WAL-reset bug (https://sqlite.org/wal.html)."""

CHECKSUM_BYTES: Final = 4
"""Bytes reserved for the checksum at the end of each database page."""

PAGE_BYTES: Final = 4096
"""Page size of every database. It matches the page size of memory and of almost all file
systems."""

WAL_FRAME_BYTES: Final = PAGE_BYTES + 24
"""Size of one changed page in the WAL (https://sqlite.org/fileformat2.html, section 4.1)."""

CACHE_BYTES_MIN: Final = 256 * 1024
"""The minimum size of SQLite's page cache for one database. A smaller cache could not keep the
interior pages of the B-trees in memory."""

WAL_KEEP_BYTES: Final = 16 * 1024 * 1024
"""SQLite's `journal_size_limit`: after a checkpoint, a larger write-ahead log is truncated to this
size."""

Synchronous = Literal["OFF", "NORMAL", "FULL"]

MARK_SUFFIX = "-mark"
_RECORD = struct.Struct("<Q?")
_RECORD_BYTES = len(with_checksum(bytes(_RECORD.size)))


@dataclass(frozen=True, slots=True)
class DatabaseOptions:
    """Options for opening a SQLite database."""

    synchronous: Synchronous
    """When SQLite fsyncs the WAL: at every commit (FULL), only at checkpoints (NORMAL), or never
    (OFF, for tests only)."""
    cache_bytes: int = CACHE_BYTES_MIN
    """The size of the connection's SQLite page cache."""
    exclusive: bool = False
    """Whether to use SQLite's exclusive locking mode, which allows only one connection but needs no
    shared-memory file."""
    secure_delete: bool = False
    """Whether SQLite overwrites deleted data with zeros."""
    statements: int = 48
    """Number of prepared statements that are cached, in [0, 512]."""
    disk: DiskAccess = REAL_DISK


class CommitMark:
    """Detects when a SQLite database has silently lost commits, for example through a corrupt WAL.

    The database counts its commits in its `meta` table. This class keeps a copy of that count in a
    small separate file, and compares the two when the database is opened. Any method may raise
    `OSError` or `apsw.Error`.
    """

    def __init__(self, database: str, disk: DiskAccess) -> None:
        """Load the expected number of commits for `database` from a small file next to it. That
        number is used to detect lost commits.

        Call this before SQLite opens the database. Raises `StorageCorrupt` if commits are expected
        but the database is missing.
        """
        self._database, self._path, self._disk = database, database + MARK_SUFFIX, disk
        stored = disk.read_at(self._path, 0, _RECORD_BYTES) if disk.exists(self._path) else b""
        record = without_checksum(stored)
        self._commits, self.needs_wal = _RECORD.unpack(record) if record else (0, False)
        self.is_synced = True
        self.check_file()

    def check_file(self) -> None:
        """Raise `StorageCorrupt` if the database file is missing or empty although data was written
        to it. Without this check, SQLite would silently start a new database and delete the old
        WAL."""
        if self._commits and not self._disk.size(self._database):
            raise StorageCorrupt(self._database, "open", "the file is missing or empty")

    def check(self, connection: apsw.Connection) -> None:
        """Raise `StorageCorrupt` if a newly opened database has lost commits. This compares the
        database's commit counter with a copy kept in a separate file."""
        found = _read_commits(connection)
        if found < self._commits:
            what = (
                f"commits are lost, as it has {found} of {self._commits}: its WAL is damaged or"
                " gone, or it is an older copy"
            )
            raise StorageCorrupt(self._database, "open", what)
        if self.needs_wal and not _frames(connection)[0]:
            what = "a checkpoint was interrupted, and the WAL is damaged or gone"
            raise StorageCorrupt(self._database, "open", what)
        self._commits = found
        self._write()
        self.sync()
        self._disk.sync_directory(os.path.dirname(self._path) or ".")

    @staticmethod
    def count(connection: apsw.Connection) -> None:
        """Increment the commit counter that is stored inside the database. Call this in each
        transaction, so that lost commits can be detected later."""
        connection.execute(
            "INSERT INTO meta VALUES('commits', 1) ON CONFLICT DO UPDATE SET value=value+1"
        )

    def advance(self) -> None:
        """Add one to the count of the database's durable commits.

        The count is kept in a separate file, so that it reveals if the database loses commits. Call
        `sync` to fsync that file.
        """
        self._commits += 1
        self._write()

    def sync(self) -> None:
        """Fsync the file that counts the database's commits, which is used to detect lost ones. It
        is safe for another thread to update the count meanwhile."""
        # Set before the sync, so that a concurrent `advance` leaves the flag cleared.
        self.is_synced = True
        try:
            self._disk.sync_file(self._path)
        except FileNotFoundError:
            pass  # The next write creates it again.

    def checkpoint(self, connection: apsw.Connection, *, truncate: bool = False) -> bool:
        """Copy SQLite's write-ahead log (WAL) into the database file. With `truncate`, also empty
        the WAL.

        Returns False if a reader blocked the checkpoint. Raises `StorageCorrupt` if the database or
        its WAL is missing.

        Call this only between transactions. The last transaction must have called `count()`, which
        updates the counter used to detect lost commits.
        """
        self.check_file()
        try:
            frames, copied = _frames(connection)
            if copied < frames:
                if not self._disk.exists(self._database + "-wal"):
                    raise StorageCorrupt(self._database, "checkpoint", "the WAL is gone")
                self._commits = _read_commits(connection)
                # Sync the WAL first, because the mark must never claim more than is durable.
                self._disk.sync_file(self._database + "-wal")
                self._set_needs_wal(True)
                frames, copied = connection.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_PASSIVE)
                if copied < frames:
                    return False
                self._set_needs_wal(False)
            if truncate:
                connection.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_TRUNCATE)
        except apsw.BusyError:
            return False
        return True

    def _set_needs_wal(self, needs_wal: bool) -> None:
        self.needs_wal = needs_wal
        self._write()
        self.sync()

    def _write(self) -> None:
        record = _RECORD.pack(self._commits, self.needs_wal)
        self._disk.write_at(self._path, 0, with_checksum(record))
        self.is_synced = False


def check_sqlite_version(version: str | None = None) -> None:
    """Check that the SQLite library is new enough. `version` is like "3.55.0"; None checks
    the loaded library. Raises `RuntimeError` with the version found and the one needed."""
    found = version if version is not None else apsw.sqlite_lib_version()
    if tuple(int(part) for part in found.split(".")[:3]) < SQLITE_VERSION_MIN:
        needed = ".".join(str(part) for part in SQLITE_VERSION_MIN)
        raise RuntimeError(
            f"SQLite {found} leaves purged text in its files; {needed} or later is needed. "
            "Install the apsw wheel, which carries its own SQLite."
        )


def open_database(path: str, options: DatabaseOptions) -> tuple[apsw.Connection, CommitMark]:
    """Open or create the SQLite database at `path`. The caller must hold `DiskAccess.lock` on the
    data directory.

    Returns `(connection, mark)`. The caller must close the connection. The mark counts commits in a
    separate file, to detect data loss. Always use `mark.checkpoint` for WAL checkpoints.

    Raises `RuntimeError` if SQLite is too old, and `StorageError` if the file cannot be opened, is
    not a database or is locked.
    """
    check_sqlite_version()
    connection: apsw.Connection | None = None
    try:
        mark = CommitMark(path, options.disk)
        # Needs the lock, and must run before SQLite opens the file: after an earlier process, the
        # WAL may only look durable.
        options.disk.rewrite(path + "-wal")
        connection = connect(path, options.disk, options.statements)
        _configure(connection, options)
        # A new file's name must be durable before its mark is.
        options.disk.sync_directory(os.path.dirname(path) or ".")
        mark.check(connection)
    except (apsw.Error, OSError, StorageError) as error:
        failure = storage_error(path, "open", error, connection)
        if connection is not None:
            abandon(connection)
        raise failure from error
    return connection, mark


def connect(path: str, disk: DiskAccess, statements: int = 4) -> apsw.Connection:
    """Open or create a SQLite database with page checksums. `statements` is the number of prepared
    statements to cache. Raises `apsw.Error`."""
    connection = apsw.Connection(path, vfs=_checksum_vfs(disk.vfs), statementcachesize=statements)
    connection.pragma("page_size", PAGE_BYTES)
    connection.reserve_bytes("main", CHECKSUM_BYTES)
    return connection


def open_second_connection(path: str, disk: DiskAccess) -> apsw.Connection:
    """Open another connection to an already open database, for use in a worker thread.

    The database must not be in exclusive locking mode. Raises `apsw.Error`.
    """
    connection = connect(path, disk, statements=16)
    connection.set_busy_timeout(0)
    connection.wal_autocheckpoint(0)
    connection.pragma("temp_store", "MEMORY")
    connection.pragma("secure_delete", True)
    # Until its first read, a connection does not know that the database has a WAL, and its
    # checkpoint would do nothing.
    try:
        connection.execute("SELECT count(*) FROM sqlite_schema").fetchall()
    except apsw.Error:
        abandon(connection)
        raise
    return connection


def abandon(connection: apsw.Connection) -> None:
    """Close a SQLite connection without checkpointing its WAL, and ignore any errors. Use this, for
    example, after an I/O error.

    No durable commits are lost, because the WAL is verified and recovered when the database is next
    opened.
    """
    try:
        connection.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1)
        connection.close(force=True)
    except apsw.Error:
        pass  # The caller reports the original error.


def wal_file(connection: apsw.Connection) -> int:
    """Return a pointer to a connection's open WAL file, so that the caller can fsync it in another
    thread (`Worker.sync`) instead of waiting for the disk during COMMIT.

    The pointer is valid until the connection is closed. Raises `apsw.Error`.
    """
    return _file_address(connection, apsw.SQLITE_FCNTL_JOURNAL_POINTER)


def check_pages(
    connection: apsw.Connection, path: str, first: int = 0, count: int = 1 << 32
) -> int:
    """Verify the checksums of `count` database pages starting at `first`, and return the total
    number of pages in the file. Raises `StorageCorrupt` if one is damaged.

    This reads the file directly, so SQLite's last WAL checkpoint must have completed.
    """
    file = _file_address(connection, apsw.SQLITE_FCNTL_FILE_POINTER)
    pages, corrupt = _native.check_pages(file, first, count)
    if corrupt is not None:
        raise StorageCorrupt(path, "scrub", f"page {corrupt + 1} is damaged or missing")
    return pages


def pages_written(connection: apsw.Connection) -> int:
    """Return the number of pages that `connection` has written since it was opened. In WAL mode,
    this measures how much it has added to the WAL."""
    return connection.status(apsw.SQLITE_DBSTATUS_CACHE_WRITE)[0]


@cache
def _checksum_vfs(base: str) -> str:
    loader = apsw.Connection(":memory:")
    loader.enable_load_extension(True)
    loader.load_extension(_native.__file__)
    loader.close()
    _native.register_checksum_vfs(f"checksums-{base}", base)
    return f"checksums-{base}"


def _file_address(connection: apsw.Connection, which: int) -> int:
    address = ctypes.c_void_p()
    if not connection.file_control("main", which, ctypes.addressof(address)) or not address.value:
        raise apsw.CantOpenError("the file is not open")
    return address.value


def _configure(connection: apsw.Connection, options: DatabaseOptions) -> None:
    connection.set_busy_timeout(0)
    if options.exclusive:
        # Must precede the first access, or SQLite does not keep the WAL index on the heap.
        connection.pragma("locking_mode", "EXCLUSIVE")
    mode = connection.pragma("journal_mode", "WAL")
    if mode != "wal":
        raise apsw.CantOpenError(f"the file system does not support WAL (journal mode is {mode})")
    connection.wal_autocheckpoint(0)
    connection.pragma("synchronous", options.synchronous)
    connection.pragma("journal_size_limit", WAL_KEEP_BYTES)
    connection.pragma("cache_size", -(max(options.cache_bytes, CACHE_BYTES_MIN) // 1024))
    connection.pragma("temp_store", "MEMORY")
    # With a memory map, a read error would kill the process by a signal, and the mapped pages would
    # count as memory of the node.
    connection.pragma("mmap_size", 0)
    connection.pragma("foreign_keys", False)
    connection.pragma("secure_delete", options.secure_delete)
    connection.pragma("trusted_schema", False)


def _read_commits(connection: apsw.Connection) -> int:
    if not connection.execute("SELECT count(*) FROM sqlite_schema").get:
        return 0
    return int(connection.execute("SELECT value FROM meta WHERE key='commits'").get or 0)


def _frames(connection: apsw.Connection) -> tuple[int, int]:
    """Return (the number of page writes in SQLite's WAL, how many of them have been
    checkpointed)."""
    return connection.wal_checkpoint(mode=apsw.SQLITE_CHECKPOINT_NOOP)
