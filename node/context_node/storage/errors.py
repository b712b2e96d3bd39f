"""Errors of databases and disks."""

import errno

import apsw

from context_node.state.api.errors import Unavailable

CORRUPT = (
    "The stored data of this shard is corrupt on this node. A cluster repairs it by itself; for a"
    " single node see /runbook#data-is-corrupt."
)
_UNREADABLE = (apsw.SQLITE_IOERR_DATA, apsw.SQLITE_IOERR_SHORT_READ, apsw.SQLITE_IOERR_CORRUPTFS)
"""SQLite's error codes for a page that fails its checksum, is beyond the end of the file, or is on
a bad sector."""


class StorageError(Exception):
    """An operation failed on the file `path`. `cause` is the original error or a description."""

    path: str
    cause: BaseException | str


class _OperationFailed(StorageError):
    """Base class of the storage errors whose message reads "OPERATION failed on PATH: CAUSE"."""

    # This is not in `StorageError`, because `StorageCorrupt` needs a base without a constructor.
    def __init__(self, path: str, operation: str, cause: BaseException | str) -> None:
        super().__init__(f"{operation} failed on {path}: {cause}")
        self.path = path
        self.cause = cause


class DiskFull(_OperationFailed):
    """No space is left. Committed data is intact, and the operation may succeed once there is
    space."""


class StorageFailed(_OperationFailed):
    """A file cannot be used, for example because of an I/O error or because another process has
    locked it."""


class OtherVersion(StorageError):
    """A database is too old or too new for this release, and was not changed."""

    def __init__(self, path: str, cause: str) -> None:
        super().__init__(f"{path} {cause}")
        self.path = path
        self.cause = cause


class StorageCorrupt(Unavailable, StorageError):
    """A database file is corrupt. This error also reaches the API clients whose requests need that
    data, so its public `message` omits the file's path."""

    def __init__(self, path: str, operation: str, cause: BaseException | str) -> None:
        super().__init__(CORRUPT, why="data_corrupt", retry_after_s=1)
        self.args = (f"{path} is corrupt ({operation}): {cause}",)
        self.path = path
        self.cause = cause


class StoreInUse(RuntimeError):
    """A database was used while a commit or checkpoint was in progress. This indicates a bug in the
    calling code."""


def storage_error(
    path: str, operation: str, error: BaseException, connection: apsw.Connection | None = None
) -> StorageError:
    """Convert `error`, raised by apsw or the operating system, to a `StorageError`."""
    if isinstance(error, StorageError):
        return error
    if isinstance(error, apsw.CorruptError | apsw.NotADBError):
        return StorageCorrupt(path, operation, error)
    if getattr(error, "extendedresult", None) in _UNREADABLE:
        return StorageCorrupt(path, operation, "a page is damaged or missing")
    if isinstance(error, apsw.FullError) or (
        isinstance(error, OSError) and _is_no_space(error.errno)
    ):
        return DiskFull(path, operation, error)
    if (
        isinstance(error, apsw.IOError)
        and connection is not None
        and _is_no_space(_system_errno(connection))
    ):
        return DiskFull(path, operation, error)
    return StorageFailed(path, operation, error)


def _is_no_space(code: int | None) -> bool:
    return code in (errno.ENOSPC, errno.EDQUOT)


def _system_errno(connection: apsw.Connection) -> int:
    try:
        return connection.system_errno
    except apsw.Error:  # The connection was closed in the meantime.
        return 0
