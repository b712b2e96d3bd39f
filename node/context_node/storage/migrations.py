"""The version of the stored data format, and the migrations between versions.

Add a `Migration` whenever you change a SQLite table or the encoding of a stored value.

A database is migrated when it is opened, in one transaction. It also stores the SQL that undoes the
migration. So a node can go back to the previous release until the upgrade is finalized, and a node
that is not upgraded yet can install a snapshot from one that is.

Backups and the archive are never migrated, so old values must stay readable:

- Add fields only at the end of a stored struct, and give them defaults.
- Leave a new field at its default until the cluster has switched to a protocol
  version (feature level) that supports it.

See also `state/shard/commands.py` and `state/records.py`.
"""

import logging
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final

import apsw

from context_node import __version__
from context_node.storage import account_usage, wide_fields
from context_node.storage.errors import OtherVersion
from context_node.storage.sqlite import PAGE_BYTES
from context_windows.compaction.revisions import OLDEST_REVISION

logger = logging.getLogger("contextstore.node")


@dataclass(frozen=True, slots=True)
class Scripts:
    """The SQL that migrates a database to the next data format (`up`), and the SQL that reverts it
    (`down`)."""

    up: str = ""
    down: str = ""


@dataclass(frozen=True, slots=True)
class Migration:
    """The step from one data format to the next, with SQL for the Raft log and for the shards'
    databases. The SQL is empty if only the encoding of stored values changes."""

    log: Scripts = Scripts()
    state: Scripts = Scripts()


MIGRATIONS: Final[Sequence[Migration]] = (
    Migration(),  # The fields that records have gained in 0.5.
    Migration(),  # Those of 0.6.
    Migration(  # And those of 0.7.
        state=Scripts(wide_fields.UP + account_usage.SCHEMA, wide_fields.DOWN + account_usage.DOWN)
    ),
)
"""The oldest first. These are all migrations of the on-disk data format, each of which raises its
version by one. Never change a migration that has been released."""

FIRST_FORMAT: Final = 5
"""The oldest data format that can be migrated, which is that of release 0.4."""

DATA_FORMAT: Final = FIRST_FORMAT + len(MIGRATIONS)
"""The version of the on-disk data format that this release writes."""

PREVIOUS_RELEASE: Final = "0.6"
"""The oldest release whose nodes may run with this one. Its feature level is
`PREVIOUS_REVISION`."""

PREVIOUS_FORMAT: Final = 7
"""The data format of the previous release."""

OLDEST_RELEASE: Final = "0.4"
"""The oldest release whose volumes open. Its feature level is `OLDEST_REVISION`."""

WHERE_OLDEST_IS: Final = f"To get {OLDEST_RELEASE}, run `git checkout bd5bd744` in a clone"

THROUGH_OLDEST: Final = (
    f"Go through release {OLDEST_RELEASE} first: run it on this data, finalize the upgrade if"
    f" this is a cluster, and stop it with SIGTERM. {WHERE_OLDEST_IS}"
)
"""The remedy for a data directory that is too old."""

ROOTS_MAX: Final = 128
"""The maximum number of tables and indexes that one upgrade may add to a database.

This many blank pages are written before migrating, so that each new table starts on a page with a
valid checksum. That is needed because SQLite reads the page before it first writes to it.
"""

LOG_SCRIPTS: Final = [migration.log for migration in MIGRATIONS]
STATE_SCRIPTS: Final = [migration.state for migration in MIGRATIONS]


def note_format(database: apsw.Connection, scripts: Sequence[Scripts]) -> None:
    """Record in a database that it has the current data format. The SQL that reverts each migration
    is stored too, so that an older release can downgrade the file."""
    database.execute("DELETE FROM meta WHERE key GLOB 'down/*'")
    downs = [(f"down/{number}", each.down) for number, each in enumerate(scripts, FIRST_FORMAT + 1)]
    rows: list[tuple[str, int | str]] = [("format", DATA_FORMAT), ("release", __version__), *downs]
    database.executemany("INSERT OR REPLACE INTO meta VALUES(?,?)", rows)


def migrate(
    database: apsw.Connection, path: str, meta: Mapping[str, Any], scripts: Sequence[Scripts]
) -> None:
    """Upgrade or downgrade a database to this release's data format, within the caller's
    transaction. `meta` holds the contents of its `meta` table.

    Raises `OtherVersion`, before changing anything, if no migration is possible, and `apsw.Error`
    if the SQL fails.
    """
    found: int = meta["format"]
    if found == DATA_FORMAT:
        return
    # A newer database brings the scripts that undo its migrations. For an older one, this is empty.
    steps = [meta.get(f"down/{number}") for number in range(found, DATA_FORMAT, -1)]
    if found < FIRST_FORMAT or None in steps:
        raise other_version(path, meta, "data format", found, DATA_FORMAT)
    steps += [each.up for each in scripts[found - FIRST_FORMAT :]]
    logger.info(
        "migrating %s from data format %d to %d",
        path,
        found,
        DATA_FORMAT,
        extra={"event": "data_migrating"},
    )
    # With auto_vacuum, SQLite reads the page that becomes the root of a new table or index. If that
    # page is new too, it has no checksum yet. So some pages are written first.
    database.execute("INSERT INTO meta VALUES('room', zeroblob(?))", (ROOTS_MAX * PAGE_BYTES,))
    database.cache_flush()
    for script in steps:
        database.execute(str(script))
    database.execute("DELETE FROM meta WHERE key='room'")
    note_format(database, scripts)


def other_version(
    path: str, meta: Mapping[str, Any], what: str, found: int, own: int
) -> OtherVersion:
    """Build the error for a database that was written by an incompatible release. `what` names the
    kind of version that differs, such as "data format". `found` is the database's version, and
    `own` is this release's."""
    remedy = (
        "Start that release or a later one, or restore an earlier backup into a new directory"
        if found > own
        else THROUGH_OLDEST
    )
    return OtherVersion(path, f"{both_versions(meta.get('release'), what, found, own)}. {remedy}")


def unfinalized_cluster(level: int) -> str:
    """Describe a cluster whose feature level is too low for this release, for an error message. The
    text lacks its subject, such as "This node"."""
    return (
        f"belongs to a cluster at feature level {level}, and this is {__version__}, which needs"
        f" level {OLDEST_REVISION}. Run release {OLDEST_RELEASE} on all nodes, run `contextstore"
        " cluster finalize`, and then start this release again. If the cluster is finalized"
        f" already, this node stopped before it had saved that: run {OLDEST_RELEASE} on it for"
        f" ten more seconds. {WHERE_OLDEST_IS}"
    )


def both_versions(release: str | None, what: str, found: int, own: int) -> str:
    """Describe a version mismatch between stored data and this program, for an error message.

    The text reads "was written by release 0.4 (format 5), and this is 0.3 (format 4)". Here `what`
    is "format", `found` is 5 and `own` is 4.
    """
    writer = f"release {release}" if release else "a development version before 0.1"
    return f"was written by {writer} ({what} {found}), and this is {__version__} ({what} {own})"
