"""Manages the files in a node's data directory.

- `log.db` is the Raft log of all shards. It also records each shard's database file.
- `state/SHARD-GENERATION.db` is one shard's database. GENERATION is a random id that
  changes when a Raft snapshot replaces the database.

A database must be fsynced before `log.db` refers to it. At startup, databases that it does not
refer to are deleted. This cleanup is put off if `log.db` is corrupt, because they may hold the last
copy of their data.
"""

import logging
import os
import re
from collections.abc import Collection
from contextlib import closing
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from context_node.state.apply.machine import Machine
from context_node.storage.databases.rows import StateChanges, to_applied
from context_node.storage.databases.snapshots import remove_database
from context_node.storage.databases.state_store import StateOptions, StateStore
from context_node.storage.disk import DiskAccess
from context_node.storage.errors import StorageCorrupt, StorageFailed
from context_node.storage.log.log_file import LogOptions
from context_node.storage.log.log_store import LogStore
from context_node.storage.log.metadata import IDENTITY_SUFFIX, MemberIdentity, read_identity
from context_node.storage.log.records import RAFT_RECORDS, LogIdentity, RecoveredShard
from context_node.storage.sqlite import CACHE_BYTES_MIN, MARK_SUFFIX
from context_node.storage.unapplied_entries import check_unapplied_entries

logger = logging.getLogger("contextstore.node")

STATE_NAME = re.compile(r"(\d+)-(\w+)\.db")
"""Matches the file name of a shard's database, and captures the shard number and the file's random
id."""

FIRST_INDEX = 1
"""The log index and term of a newly created Raft group. The index is 1 because the initial member
list counts as the first log entry."""


class StateFile(NamedTuple):
    """Identifies a shard's database file by the two parts of its name: the shard number and a
    random id (`generation`)."""

    shard: int
    generation: str


