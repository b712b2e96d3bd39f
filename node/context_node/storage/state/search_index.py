"""The index of the words of a shard's messages: an FTS5 table without their text.

A message has the same row id as in `messages`, so a context is one range. The row stays when the
message is trimmed. `search_docsize` is FTS5's own table with the number of words of each row.
`search_state` has one row:

- `has_deleted`: FTS5 only marks a deleted row. Its words stay in the file until `optimize`.
- `missing_from`: messages from this row id on may be missing, because the index was off.

Invariant: a flush indexes its messages in its own transaction. Replicas have the same rows, but in
other segments, so a digest leaves the index out.
"""

from collections.abc import Callable, Iterable, Sequence
from itertools import chain
from typing import Any, Final

import apsw
import msgspec

from context_node.contexts.shard.changes import Changes, rowid
from context_node.messages.texts import message_text
from context_node.search.words import TOKENIZER, folded
from context_node.storage.state.packing import unpack

SCHEMA: Final = f"""
CREATE VIRTUAL TABLE search USING fts5(
    text, content='', contentless_delete=1, detail=none, tokenize='{TOKENIZER}');
CREATE TABLE search_state(has_deleted INTEGER NOT NULL, missing_from INTEGER);
INSERT INTO search_state VALUES(0, NULL);
"""

HAS_DELETED: Final = "SELECT has_deleted FROM search_state"
IS_COMPLETE: Final = "SELECT missing_from IS NULL FROM search_state"
_NOTE_MISSING: Final = "UPDATE search_state SET missing_from=0 WHERE missing_from IS NOT 0"

SWEEP_COST: Final = 4
"""To delete a row here takes about as long as to delete this many of another table."""

_PUT: Final = "INSERT OR REPLACE INTO search(rowid, text) VALUES(?,?)"
_DELETE: Final = "DELETE FROM search WHERE rowid=?"
_NOTE_DELETED: Final = "UPDATE search_state SET has_deleted=1 WHERE NOT has_deleted"


class SearchIndex:
    """The reads of the index. Methods raise `StorageError`."""

    def __init__(self, query: Callable[[str, Sequence[Any]], list[Any]]) -> None:
        self._query = query

    def rows_with(self, word: str, first: int, last: int, limit: int) -> list[int]:
        """The last `limit` row ids in [first, last] of messages with a word of `query_words`,
        descending."""
        ((found,),) = self._query(
            "SELECT json_group_array(rowid) FROM (SELECT rowid FROM search WHERE search MATCH ?"
            " AND rowid BETWEEN ? AND ? ORDER BY rowid DESC LIMIT ?)",
            (f'"{word}"', first, last, limit),
        )
        return sorted(msgspec.json.decode(found), reverse=True)

    def sizes(self, row_ids: Sequence[int]) -> dict[int, int]:
        """By row id, the number of words of those messages that the index has."""
        rows = self._query(
            "SELECT value, sz FROM json_each(?) CROSS JOIN search_docsize AS at ON at.id=value",
            (msgspec.json.encode(row_ids).decode(),),
        )
        return {at: size[0] if len(size) == 1 else _varint(size) for at, size in rows}


def write(connection: apsw.Connection, changes: Changes, *, is_on: bool) -> None:
    """Index the messages of a flush. Erased ones leave also if the index is off."""
    if is_on:
        loaded = (
            (at, unpack(packed)[0])
            for ordinal, batch, _ in changes.loaded
            for at, packed in enumerate(batch.messages, rowid(ordinal, batch.first_seq))
        )
        new = ((row[0], row[1]) for row in chain(changes.never_stored, changes.messages))
        _put(connection, dict(chain(new, loaded)).items())
    elif (
        changes.messages
        or changes.never_stored
        or any(one.batch.messages for one in changes.loaded)
    ):
        connection.execute(_NOTE_MISSING)
    _delete(connection, changes.erased_messages)


def sweep(connection: apsw.Connection, first: int, last: int, rows_max: int) -> int:
    """Delete at most `rows_max` rows with an id in [first, last]. Returns their number."""
    statement = "SELECT id FROM search_docsize WHERE id BETWEEN ? AND ? LIMIT ?"
    found = [at for (at,) in connection.execute(statement, (first, last, rows_max))]
    _delete(connection, found)
    return len(found)


def drop_deleted_words(connection: apsw.Connection) -> None:
    """Write the whole index again, so that the words of deleted rows leave it."""
    connection.execute("INSERT INTO search(search) VALUES('optimize')")
    connection.execute("UPDATE search_state SET has_deleted=0")


def add_missing(connection: apsw.Connection, bytes_max: int) -> bool:
    """Index about `bytes_max` of the messages that may be missing. Returns whether that was all."""
    first = connection.execute("SELECT missing_from FROM search_state").get
    rows: list[tuple[int, bytes]] = []
    statement = "SELECT row_id, packed FROM messages WHERE row_id>=? ORDER BY row_id"
    following, cursor = None, connection.execute(statement, (first,))
    for at, packed in cursor:
        if bytes_max <= 0:
            following = at
            break
        rows.append((at, unpack(packed)[0]))
        bytes_max -= len(rows[-1][1])
    cursor.close()
    _put(connection, rows)
    connection.execute("UPDATE search_state SET missing_from=?", (following,))
    return following is None


def _put(connection: apsw.Connection, bodies: Iterable[tuple[int, bytes]]) -> None:
    # FTS5 begins another segment whenever a row id is below the one before.
    if rows := [(at, folded(message_text(body))) for at, body in sorted(bodies)]:
        connection.executemany(_PUT, rows)


def _delete(connection: apsw.Connection, row_ids: Sequence[int]) -> None:
    if row_ids:
        connection.executemany(_DELETE, [(at,) for at in sorted(row_ids)])
        connection.execute(_NOTE_DELETED)


def _varint(data: bytes) -> int:
    """https://sqlite.org/fileformat2.html#varint"""
    value = 0
    for byte in data:
        value = value << 7 | byte & 0x7F
    return value
