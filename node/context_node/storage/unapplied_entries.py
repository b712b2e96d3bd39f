"""Refuses to upgrade a data directory whose Raft log has entries that only an earlier release can
apply.

After a crash, the newest acknowledged writes may exist only in the log. A release with different
rules for building windows could reject those writes, or get different results from them. The check
runs before anything is migrated, so the earlier release can still open the directory.
"""

from collections.abc import Callable

import apsw
import msgspec

from context_node import __version__
from context_node.raft import EntryKind
from context_node.state.shard.commands import ContextWrite, decode_command
from context_node.storage.databases.tables import read_applied
from context_node.storage.disk import DiskAccess
from context_node.storage.errors import OtherVersion
from context_node.storage.log.log_store import read_log
from context_node.storage.log.records import RAFT_RECORDS, read_entries
from context_node.storage.sqlite import abandon, connect
from context_windows.compaction.revisions import OLDEST_REVISION

RELEASE_BY_REVISION = {1: "0.1", 2: "0.3"}
"""The newest release that applies the entries of each outdated revision. Error messages use this to
say which release to run."""


def check_unapplied_entries(
    path: str,
    state_path: Callable[[int, str], str],
    disk: DiskAccess,
    log: apsw.Connection,
) -> None:
    """Check that this release can apply the Raft log entries that an older release left unapplied.

    Raises `OtherVersion` if it cannot, and `StorageCorrupt` if the log is damaged.

    `path` and `log` are the log's file and SQLite connection. `state_path` returns the path of a
    shard's database.
    """
    for shard, found in read_log(log, path, RAFT_RECORDS).shards.items():
        outdated = [
            (index, revision)
            for index, _, kind, data, _ in read_entries(found)
            if kind == EntryKind.NORMAL and (revision := _outdated_revision(data))
        ]
        if outdated and _is_unapplied(outdated[-1][0], state_path(shard, found.generation), disk):
            release = RELEASE_BY_REVISION[outdated[-1][1]]
            raise OtherVersion(
                path,
                f"has writes that need release {release}, and this is {__version__}."
                f" Nothing was changed. Start {release} on this directory first, stop it with"
                " SIGTERM, and then start this release again",
            )


def _outdated_revision(data: bytes) -> int | None:
    try:
        command = decode_command(data)
    except msgspec.DecodeError:
        return None  # A leader's first entry is empty. The replica reports any other cause.
    if isinstance(command, ContextWrite) and command.rules.compaction_revision < OLDEST_REVISION:
        return command.rules.compaction_revision
    return None


def _is_unapplied(index: int, state_path: str, disk: DiskAccess) -> bool:
    """Return whether the shard's database at `state_path` is still behind the Raft log entry
    `index`.

    Return False if the database is missing or damaged. The node handles those cases later in its
    startup.
    """
    if not disk.size(state_path):
        return False
    state = None
    try:
        # `StateStore` would migrate the file, which must stay unchanged for the earlier release.
        state = connect(state_path, disk)
        state.pragma("locking_mode", "EXCLUSIVE")  # Otherwise SQLite creates another file.
        return read_applied(state).index < index
    except (apsw.Error, KeyError):
        return False
    finally:
        if state is not None:
            abandon(state)
