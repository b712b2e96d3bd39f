"""Recovers each shard from the disks of stopped nodes, and reports what may be missing.

If several replicas survive, the most up-to-date Raft log wins, as in an election (Raft thesis,
section 3.6.1). Its entries are applied even if they are not marked as committed, because clients
may have been told that those writes succeeded.

All databases are copied before they are opened, so the originals never change.
"""

import fcntl
import shutil
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

from context_node.cluster.replication.shards import SYSTEM_SHARD
from context_node.jobs.backup.destination import Destination
from context_node.jobs.backup.errors import BackupRefused
from context_node.jobs.backup.offline.repair import ReadArchive, Repair, Replay, find_lost
from context_node.raft import ConfState, EntryKind, LoggedEntry
from context_node.storage.data_directory import STATE_NAME
from context_node.storage.databases.rows import machine_record
from context_node.storage.databases.snapshots import remove_database
from context_node.storage.databases.state_store import StateStore
from context_node.storage.disk import REAL_DISK
from context_node.storage.errors import OtherVersion, StorageCorrupt, StorageError
from context_node.storage.log.log_store import LogStore
from context_node.storage.log.metadata import read_identity
from context_node.storage.log.records import RAFT_RECORDS, LogIdentity, RecoveredShard, read_entries
from context_node.storage.sqlite import MARK_SUFFIX, connect
from context_windows.window.items import timestamp

_ATTEMPTS = (("", "-wal", MARK_SUFFIX), ("", "-wal"), ("",))
"""Three ways to open a possibly damaged SQLite database, tried in order. Each lists the suffixes of
the files to use:

1. The database, its WAL, and our own file for detecting lost commits.
2. The database and its WAL, which SQLite reads up to the first damage.
3. The database alone.
"""

LOSSES_MAX = 1_000
"""Maximum number of warnings about damaged contexts in a recovery report. The rest are only
counted."""


@dataclass(slots=True)
class Directory:
    """The data directory of a stopped node. `cluster_id` is empty and `shards` is 0 if they cannot
    be read from it."""

    path: Path
    cluster_id: str = ""
    shards: int = 0
    replicas: dict[int, RecoveredShard] = field(default_factory=dict)
    """The Raft state of each shard, by shard number, recovered from the readable part of a stopped
    node's log."""
    has_whole_log: bool = False

    def state_files(self) -> Iterator[tuple[int, Path]]:
        """Yield (shard number, path) for each shard database in a node's data directory.

        Obsolete databases are skipped, provided that the Raft log is intact enough to identify
        them.
        """
        for path in sorted(self.path.glob("state/*")):
            if name := STATE_NAME.fullmatch(path.name):
                replica = self.replicas.get(shard := int(name[1]))
                if replica is None or replica.generation == name[2] or not self.has_whole_log:
                    yield shard, path


@dataclass(frozen=True, slots=True)
class StateCopy:
    """A temporary copy of a stopped node's shard database, opened to recover its data."""

    store: StateStore
    is_whole: bool
    """Whether this copy of a stopped node's database is complete. False if damaged transactions had
    to be discarded to open it."""


@contextmanager
def open_directory(path: Path, scratch: Path) -> Iterator[Directory]:
    """Open a stopped node's data directory for recovery, and lock it so that no node can start on
    it. Its Raft log is read from a copy made in `scratch`.

    Raises `OSError`, or `BackupRefused` if the directory is in use or unsuitable.
    """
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
    """Copy a shard's database to the path `copy`, and open the copy. Returns None if the database
    is missing or too damaged to open.

    Raises `StorageError` for an unsupported format or a full disk. File operations may also raise
    `OSError`.
    """
    for suffixes in _ATTEMPTS:
        if _copy(original, copy, suffixes):
            with suppress(StorageCorrupt):
                return StateCopy(StateStore(str(copy), shard), suffixes is _ATTEMPTS[0])
    return None


@dataclass(frozen=True, slots=True)
class _Choice:
    """One possible way to recover a shard from the disks of stopped nodes: a database to start
    from, and the Raft log entries to replay on it. The two may come from different nodes."""

    state: StateCopy
    entries: list[LoggedEntry]

    @property
    def end(self) -> tuple[int, int]:
        """The (term, index) of the last Raft log entry in this copy of a shard. When several copies
        survive, recovery uses this to pick the newest."""
        applied = self.state.store.applied()
        index, term = self.entries[-1][:2] if self.entries else (applied.index, applied.term)
        return term, index


