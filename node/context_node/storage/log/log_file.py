"""Low-level access to the SQLite file that holds the Raft log: locking, commits and checkpoints.

Call `check_usable` before each read or write. It raises while an fsync or a checkpoint is running.
It also raises after a failed operation, until the file is reopened. Reopening loses no committed
data.

The open file is locked, so that two processes cannot use the same data directory.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

import apsw

from context_node import _native
from context_node.state.shard.commands import NEWEST
from context_node.storage.disk import REAL_DISK, DiskAccess
from context_node.storage.errors import (
    StorageCorrupt,
    StorageError,
    StorageFailed,
    StoreInUse,
    storage_error,
)
from context_node.storage.sqlite import (
    WAL_FRAME_BYTES,
    DatabaseOptions,
    Synchronous,
    abandon,
    open_database,
    pages_written,
    wal_file,
)


@dataclass(frozen=True, slots=True)
class LogOptions:
    """Options for opening the SQLite database that holds the Raft log."""

    cache_bytes: int = 2 * 1024 * 1024
    """Size of SQLite's page cache."""
    wal_bytes_max: int = 4 * 1024 * 1024
    """The size of the WAL that triggers a checkpoint, between 1 MiB and 1 GiB. Keep it small,
    because commits wait while a checkpoint runs. Checkpointing 4 MiB was measured at 2 to 15 ms."""
    synchronous: Synchronous = "FULL"
    """How durable the Raft log's commits are, in the terms of SQLite's `PRAGMA synchronous`. With
    FULL, every commit is fsynced. The other values can lose data, and are only for tests."""
    disk: DiskAccess = REAL_DISK
    revision: int = NEWEST
    """The newest version of the cluster's protocol that this release supports. The node refuses to
    open a Raft log that was written with a newer version."""
    before_upgrade: Callable[[apsw.Connection], None] = lambda _log: None
    """A hook that can veto an upgrade by raising `StorageError`. It is called when the Raft log was
    written with an older protocol version, before anything is migrated. Its argument is the log's
    connection."""


LOG_OPTIONS: Final = LogOptions()


