"""Stores message attachments in a shard's database. A file is identified by the hash of its
content, so contexts can share it.

The tables are:

- `file_holders`: which contexts use which files.
- `file_chunks`: the content of the files kept in the database.
- `file_objects`: the names of the files kept in object storage instead.
- `pending_file_deletions`: files that may be unused. Deleting is slow, so `sweep` does it later.

A file in use always has its full content, unless it was restored from a backup that lacked the
content.
"""

from collections.abc import Callable, Sequence
from typing import Any, Final, NamedTuple

import apsw
import msgspec

from context_node.state.records import record_encoder
from context_node.state.shard.file_state import FileChanges, HeldFile
from context_node.storage.databases.rows import machine_record
from context_node.storage.databases.tables import read_applied

HELD: Final = "SELECT digest, record FROM file_holders WHERE ordinal=? ORDER BY digest"
CHUNK: Final = "SELECT data FROM file_chunks WHERE digest=? AND number=?"
OBJECT: Final = "SELECT name FROM file_objects WHERE digest=?"
HAS_PENDING_DELETIONS: Final = "SELECT EXISTS(SELECT 1 FROM pending_file_deletions)"

_DELETE_OBJECT: Final = "DELETE FROM file_objects WHERE digest=? RETURNING name"
_DELETE_CHUNKS: Final = (
    "DELETE FROM file_chunks WHERE rowid IN (SELECT rowid FROM file_chunks WHERE digest=? LIMIT ?)"
)
_TO_MOVE: Final = """
SELECT digest, (SELECT record FROM file_holders WHERE digest=c.digest LIMIT 1) AS record
FROM file_chunks AS c WHERE number=0 AND record IS NOT NULL
AND NOT EXISTS(SELECT 1 FROM file_objects WHERE digest=c.digest) LIMIT ?
"""
_NEXT_OBJECT: Final = """
SELECT digest, record FROM file_objects JOIN file_holders USING(digest)
WHERE digest>? AND digest<=? ORDER BY digest LIMIT 1
"""
_HOLDER: Final = "SELECT id FROM file_holders JOIN contexts USING(ordinal) WHERE digest=? LIMIT 1"

_encode = record_encoder(HeldFile)
decode_held = msgspec.msgpack.Decoder(HeldFile).decode


class StoredFiles:
    """Reads the files attached to messages from a shard's database. `query` runs an SQL statement
    and returns its rows."""

    def __init__(self, query: Callable[[str, Sequence[Any]], list[Any]]) -> None:
        self._query = query

    def held(self, ordinal: int) -> dict[bytes, HeldFile]:
        """Return a context's attached files, keyed by content hash. `ordinal` is the context's
        primary key."""
        return {digest: decode_held(record) for digest, record in self._query(HELD, (ordinal,))}

    def chunk(self, digest: bytes, number: int) -> bytes | None:
        rows = self._query(CHUNK, (digest, number))
        return rows[0][0] if rows else None

    def object_name(self, digest: bytes) -> str | None:
        rows = self._query(OBJECT, (digest,))
        return rows[0][0] if rows else None

    def holder(self, digest: bytes) -> str | None:
        """Return the id of any one context that uses the file with this content hash, or None if
        the file is unused."""
        rows = self._query(_HOLDER, (digest,))
        return rows[0][0] if rows else None

    def next_object(self, after: bytes, last: bytes) -> tuple[bytes, int] | None:
        """Step through the attached files in object storage, in order of their content hashes.
        Return (hash, size in bytes) of the first file with `after < hash <= last`, or None. Files
        that no context uses are skipped."""
        rows = self._query(_NEXT_OBJECT, (after, last))
        return (rows[0][0], decode_held(rows[0][1]).size_bytes) if rows else None

    def to_move(self, limit: int) -> list[tuple[bytes, int]]:
        """Return (content hash, size in bytes) for up to `limit` attached files that have yet to be
        moved from the database to object storage."""
        rows = self._query(_TO_MOVE, (limit,))
        return [(digest, decode_held(record).size_bytes) for digest, record in rows]


class Swept(NamedTuple):
    """The result of one step of deleting unused file contents."""

    has_more: bool
    objects: list[str]
    """The names of the files in object storage that are no longer used and can be deleted there."""


def write(connection: apsw.Connection, changes: FileChanges, purged: Sequence[int]) -> list[str]:
    """Save changes to message attachments in the database. `purged` holds the primary keys of
    deleted contexts, whose attachments are released.

    Returns the names of obsolete files, which the caller should delete from object storage.
    """
    many, replaced = connection.executemany, []
    many(
        "INSERT OR IGNORE INTO file_chunks VALUES(?,?,?)",
        [(*key, data) for key, data in changes.chunks.items()],
    )
    for key, held in changes.held.items():
        if held is None:
            connection.execute("DELETE FROM file_holders WHERE ordinal=? AND digest=?", key)
        else:
            statement = "INSERT OR REPLACE INTO file_holders VALUES(?,?,?)"
            connection.execute(statement, (*key, _encode(held)))
    for digest, name in changes.objects:
        replaced += [str(old) for (old,) in connection.execute(_DELETE_OBJECT, (digest,))]
        if name is not None:
            connection.execute("INSERT INTO file_objects VALUES(?,?)", (digest, name))
    many(
        "INSERT OR IGNORE INTO pending_file_deletions VALUES(?)",
        [(one,) for one in changes.released],
    )
    ordinals = [(ordinal,) for ordinal in purged]
    many(
        "INSERT OR IGNORE INTO pending_file_deletions"
        " SELECT digest FROM file_holders WHERE ordinal=?",
        ordinals,
    )
    many("DELETE FROM file_holders WHERE ordinal=?", ordinals)
    return replaced


def sweep(connection: apsw.Connection, rows_max: int) -> Swept:
    """Free database space by deleting the contents of files that are unused or have moved to object
    storage. Stop after about `rows_max` rows. Uploads in progress are left alone."""
    machine = machine_record(read_applied(connection).machine)
    uploaded = {digest for upload in machine.uploads.values() for digest in upload.chunks}
    execute, left, objects = connection.execute, rows_max, []
    pending = execute(
        "SELECT digest FROM pending_file_deletions LIMIT ?", (rows_max + len(uploaded),)
    )
    for (digest,) in pending.fetchall():
        if digest in uploaded:
            continue
        is_held = execute("SELECT 1 FROM file_holders WHERE digest=? LIMIT 1", (digest,)).get
        if not is_held:
            objects += [str(name) for (name,) in execute(_DELETE_OBJECT, (digest,))]
        if not is_held or execute(OBJECT, (digest,)).get:
            execute(_DELETE_CHUNKS, (digest, left))
            left -= connection.changes()
        # If the budget ran out, chunks may remain, so the digest stays pending.
        if left > 0:
            execute("DELETE FROM pending_file_deletions WHERE digest=?", (digest,))
            left -= 1
        if left <= 0:
            return Swept(True, objects)
    return Swept(False, objects)