class DataDirectory:
    """Creates, finds and removes the files of one data directory."""

    def __init__(
        self,
        path: str,
        shards: int,
        log: LogOptions,
        state: StateOptions,
        disk: DiskAccess,
        state_cache_bytes: int,
    ) -> None:
        """Set up access to the data directory at `path`, without touching the disk yet.

        `log` holds the options for the Raft log, and `state` those for the shards' databases.
        `disk` overrides the file access layer in both. `state_cache_bytes` is the total SQLite page
        cache, which is divided among the shards.
        """
        self.path = path
        self.log_path = os.path.join(path, "log.db")
        self.disk = disk
        self.corruptions = 0
        """The number of corrupt databases that have been found since the node started."""
        self._state_dir = os.path.join(path, "state")
        self._corrupt_log_path = self.log_path + ".corrupt"
        check = partial(check_unapplied_entries, self.log_path, self.state_path, disk)
        self._log_options = replace(log, disk=disk, before_upgrade=check)
        # One database for each shard and one for the system group.
        cache_bytes = max(CACHE_BYTES_MIN, state_cache_bytes // (shards + 1))
        self.state_options = replace(
            state, cache_bytes=cache_bytes, disk=disk, on_corruption=self.note_corruption
        )

    def state_path(self, shard: int, generation: str) -> str:
        """Return the path of a shard's database file. `generation` is a random id that tells apart
        different files of the same shard."""
        return os.path.join(self._state_dir, f"{shard:05d}-{generation}.db")

    def create(self) -> None:
        """Create the data directory if it is missing, and make it inaccessible to other users of
        the machine."""
        self.disk.make_directory(self.path)
        self.disk.close_to_others(self.path)
        self.disk.make_directory(self._state_dir)

    def open_log(self, identity: LogIdentity) -> LogStore:
        """Open the node's Raft log. If there is none, create it and record `identity` as its owner.
        Raises `StorageError` on failure."""
        log = LogStore(self.log_path, identity, RAFT_RECORDS, self._log_options)
        try:
            if log.notes.shards is None and self.member() is not None:
                raise StorageCorrupt(self.log_path, "open", "the file is missing or empty")
            log.notes.copy_identity()
        except BaseException:
            log.close()
            raise
        return log

    def create_state(
        self, shard: int, path: str, conf_state: bytes, index: int = FIRST_INDEX
    ) -> None:
        """Create an empty database for a shard at `path`, and sync it to disk. It starts at the
        Raft log position `index`, with the encoded group membership `conf_state`."""
        with closing(StateStore(path, shard, self.state_options)) as store:
            store.flush(StateChanges(to_applied(Machine(), index, index, conf_state)))
            if not store.checkpoint():
                raise StorageFailed(path, "create", "the first checkpoint was not complete")

    def open_state(self, shard: int, found: RecoveredShard) -> StateStore:
        """Open a shard's database at startup. `found` is the shard's Raft state as read from disk,
        which says which file to open.

        Raises `StorageCorrupt` if the file is missing, or too old for the Raft log to bring it up
        to date.
        """
        path = self.state_path(shard, found.generation)
        if not self.disk.size(path):
            raise StorageCorrupt(path, "start", "the file is missing or empty")
        store = StateStore(path, shard, self.state_options)
        # The entries in between are gone, so starting would silently lose data (H1).
        if (index := store.applied().index) < found.truncated_index:
            store.close()
            what = (
                f"it ends at entry {index} and the log begins after {found.truncated_index}: it is"
                " an older copy"
            )
            raise StorageCorrupt(path, "start", what)
        return store

    def check_is_empty(self) -> None:
        """Raise `StorageFailed` if any shard's database holds data.

        A node that has lost its Raft log looks like a new node. This check keeps it from starting
        afresh and losing its databases too.
        """
        for name in self.disk.names_in(self._state_dir):
            if not name.endswith(".db"):
                continue
            path = os.path.join(self._state_dir, name)
            store = StateStore(path, int(name.partition("-")[0]), self.state_options)
            index = store.applied().index
            store.close()
            # An interrupted bootstrap leaves empty databases, which are harmless.
            if index > FIRST_INDEX:
                what = (
                    f"log.db is missing or empty, and state/{name} holds data; restore the whole"
                    " data directory"
                )
                raise StorageFailed(self.path, "start", what)

    def remove_leftovers(self, named: Collection[str]) -> None:
        """Delete shard database files that are no longer in use, such as those left by a crash.
        `named` lists the paths of the databases to keep."""
        kept = {os.path.basename(path) for path in named}
        for name in self.disk.names_in(self._state_dir):
            if re.sub(f"(-wal|-journal|{MARK_SUFFIX})$", "", name) not in kept:
                self.disk.remove(os.path.join(self._state_dir, name))

    def clear(self) -> None:
        """Delete all of the node's data.

        The Raft log is deleted last, because the node needs it to resume the deletion after a
        crash.
        """
        disk, folder = self.disk, self.path
        for name in disk.names_in(self._state_dir):
            disk.remove(os.path.join(self._state_dir, name))
        disk.sync_directory(self._state_dir)
        self.end_quarantine()
        # The identity and the commit mark go first. Without the log, they would make it look
        # corrupt.
        for suffix in (IDENTITY_SUFFIX, MARK_SUFFIX, "-journal", "-wal", ""):
            if disk.exists(self.log_path + suffix):
                disk.remove(self.log_path + suffix)
                disk.sync_directory(folder)

    # --- corruption ---------------------------------------------------------------------------

    def note_corruption(self, error: StorageCorrupt) -> None:
        """Count and log a corrupt database. Any thread may call it."""
        self.corruptions += 1
        logger.error("%s", error, extra={"event": "corruption_found"})

    def member(self) -> MemberIdentity | None:
        """Return this node's identity in its cluster. It is read from a small separate file, so it
        is available even if the Raft log is corrupt. Return None if that file is missing or
        damaged."""
        return read_identity(self.log_path, self.disk)

    def replace_log(self, member: MemberIdentity) -> None:
        """Rename a corrupt Raft log to `log.db.corrupt`, and create an empty log with the same node
        identity.

        If this is interrupted, the next start detects the corruption again. Raises `StorageError`
        or `OSError` on failure.
        """
        disk = self.disk
        unlock = disk.lock(self.log_path)
        try:
            # Move the database first. Without its WAL and commit mark, it would look intact.
            for suffix in ("", "-wal", "-journal", MARK_SUFFIX):
                old, new = self.log_path + suffix, self._corrupt_log_path + suffix
                if disk.exists(old):
                    if disk.exists(new):
                        disk.remove(old)
                    else:
                        disk.rename(old, new)
                    disk.sync_directory(self.path)
            # This file's existence records the quarantine, so create it even if the log was
            # missing.
            disk.write_at(self._corrupt_log_path, 0, b"")
        finally:
            unlock()
        log = LogStore(self.log_path, member.identity, RAFT_RECORDS, self._log_options)
        with closing(log):
            log.notes.note_shards(member.shards)
            log.notes.note_nodes(member.nodes)
            log.commit()

    def state_files(self) -> list[StateFile]:
        """List the shard database files in the data directory."""
        names = sorted(self.disk.names_in(self._state_dir))
        found = (STATE_NAME.fullmatch(name) for name in names)
        return [StateFile(int(name[1]), name[2]) for name in found if name]

    @property
    def has_corrupt_log(self) -> bool:
        """Whether the data directory contains `log.db.corrupt`, a damaged Raft log that was set
        aside."""
        return self.disk.exists(self._corrupt_log_path)

    def end_quarantine(self) -> None:
        """Delete `log.db.corrupt`, the damaged Raft log that was set aside, if it exists."""
        remove_database(self._corrupt_log_path, self.disk)
