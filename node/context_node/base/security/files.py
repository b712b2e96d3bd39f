"""Helpers for files that hold keys or secrets: detecting changes, reloading them, and writing them
atomically."""

import asyncio
import os
import stat
import tempfile
from abc import ABC, abstractmethod
from pathlib import Path

LOOK_S = 1.0
"""The seconds between two checks of whether a credentials file has changed."""


class Reloadable(ABC):
    """A base class for keys, secrets or certificates that are reloaded from files. If the new files
    are invalid, a reload raises the subclass's error and keeps the old content."""

    def __init__(self, *paths: Path | None) -> None:
        """Load keys, secrets or certificates from `paths`, and remember the paths for later
        reloads. Paths that are None are ignored."""
        self._paths = [path for path in paths if path is not None]
        self.reload()

    def reload_if_changed(self) -> bool:
        """Reload the credentials if their files have changed on disk. Returns True if they were
        reloaded."""
        if list(map(fingerprint, self._paths)) == self._seen:
            return False
        self.reload()
        return True

    def reload(self) -> None:
        """Load the keys, secrets or certificates from their files again, even if the files have not
        changed."""
        # Before reading, so that a concurrent replacement is detected as a change next time.
        seen = list(map(fingerprint, self._paths))
        self._load()
        self._seen: list[tuple[int, int, int] | None] = seen

    @abstractmethod
    def _load(self) -> None:
        """Read and parse the credential files. If they are invalid, an implementation must raise an
        error and keep the credentials that it already has."""


class WatchedSecret:
    """Detects changes to a file or folder that holds the credentials for an external service.
    Create the watcher before reading the credentials, so that it misses no change."""

    def __init__(self, path: Path | None) -> None:
        self._path = path
        self._seen = self._fingerprints()

    def has_changed(self) -> bool:
        """Return whether the credentials have changed since the last call, or since this object was
        created."""
        before, self._seen = self._seen, self._fingerprints()
        return before != self._seen

    async def wait(self, timeout_s: float) -> None:
        """Sleep until the credentials change, for at most `timeout_s` seconds."""
        while timeout_s > 0 and not self.has_changed():
            await asyncio.sleep(min(timeout_s, LOOK_S))
            timeout_s -= LOOK_S

    def _fingerprints(self) -> object:
        if self._path is None:
            return None
        try:
            return {path: fingerprint(path) for path in self._path.iterdir()}
        except OSError:
            return fingerprint(self._path)


def replace_file(path: Path, content: bytes, like: os.stat_result | None = None) -> None:
    """Write `content` to `path` atomically and durably. Raises `OSError`.

    By default, only the owner can read the new file. Pass an `os.stat` result as `like` to copy
    another file's owner and permissions, though the new file is never world-readable.
    """
    # mkstemp creates the file with mode 0600.
    handle, temporary = tempfile.mkstemp(dir=path.parent, prefix=f".{path.name}.")
    try:
        with os.fdopen(handle, "wb") as file:
            file.write(content)
            file.flush()
            if like is not None:
                if (like.st_uid, like.st_gid) != (os.geteuid(), os.getegid()):
                    os.fchown(handle, like.st_uid, like.st_gid)
                os.fchmod(handle, stat.S_IMODE(like.st_mode) & 0o660)
            os.fsync(handle)
        os.replace(temporary, path)
    except BaseException:
        Path(temporary).unlink(missing_ok=True)
        raise
    # The rename is durable only after an fsync of the directory. Without it, a revoked key could
    # return after a power loss.
    directory = os.open(path.parent, os.O_RDONLY)
    try:
        os.fsync(directory)
    finally:
        os.close(directory)


def fingerprint(path: Path) -> tuple[int, int, int] | None:
    """Return a file's (inode, modification time, size), for detecting changes to it. Returns None
    if the file is missing or inaccessible."""
    try:
        status = path.stat()
    except OSError:
        return None
    return status.st_ino, status.st_mtime_ns, status.st_size
