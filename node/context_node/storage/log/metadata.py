"""The node metadata stored with the Raft log: for example the node's identity, the cluster's
members, and how the node last stopped. Changes become durable with the log's next commit.

The identity and members are also copied to the file `log.db-identity`, so that a node whose log is
corrupt can still rejoin as the same member, without its data.
"""

import os
from dataclasses import replace
from typing import Any

import apsw
import msgspec

from context_node import __version__
from context_node.storage.disk import DiskAccess, with_checksum, without_checksum
from context_node.storage.errors import OtherVersion
from context_node.storage.log.log_file import LogFile, LogOptions
from context_node.storage.log.records import SCHEMA, LogIdentity
from context_node.storage.migrations import (
    DATA_FORMAT,
    FIRST_FORMAT,
    LOG_SCRIPTS,
    PREVIOUS_FORMAT,
    migrate,
    note_format,
    other_version,
    unfinalized_cluster,
)
from context_windows.compaction.revisions import OLDEST_REVISION

STARTS_MAX = 16
"""Number of recent start times that are kept, to detect a crash loop."""

IDENTITY_SUFFIX = "-identity"


class LogNotes:
    """What a node remembers across restarts, stored alongside its Raft log.

    - `boot`: how many times the node has started, including this time.
    - `was_clean`: whether the last run left no erased data on disk. True for a new log.
    - `shards`: the number of shards in the cluster, or None for a new log.
    - `nodes`: the encoded list of the cluster's last known members, which may be empty.
    - `level`: the cluster's protocol version. A release must support it to open the log.
    - `is_removed`: whether the cluster has removed this node.
    - `starts`: the start times since the last clean shutdown, in Unix milliseconds.
    """

    def __init__(self, path: str, identity_if_new: LogIdentity, options: LogOptions) -> None:
        """Open the Raft log's file and read the node's metadata. A missing file is created with
        `identity_if_new`. Raises `StorageError` if the file cannot be opened or comes from an
        incompatible release."""
        self._disk, self._options = options.disk, options
        self._is_written = False
        self.file = LogFile(
            path, options, lambda database: self._read(database, path, identity_if_new)
        )

    def _read(self, database: apsw.Connection, path: str, identity_if_new: LogIdentity) -> None:
        notes = _first_commit(database, path, identity_if_new, self._options)
        self.boot: int = notes["boot"]
        self.identity = LogIdentity(notes["store_uuid"], notes["cluster_id"], notes["created_ms"])
        self.was_clean = "scrubbed" in notes
        self.shards: int | None = notes.get("shards")
        self.nodes: bytes = notes.get("nodes") or b""
        self.level: int = notes.get("level") or 1
        self.is_removed = notes.get("removed") is not None
        self.starts = tuple(map(int, str(notes.get("starts") or "").split()))

    def note_shards(self, count: int) -> None:
        """Record the number of shards in the cluster."""
        self._note("shards", count)
        self.shards = count

    def note_nodes(self, nodes: bytes) -> None:
        """Save the encoded list of the cluster's members. It is stored with the Raft log, and also
        in a separate file in case the log becomes corrupt."""
        self._note("nodes", nodes)
        self.nodes = nodes
        self.copy_identity()

    def copy_identity(self) -> None:
        """Save the node's cluster identity in a separate file, which survives a corrupt log. Raises
        `StorageError`."""
        if self.nodes and self.shards is not None:
            member = MemberIdentity(self.identity, self.shards, self.nodes)
            try:
                write_identity(self.file.path, self._disk, member)
            except (apsw.Error, OSError) as error:
                raise self.file.fail("copy the identity", error) from error

    def note_level(self, level: int) -> None:
        """Save the protocol version (feature level) that the cluster now uses. From then on,
        releases that do not support this version refuse to open the Raft log."""
        self._note("level", level)
        self.level = level

    def note_written(self) -> None:
        """Record that this release has put entries or a snapshot into the log. From then on,
        releases before the previous one refuse to open it, because they might misread those.

        A node that was only started among nodes of such a release can still go back to it.
        """
        if not self._is_written:
            self.file.bind("DELETE FROM meta WHERE key=?", (f"down/{PREVIOUS_FORMAT}",))
            self._is_written = True

    def note_removed(self) -> None:
        """Record that this node has been removed from its cluster."""
        self._note("removed", 1)
        self.is_removed = True

    def note_clean(self) -> None:
        """Record at shutdown that all permanently deleted contexts have been wiped from the disk,
        so that the next start can skip that cleanup."""
        self._note("scrubbed", 1)

    def note_start(self, at_ms: int) -> None:
        """Record the time at which the node started serving, to detect crash loops. A clean
        shutdown clears these times, so any that remain from earlier runs indicate crashes."""
        self.starts = (*self.starts[1 - STARTS_MAX :], at_ms)
        self._note("starts", " ".join(map(str, self.starts)))

    def forget_starts(self) -> None:
        """Clear the list of the node's recent start times. Call this at a clean shutdown, because
        any start that stays in the list is later counted as a crash."""
        self.starts = ()
        self._note("starts", "")

    def crashes_since(self, at_ms: int) -> int:
        """Return how many of this node's earlier runs ended in a crash, counting those that started
        at or after `at_ms`."""
        return sum(start >= at_ms for start in self.starts[:-1])

    def commit(self) -> None:
        """Commit and fsync the changes to the node's metadata. This works even before the log's
        entries have been read at startup. Raises `StorageError`."""
        self.file.sync(self.file.seal())

    def note_cluster(self, cluster_id: str) -> None:
        """Save the id of this node's cluster. It may change only while the node has no replicas."""
        self._note("cluster_id", cluster_id)
        self.identity = replace(self.identity, cluster_id=cluster_id)

    def _note(self, key: str, value: int | str | bytes) -> None:
        self.file.check_usable()
        self.file.bind("INSERT OR REPLACE INTO meta VALUES(?, ?)", (key, value))


