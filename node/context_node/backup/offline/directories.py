"""Opens copies of the log and the state databases of a data directory, also of damaged ones."""

import fcntl
import shutil
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

from context_node.backup.errors import BackupRefused
from context_node.raft import CorruptRecord, LoggedEntry, unpack_log_record
from context_node.storage import commit_mark
from context_node.storage.data_directory import STATE_NAME
from context_node.storage.disk import REAL_DISK
from context_node.storage.errors import StorageCorrupt, StorageError
from context_node.storage.log.identity_file import read_identity
from context_node.storage.log.log_store import LogStore
from context_node.storage.log.records import RAFT_RECORDS, LogIdentity, RecoveredShard
from context_node.storage.state.snapshots import remove_database
from context_node.storage.state.state_store import StateStore

_ATTEMPTS = (("", "-wal", commit_mark.SUFFIX), ("", "-wal"), ("",))
"""The files of a database to open. Without its mark, a WAL is read up to its first damage."""


@dataclass(slots=True)
class Directory:
    """A data directory. `cluster_id` is empty and `shards` is 0 if no file says them."""

    path: Path
    cluster_id: str = ""
    shards: int = 0
    replicas: dict[int, RecoveredShard] = field(default_factory=dict)
    """By shard, as far as the log can be read."""
    has_whole_log: bool = False

    def state_files(self) -> Iterator[tuple[int, Path]]:
        """The state databases with their shards. An intact log names the valid ones."""
        for path in sorted(self.path.glob("state/*")):
            if name := STATE_NAME.fullmatch(path.name):
                replica = self.replicas.get(shard := int(name[1]))
                if replica is None or replica.generation == name[2] or not self.has_whole_log:
                    yield shard, path


@dataclass(frozen=True, slots=True)
class StateCopy:
    """An open copy of the state database `original`."""

    original: Path
    store: StateStore
    is_whole: bool
    """False if it opened only without some of its commits."""


@contextmanager
def open_directory(path: Path, scratch: Path) -> Iterator[Directory]:
    """Read a directory's log. No node can start on it until the block ends. Raises `BackupRefused`
    and `OSError`."""
    with ExitStack() as stack:
        # Not `DiskAccess.lock`, which creates the file. A failing disk is often mounted read-only.
        with suppress(FileNotFoundError):
            lock = stack.enter_context((path / "log.db-lock").open("rb"))
            try:
                fcntl.flock(lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
            except BlockingIOError:
                raise BackupRefused(f"A node runs on {path}. Stop it first.") from None
        directory = Directory(path)
        if not any(directory.state_files()):
            raise BackupRefused(f"{path} has no state databases. Give a node's --data-dir.")
        if member := read_identity(str(path / "log.db"), REAL_DISK):
            directory.cluster_id, directory.shards = member.identity.cluster_id, member.shards
        _read_log(directory, scratch / "log.db")
        yield directory


def open_state(original: Path, shard: int, copy: Path) -> StateCopy | None:
    """Copy a state database and open it; None if it is too damaged. Raises `StorageError` for
    another format or a full disk, and `OSError`."""
    for suffixes in _ATTEMPTS:
        if _copy(original, copy, suffixes):
            with suppress(StorageCorrupt):
                return StateCopy(original, StateStore(str(copy), shard), suffixes is _ATTEMPTS[0])
    return None


def read_entries(replica: RecoveredShard) -> list[LoggedEntry]:
    """The entries after the truncated ones, committed or not, up to the first damaged record."""
    entries: list[LoggedEntry] = []
    with suppress(CorruptRecord):
        for record in replica.records:
            found = unpack_log_record(record).entries
            found = [entry for entry in found if entry[0] > replica.truncated_index]
            if found:
                entries[found[0][0] - replica.truncated_index - 1 :] = found
    return entries


def _read_log(directory: Directory, copy: Path) -> None:
    for suffixes in _ATTEMPTS:
        if not _copy(directory.path / "log.db", copy, suffixes):
            continue
        with (
            suppress(StorageError),
            closing(LogStore(str(copy), LogIdentity("", "", 0), RAFT_RECORDS)) as log,
        ):
            if log.notes.shards is not None:
                directory.replicas = log.recover()
                directory.cluster_id = log.notes.identity.cluster_id
                directory.shards = log.notes.shards
                directory.has_whole_log = suffixes is _ATTEMPTS[0]
                break
    remove_database(str(copy), REAL_DISK)


def _copy(original: Path, copy: Path, suffixes: tuple[str, ...]) -> bool:
    """Returns whether the database exists. SQLite would take an empty file for a new one."""
    remove_database(str(copy), REAL_DISK)
    for suffix in suffixes:
        with suppress(FileNotFoundError):
            shutil.copyfile(f"{original}{suffix}", f"{copy}{suffix}")
    return copy.exists() and copy.stat().st_size > 0
