"""Opens the SQLite databases of a node.

Invariants
- Every database is in WAL mode, without automatic checkpoints. No connection waits for a lock: each
  store decides which thread uses its connections, so a held lock is an error.
- When `open_database` returns, the file's name and all bytes recovered from its WAL are durable
  (P9).
- Every page is checked when it is read (`page_checksums.rs`), and `open_database` checks that no
  durable commit is lost (`commit_mark.py`). Damage raises `StorageCorrupt` (P14).
"""

import ctypes
import os
from dataclasses import dataclass
from functools import cache
from typing import Final, Literal

import apsw

from context_node import _native
from context_node.storage.commit_mark import CommitMark
from context_node.storage.disk import REAL_DISK, DiskAccess
from context_node.storage.errors import StorageCorrupt, StorageError, storage_error

SQLITE_VERSION_MIN: Final = (3, 55, 0)
"""Earlier releases leave fragments of deleted rows in spite of `secure_delete`. Those before 3.51.3
also have the WAL-reset bug (https://sqlite.org/wal.html)."""

CHECKSUM_BYTES: Final = 4
"""Reserved at the end of each page."""

PAGE_BYTES: Final = 4096
"""Page size of every database. It equals that of the memory and of almost all file systems."""

WAL_FRAME_BYTES: Final = PAGE_BYTES + 24
"""Size of one changed page in the WAL (https://sqlite.org/fileformat2.html, section 4.1)."""

CACHE_BYTES_MIN: Final = 256 * 1024
"""Minimum page cache of a database. A smaller one does not keep the inner pages of the B-trees."""

WAL_KEEP_BYTES: Final = 16 * 1024 * 1024
"""Size to which a larger WAL file is cut when it restarts."""

Synchronous = Literal["OFF", "NORMAL", "FULL"]


@dataclass(frozen=True, slots=True)
class DatabaseOptions:
    """How one database is opened."""

    synchronous: Synchronous
    """FULL syncs the WAL at every commit, NORMAL only at a checkpoint, OFF never (for a test)."""
    cache_bytes: int = CACHE_BYTES_MIN
    """Page cache of this connection."""
    exclusive: bool = False
    """Allow only one connection while the file is open. No shared-memory file is needed then."""
    secure_delete: bool = False
    """Overwrite freed bytes with zeros."""
    statements: int = 48
    """Number of prepared statements that are cached, in [0, 512]."""
    disk: DiskAccess = REAL_DISK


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
    """Open or create the database at `path`. The caller checkpoints it through its mark, and closes
    it.

    The caller must hold the log store's lock (`DiskAccess.lock`), which keeps other processes out
    of the data directory. Raises `RuntimeError` for an unsafe library, and `StorageError` if the
    file cannot be opened, is not a database or is locked.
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
    """Open or create a database whose pages have checksums. Raises `apsw.Error`."""
    connection = apsw.Connection(path, vfs=_checksum_vfs(disk.vfs), statementcachesize=statements)
    connection.pragma("page_size", PAGE_BYTES)
    connection.reserve_bytes("main", CHECKSUM_BYTES)
    return connection


def open_second_connection(path: str, disk: DiskAccess) -> apsw.Connection:
    """Open another connection, for a worker thread, to a database that this process has open
    without `exclusive`. Raises `apsw.Error`."""
    connection = connect(path, disk, statements=16)
    connection.set_busy_timeout(0)
    connection.wal_autocheckpoint(0)
    connection.pragma("temp_store", "MEMORY")
    # Until its first read, a connection does not know that the database has a WAL, and its
    # checkpoint would do nothing.
    try:
        connection.execute("SELECT count(*) FROM sqlite_schema").fetchall()
    except apsw.Error:
        abandon(connection)
        raise
    return connection


def abandon(connection: apsw.Connection) -> None:
    """Close a connection without a checkpoint and without errors, for example to a file that is no
    longer trusted.

    The next start reads the WAL, in which every frame has a checksum, and rewrites it before use.
    """
    try:
        connection.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1)
        connection.close(force=True)
    except apsw.Error:
        pass  # The caller reports the original error.


def wal_file(connection: apsw.Connection) -> int:
    """Return the address of a connection's open WAL file, for `sync_file` and `Worker.sync`. It is
    valid until the connection is closed.

    With `synchronous` NORMAL, COMMIT does not wait for the disk; the owner syncs the WAL
    afterwards, just as SQLite would. Raises `apsw.Error`.
    """
    return _file_address(connection, apsw.SQLITE_FCNTL_JOURNAL_POINTER)


def check_pages(
    connection: apsw.Connection, path: str, first: int = 0, count: int = 1 << 32
) -> int:
    """Check pages [first, first + count) of the database file, whose last checkpoint must be
    complete. Returns the number of all its pages. Raises `StorageCorrupt`."""
    file = _file_address(connection, apsw.SQLITE_FCNTL_FILE_POINTER)
    pages, corrupt = _native.check_pages(file, first, count)
    if corrupt is not None:
        raise StorageCorrupt(path, "scrub", f"page {corrupt + 1} is damaged or missing")
    return pages


def pages_written(connection: apsw.Connection) -> int:
    """Number of pages written by `connection` since it was opened. In WAL mode: frames of the
    WAL."""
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
