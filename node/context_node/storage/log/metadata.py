"""The facts about a node that are stored with its Raft log, such as its identity, its cluster's
members, and how its last run ended. A change is visible at once, and durable with the log's next
commit.

The file `log.db-identity` has a second copy of the identity and the members. With it, a node whose
log is corrupt can rejoin as the same member, without replicas.
"""

import os
from dataclasses import replace
from typing import Any

import apsw
import msgspec

from context_node.storage.disk import DiskAccess, with_checksum, without_checksum
from context_node.storage.log.log_file import LogFile, LogOptions
from context_node.storage.log.records import SCHEMA, LogIdentity
from context_node.storage.migrations import (
    DATA_FORMAT,
    FIRST_FORMAT,
    LOG_SCRIPTS,
    migrate,
    note_format,
    other_version,
)

STARTS_MAX = 16
"""Number of recent start times that are kept, to detect a crash loop."""

IDENTITY_SUFFIX = "-identity"


class LogNotes:
    """The facts about a node that are stored in its log database.

    - `boot`: the number of this start, from 1.
    - `was_clean`: whether the log is new, or the last run left no purged data in any file.
    - `shards`: the number of shards in the cluster; None for a new log.
    - `nodes`: the last known members, packed; empty if there were none.
    - `level`: the last known feature level. The log may need a version that understands it.
    - `is_removed`: whether the cluster has removed this node.
    - `starts`: the start times since the last clean shutdown, in Unix milliseconds.
    """

    def __init__(self, path: str, identity_if_new: LogIdentity, options: LogOptions) -> None:
        """Open the log file and read the metadata. Raises `StorageError`, also for a log of
        another release."""
        self._disk, self._options = options.disk, options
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
        """Save the encoded list of the cluster's members, in the log and in the node's identity
        file."""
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
        """Save the cluster's feature level, the newest version of log commands that may be used. A
        release that is too old for it refuses to open this log."""
        self._note("level", level)
        self.level = level

    def note_removed(self) -> None:
        """Record that this node has been removed from its cluster."""
        self._note("removed", 1)
        self.is_removed = True

    def note_clean(self) -> None:
        """Record at shutdown that no file holds remains of a purged context, so that the next start
        need not wipe them."""
        self._note("scrubbed", 1)

    def note_start(self, at_ms: int) -> None:
        """Record that the node has started serving. The run counts as a crash unless
        `forget_starts` follows."""
        self.starts = (*self.starts[1 - STARTS_MAX :], at_ms)
        self._note("starts", " ".join(map(str, self.starts)))

    def forget_starts(self) -> None:
        """Clear the recorded starts at a clean shutdown, so that they do not count as crashes."""
        self.starts = ()
        self._note("starts", "")

    def crashes_since(self, at_ms: int) -> int:
        """Count the earlier runs that began at `at_ms` or later and crashed."""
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
    """What a node needs to rejoin its cluster after losing its log: its identity, the number of
    shards, and the packed member list."""

    identity: LogIdentity
    shards: int
    nodes: bytes


def read_identity(log_path: str, disk: DiskAccess) -> MemberIdentity | None:
    """Read the identity file next to the log; None if it is missing or damaged. Raises
    `OSError`."""
    path = log_path + IDENTITY_SUFFIX
    content = without_checksum(disk.read_at(path, 0, size)) if (size := disk.size(path)) else None
    return msgspec.msgpack.decode(content, type=MemberIdentity) if content else None


def write_identity(log_path: str, disk: DiskAccess, member: MemberIdentity) -> None:
    """Replace the identity file next to the log atomically and durably, if it differs. Raises
    `OSError`."""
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
    """Run the first transaction after the Raft log is opened: create or migrate its tables, and
    count this start. Its fsync also makes data that was recovered after a crash durable (P9).

    Returns the node's metadata, including how the last run ended. Raises `OtherVersion` if this
    release cannot use the log.
    """
    database.execute("BEGIN IMMEDIATE")
    if database.execute("SELECT count(*) FROM sqlite_schema WHERE name='meta'").get == 0:
        database.execute(SCHEMA)
        note_format(database, LOG_SCRIPTS)
        new = {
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
        options.before_upgrade(database, meta)
    migrate(database, path, meta, LOG_SCRIPTS)
    note_format(database, LOG_SCRIPTS)  # The release may be new although the format is not.
    # How this run will end is not known yet.
    database.execute("DELETE FROM meta WHERE key='scrubbed'")
    database.execute("COMMIT")
    return meta
