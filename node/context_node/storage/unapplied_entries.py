"""Refuses to upgrade a data directory whose last upgrade was cut short by a crash.

After a crash, the newest acknowledged writes may exist only in the log, under rules that this
release no longer has. The check runs before anything is migrated, so an earlier release can still
open the directory.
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
from context_node.storage.migrations import FIRST_FORMAT, THROUGH_OLDEST
from context_node.storage.sqlite import abandon, connect
from context_windows.compaction.revisions import OLDEST_REVISION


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
            index
            for index, _, kind, data, _ in read_entries(found)
            if kind == EntryKind.NORMAL and _is_outdated(data)
        ]
        if _is_behind(state_path(shard, found.generation), disk, max(outdated, default=0)):
            problem = f"has writes that need an earlier release, and this is {__version__}"
            raise OtherVersion(path, f"{problem}. {THROUGH_OLDEST}")


def _is_outdated(data: bytes) -> bool:
    if not data:
        return False  # A leader's first entry is empty.
    try:
        command = decode_command(data)
    except msgspec.DecodeError:
        return True  # Its type has been retired.
    return isinstance(command, ContextWrite) and command.rules.compaction_revision < OLDEST_REVISION


def _is_behind(state_path: str, disk: DiskAccess, index: int) -> bool:
    """Return whether the shard's database at `state_path` lacks the Raft log entry `index`, or has
    a format that this release cannot migrate.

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
        found = state.execute("SELECT value FROM meta WHERE key='format'").get
        return found < FIRST_FORMAT or read_applied(state).index < index
    except apsw.Error, KeyError, TypeError:
        return False
    finally:
        if state is not None:
            abandon(state)