class MemberIdentity(msgspec.Struct, frozen=True):
    """The data that a node needs to rejoin its cluster after losing its Raft log. `shards` is the
    number of shards, and `nodes` is the encoded list of the cluster's members."""

    identity: LogIdentity
    shards: int
    nodes: bytes


def read_identity(log_path: str, disk: DiskAccess) -> MemberIdentity | None:
    """Read the backup copy of the node's cluster identity, which is kept in a file next to the Raft
    log. Return None if it is missing or damaged. Raises `OSError`."""
    path = log_path + IDENTITY_SUFFIX
    content = without_checksum(disk.read_at(path, 0, size)) if (size := disk.size(path)) else None
    return msgspec.msgpack.decode(content, type=MemberIdentity) if content else None


def write_identity(log_path: str, disk: DiskAccess, member: MemberIdentity) -> None:
    """Atomically and durably save a backup copy of the node's cluster identity, in a file next to
    the Raft log. Do nothing if the copy is up to date. Raises `OSError`."""
    if read_identity(log_path, disk) == member:
        return
    partial = f"{log_path}{IDENTITY_SUFFIX}.partial"
    if disk.exists(partial):
        disk.remove(partial)
    disk.write_at(partial, 0, with_checksum(msgspec.msgpack.encode(member)))
    disk.sync_file(partial)
    disk.rename(partial, log_path + IDENTITY_SUFFIX)
    disk.sync_directory(os.path.dirname(log_path) or ".")


def _first_commit(
    database: apsw.Connection, path: str, identity_if_new: LogIdentity, options: LogOptions
) -> dict[str, Any]:
    """Prepare a newly opened Raft log in one transaction: create or migrate its tables, and
    increment the node's boot counter.

    Return the node's stored metadata. Raises `OtherVersion` if the log comes from an incompatible
    release.
    """
    database.execute("BEGIN IMMEDIATE")
    if database.execute("SELECT count(*) FROM sqlite_schema WHERE name='meta'").get == 0:
        database.execute(SCHEMA)
        note_format(database, LOG_SCRIPTS)
        new: dict[str, apsw.SQLiteValue] = {
            "store_uuid": identity_if_new.store_uuid,
            "cluster_id": identity_if_new.cluster_id,
            "created_ms": identity_if_new.created_ms,
            "boot": 0,
            "scrubbed": 1,
        }
        database.executemany("INSERT INTO meta VALUES(?,?)", new.items())
    database.execute("UPDATE meta SET value=value+1 WHERE key='boot'")
    meta: dict[str, Any] = {
        str(key): value for key, value in database.execute("SELECT key, value FROM meta")
    }
    if (level := meta.get("level") or 1) > options.revision:
        raise other_version(path, meta, "feature level", level, options.revision)
    if level < options.revision and FIRST_FORMAT <= meta["format"] <= DATA_FORMAT:
        # Level 1 means "not known yet". `Members.check_level` then decides.
        if meta.get("nodes") and 1 < level < OLDEST_REVISION:
            raise OtherVersion(path, unfinalized_cluster(level))
        options.before_upgrade(database)
    migrate(database, path, meta, LOG_SCRIPTS)
    # The release may be new although the format is not.
    database.execute("INSERT OR REPLACE INTO meta VALUES('release', ?)", (__version__,))
    # How this run will end is not known yet.
    database.execute("DELETE FROM meta WHERE key='scrubbed'")
    database.execute("COMMIT")
    return meta