class LogFile:
    """The open SQLite database that holds the Raft log. Writes accumulate in a single transaction
    until they are committed."""

    def __init__(
        self, path: str, options: LogOptions, first_commit: Callable[[apsw.Connection], None]
    ) -> None:
        """Open or create the Raft log's SQLite file.

        `first_commit` is a set-up callback that receives the new connection. It must commit a
        transaction. Raises `StorageError` if opening or set-up fails.
        """
        self.path = path
        self._options = options
        self._poison: StorageError | None = None
        self._busy = False
        self.has_open_transaction = False
        """Whether there are changes that are not committed."""
        self._is_closed = False
        try:
            self.unlock = options.disk.lock(path)
        except (apsw.Error, OSError) as error:
            raise storage_error(path, "open", error) from error
        try:
            self.database, self.mark = open_database(
                path,
                DatabaseOptions(
                    # The store syncs at commits, SQLite at checkpoints.
                    synchronous="NORMAL" if options.synchronous == "FULL" else options.synchronous,
                    cache_bytes=options.cache_bytes,
                    exclusive=True,
                    disk=options.disk,
                ),
            )
        except BaseException:
            self.unlock()
            raise
        self.execute = self.database.execute
        try:
            self._check_pages()
            first_commit(self.database)
            self._wal = wal_file(self.database)
            # This sync makes whatever was recovered after a crash durable before it is used (P9).
            if options.synchronous == "FULL":
                _native.sync_file(self._wal)
        except (apsw.Error, OSError, StorageError) as error:
            abandon(self.database)
            self.unlock()
            raise storage_error(path, "open", error, self.database) from error
        self._wal_start = pages_written(self.database)

    def bind(self, sql: str, values: tuple[int | str | bytes, ...]) -> None:
        """Run a statement in the open transaction. Raises `StorageError`."""
        try:
            self._begin()
            self.execute(sql, values)
        except apsw.Error as error:
            raise self.fail("write", error) from error

    def bind_many(self, sql: str, rows: Sequence[tuple[int | str | bytes, ...]]) -> None:
        """Run a statement for each row in the open transaction. Raises `StorageError`."""
        try:
            self._begin()
            self.database.executemany(sql, rows)
        except apsw.Error as error:
            raise self.fail("write", error) from error

    def seal(self) -> int:
        """Commit the open transaction without waiting for the disk. Raises `StorageError`.

        Returns a handle to SQLite's WAL file, so that another thread can fsync it. Do not use the
        Raft log again until that is done and you have called `synced`.
        """
        self.check_usable()
        try:
            self._begin()
            self.mark.count(self.database)
            self.execute("COMMIT")
        except apsw.Error as error:
            raise self.fail("commit", error) from error
        self.has_open_transaction = False
        self._busy = True
        return self._wal

    def synced(self, error: BaseException | None) -> None:
        """Finish a commit after its fsync, so that the log can be used again. If the fsync failed,
        pass its `error`, which is raised as `StorageError`."""
        self._busy = False
        if error is not None:
            raise self.fail("commit", error) from error
        try:
            self.mark.advance()
        except (apsw.Error, OSError) as failure:
            raise self.fail("commit", failure) from failure

    def sync(self, file: int) -> None:
        """Block until the last write to the Raft log is on disk. Raises `StorageError`.

        The log is a SQLite database, and `file` is the handle of its WAL file.
        """
        if self._options.synchronous == "FULL":
            try:
                _native.sync_file(file)
            except Exception as error:
                self.synced(error)
        self.synced(None)

    @property
    def wal_bytes(self) -> int:
        """Return the bytes written to SQLite's write-ahead log since its last complete checkpoint.
        Returns 0 if the database has failed."""
        return (
            0
            if self._poison
            else (pages_written(self.database) - self._wal_start) * WAL_FRAME_BYTES
        )

    def checkpoint(self) -> None:
        """Run a SQLite WAL checkpoint on the Raft log. Raises `StoreInUse` if there are uncommitted
        changes, and `StorageError` if the checkpoint fails."""
        self._run_exclusively("checkpoint", self._checkpoint_wal)

    def scrub(self) -> None:
        """Check the Raft log's database for corruption. Raises `StorageError` if it is damaged, and
        `StoreInUse` if there are uncommitted changes."""
        self.checkpoint()
        self._run_exclusively("scrub", self._check_pages)

    def vacuum(self, delete_more: Callable[[], bool]) -> None:
        """Wipe deleted rows from the Raft log's files with SQLite's VACUUM.

        `delete_more` lets the caller delete obsolete rows first, one batch per transaction. It is
        called until it returns False.

        Raises `StoreInUse` if there are uncommitted changes, and `StorageError` on failure.
        """

        def work() -> None:
            while delete_more():
                self.execute("COMMIT")
                self.has_open_transaction = False
            self.execute("VACUUM")
            self._checkpoint_wal(truncate=True)

        self._run_exclusively("vacuum", work)

    def check_usable(self) -> None:
        """Raise `StoreInUse` while a commit or a checkpoint runs, and `StorageFailed` if the file
        has failed or is closed."""
        if self._busy:
            raise StoreInUse(f"{self.path} was used while its commit or checkpoint ran")
        if self._poison is not None:
            raise StorageFailed(
                self.path, "use", f"an earlier operation failed: {self._poison}"
            ) from self._poison

    def fail(self, operation: str, error: BaseException) -> StorageError:
        """Mark the Raft log as unusable after `error`, and return a `StorageError` for the caller
        to raise."""
        failure = storage_error(self.path, operation, error, self.database)
        # After a failed write or sync, the disk's content is unknown, so nothing is retried (P10).
        self._poison = self._poison or failure
        return failure

    def close(self) -> None:
        """Close the Raft log's file, discarding uncommitted changes. Closing twice is harmless.
        Raises `StorageError` on failure."""
        if self._busy:
            raise StoreInUse(f"{self.path} was closed while its commit or checkpoint ran")
        if self._is_closed:
            return
        self._is_closed = True
        try:
            if self._poison is not None:
                abandon(self.database)
                return
            self._poison = StorageFailed(self.path, "use", "the store is closed")
            if self.has_open_transaction:
                self.execute("ROLLBACK")
            self.mark.count(self.database)
            self.mark.checkpoint(self.database)
            self.database.close()
        except (apsw.Error, OSError, StorageError) as error:
            abandon(self.database)
            raise storage_error(self.path, "close", error) from error
        finally:
            self.unlock()

    # --- helpers ------------------------------------------------------------------------------

    def _begin(self) -> None:
        if not self.has_open_transaction:
            self.execute("BEGIN IMMEDIATE")
            self.has_open_transaction = True

    def _run_exclusively(self, operation: str, work: Callable[[], None]) -> None:
        self.check_usable()
        if self.has_open_transaction:
            raise StoreInUse(
                f"{operation} on {self.path} before the open transaction was committed"
            )
        self._busy = True
        try:
            work()
        except (apsw.Error, OSError, StorageError) as error:
            raise self.fail(operation, error) from error
        finally:
            self._busy = False

    def _check_pages(self) -> None:
        # Most of the file is free pages. Their damage is harmless, and must not cost a whole log.
        self.database.release_memory()
        if self.execute("PRAGMA quick_check(1)").get != "ok":
            raise StorageCorrupt(self.path, "scrub", "a page is damaged or missing")

    def _checkpoint_wal(self, *, truncate: bool = False) -> None:
        self.mark.count(self.database)
        if self.mark.checkpoint(self.database, truncate=truncate):
            self._wal_start = pages_written(self.database)
        # SQLite itself syncs the header at the first commit to a restarted WAL. That commit happens
        # here rather than on the event loop.
        self.execute(
            "INSERT OR REPLACE INTO meta SELECT 'checkpointed', value FROM meta WHERE key='commits'"
        )