class Survivors:
    """Recovers shards from the data directories that remain of a cluster. Call `recover` for each
    shard number in `self.groups`."""

    def __init__(self, directories: Sequence[Directory], scratch: Path) -> None:
        """Find the shard databases in the data directories of stopped nodes. Raises `BackupRefused`
        if the directories belong to different clusters."""
        clusters = {one.cluster_id: one.path for one in directories if one.cluster_id}
        if len(clusters) > 1:
            paths = " and ".join(map(str, clusters.values()))
            raise BackupRefused(f"{paths} belong to different clusters.")
        self.cluster_id = next(iter(clusters), "")
        self._files: dict[int, list[Path]] = {}
        for shard, path in (found for one in directories for found in one.state_files()):
            self._files.setdefault(shard, []).append(path)
        counts = [shard + 1 for shard in self._files if shard != SYSTEM_SHARD]
        self.shards = max(1, *counts, *(one.shards for one in directories))
        self.groups = [*range(self.shards), SYSTEM_SHARD]
        self._directories = directories
        self._scratch = scratch
        self._absent: list[int] = []
        self._damaged: list[int] = []
        self._uncertain: dict[int, int] = {}
        """The recovered shards that may have lost acknowledged writes, as {shard: Unix time in ms
        of its last surviving write}."""
        self._losses: list[str] = []

    async def recover(
        self, shard: int, archive: ReadArchive | None = None, bucket: Destination | None = None
    ) -> Path:
        """Rebuild a shard from its surviving replicas, and return the path of the new database
        file. The database is empty if none survived.

        `archive` supplies missing messages from Postgres, and `bucket` is the object storage for
        attachments. Raises `StorageError`, `OSError`, or any error from those two sources.
        """
        path = await self.recover_state(shard, archive)
        # Files are checked after the log is replayed, because logged messages may have lost files
        # too.
        return Path(await self._without_lost_files(str(path), shard, bucket))

    async def recover_state(self, shard: int, archive: ReadArchive | None = None) -> Path:
        """Rebuild a shard's database from the disks of stopped nodes, and return its path.

        `archive` reads messages from Postgres, to replace damaged ones. Attached files are not
        checked for damage.
        """
        copies = [
            copy
            for number, path in enumerate(self._files.get(shard, ()))
            if (copy := open_state(path, shard, self._scratch / f"{shard}-{number}.db")) is not None
        ]
        chosen = None
        try:
            choices = sorted(self._choices(shard, copies), key=lambda one: one.end, reverse=True)
            intact = next((one for one in choices if _is_intact(one.state)), None)
            if (chosen := intact or next(iter(choices), None)) is None:
                self._absent.append(shard)
                store = StateStore(str(self._scratch / f"{shard}-empty.db"), shard)
            else:
                store = await self._replayed(chosen, intact is not None, archive)
                if intact is None:
                    self._damaged.append(shard)
                if chosen.end != choices[0].end or not self._has_all_writes(shard, chosen):
                    self._uncertain[shard] = store.applied().clock_ms
            store.close()
        finally:
            for copy in copies:
                copy.store.close()
        for copy in copies:
            if copy.store.path != store.path:
                remove_database(copy.store.path, REAL_DISK)
        return Path(store.path)

    @property
    def may_lack_erasures(self) -> bool:
        """Whether recovering from these data directories might bring back erased data. True if any
        shard's copy is missing, damaged or possibly out of date."""
        return bool(self._absent or self._uncertain or self._damaged)

    def warnings(self) -> list[str]:
        """Return warnings about data that may be missing from a backup made from stopped nodes'
        disks. The list is empty if every acknowledged write was recovered."""
        said = [
            f"The log in {one.path} is damaged or missing."
            for one in self._directories
            if not one.has_whole_log and self._uncertain
        ]
        if absent := [shard for shard in self._absent if shard != SYSTEM_SHARD]:
            said.append(
                f"No usable replica of {_named(absent)} survived: all their contexts are missing,"
                f" about {100 * len(absent) / self.shards:.0f} % of the cluster's."
            )
        if times := {at: ms for at, ms in self._uncertain.items() if at != SYSTEM_SHARD}:
            used = [ms for ms in times.values() if ms]
            since = (
                f" Their last writes in this backup are from {timestamp(min(used))} to"
                f" {timestamp(max(used))}."
                if used
                else ""
            )
            said.append(
                f"Too few intact replicas of {_named(list(times))} survived: their newest"
                f" acknowledged writes may be missing, also deletions.{since}"
            )
        if SYSTEM_SHARD in (*self._absent, *self._uncertain):
            said.append("The newest changes of named policies may be missing.")
        if more := len(self._losses[LOSSES_MAX:]):
            return [*said, *self._losses[:LOSSES_MAX], f"{more:,} more contexts have losses."]
        return said + self._losses

    def _choices(self, shard: int, copies: list[StateCopy]) -> Iterator[_Choice]:
        replicas = [one.replicas[shard] for one in self._directories if shard in one.replicas]
        logs = [(replica, read_entries(replica)) for replica in replicas]
        # A replica that waits for its first snapshot has no state.
        for copy in [copy for copy in copies if copy.store.applied().index]:
            applied = copy.store.applied()
            yield _Choice(copy, [])
            for replica, entries in logs:
                terms = [replica.truncated_term, *(entry[1] for entry in entries)]
                done = applied.index - replica.truncated_index
                # Raft's log matching: a log continues a database if it has the same term at the
                # applied index.
                if 0 <= done < len(entries) and terms[done] == applied.term:
                    yield _Choice(copy, entries[done:])

    async def _replayed(
        self, chosen: _Choice, is_intact: bool, archive: ReadArchive | None
    ) -> StateStore:
        store, rebuilt = chosen.state.store, list[str]()
        if not is_intact or machine_record(store.applied().machine).has_trimmed:
            repair = Repair(store, archive)
            store = await repair.write(str(self._scratch / f"{store.shard}-repaired.db"))
            self._losses += repair.losses
            rebuilt = repair.rebuilt
        replay = Replay(store)
        replay.run(chosen.entries, rebuilt=rebuilt)
        if replay.machine.restore.is_running:
            self._losses.append(f"Shard {store.shard} has only a part of the backup it restored.")
        return store

    async def _without_lost_files(self, path: str, shard: int, bucket: Destination | None) -> str:
        """Replace lost attachments in a shard's database with notes that say they were lost.

        Returns the path of the repaired database, or `path` itself if all attachments are intact.
        """
        with closing(connect(path, REAL_DISK)) as connection:
            lost = await find_lost(connection, bucket)
        if not lost:
            return path
        with closing(StateStore(path, shard)) as store:
            repair = Repair(store, None, lost)
            new = await repair.write(str(self._scratch / f"{shard}-without-files.db"))
        new.close()
        remove_database(path, REAL_DISK)
        self._losses += repair.losses
        return new.path

    def _has_all_writes(self, shard: int, chosen: _Choice) -> bool:
        """Return whether a shard recovered from the surviving disks is certain to have every
        acknowledged write.

        Every such write is on a majority of the replicas. With three replicas, for example, two
        must be readable to be certain.
        """
        members = ConfState.decode(chosen.state.store.applied().conf_state)
        if any(kind != EntryKind.NORMAL for _, _, kind, _, _ in chosen.entries):
            return False  # the voters have changed
        read = set()
        for directory in self._directories:
            if directory.has_whole_log and (replica := directory.replicas.get(shard)) is not None:
                entries = read_entries(replica)
                index, term = replica.truncated_index, replica.truncated_term
                if ((entries[-1][1], entries[-1][0]) if entries else (term, index)) > chosen.end:
                    return False  # no state fits this log
                read.add(replica.replica_id)
        # A joint configuration commits with a majority of both halves, so covering either is
        # enough.
        halves = [half for half in (members.voters, members.voters_outgoing) if half]
        return any(len(set(half) - read) <= len(half) // 2 for half in halves)


@contextmanager
def open_survivors(paths: Sequence[Path], scratch: Path) -> Iterator[Survivors]:
    """Lock the data directories of stopped nodes, read their Raft logs, and yield an object that
    recovers shards from them. `scratch` is an empty folder for working copies. Raises
    `BackupRefused` and `OSError`."""
    with ExitStack() as stack:
        distinct = dict.fromkeys(path.resolve() for path in paths)
        directories = [stack.enter_context(open_directory(path, scratch)) for path in distinct]
        yield Survivors(directories, scratch)


def _read_log(directory: Directory, copy: Path) -> None:
    for suffixes in _ATTEMPTS:
        if not _copy(directory.path / "log.db", copy, suffixes):
            continue
        try:
            with closing(LogStore(str(copy), LogIdentity("", "", 0), RAFT_RECORDS)) as log:
                if log.notes.shards is not None:
                    directory.replicas = log.recover()
                    directory.cluster_id = log.notes.identity.cluster_id
                    directory.shards = log.notes.shards
                    directory.has_whole_log = suffixes is _ATTEMPTS[0]
                    break
        except OtherVersion as error:
            raise BackupRefused(f"{directory.path} {error.cause}.") from None
        except StorageError:
            continue
    remove_database(str(copy), REAL_DISK)


def _copy(original: Path, copy: Path, suffixes: tuple[str, ...]) -> bool:
    """Copy the files of a SQLite database that have the given suffixes, such as "-wal". Returns
    False if the main file is missing or empty."""
    remove_database(str(copy), REAL_DISK)
    for suffix in suffixes:
        with suppress(FileNotFoundError):
            shutil.copyfile(f"{original}{suffix}", f"{copy}{suffix}")
    # SQLite would silently treat an empty file as a new database.
    return copy.exists() and copy.stat().st_size > 0


def _is_intact(copy: StateCopy) -> bool:
    store = copy.store
    if not copy.is_whole or store.corruption is not None:
        return False
    try:
        return store.checkpoint() and store.scrub(0, 1 << 32) is not None
    except StorageCorrupt:
        return False


def _named(shards: list[int]) -> str:
    """Format shard numbers as ranges, such as "shards 0–3, 7"."""
    runs: list[list[int]] = []
    for shard in sorted(shards):
        if runs and runs[-1][-1] == shard - 1:
            runs[-1][1:] = [shard]
        else:
            runs.append([shard])
    numbers = ", ".join("–".join(map(str, run)) for run in runs)
    return f"shard{'s' if len(shards) > 1 else ''} {numbers}"
