"""The full-text search index of a shard's messages. It stores 32-bit hashes of words, and no text.

Unless search is turned off, a message is indexed in the transaction that stores it. It stays
indexed after it moves to the archive. An indexed message is in exactly one of two tables:

- `search_words` has one row for each recent or long message.
- `search_blocks` holds the rest. Each row, or *block*, is a small inverted index of
  consecutive messages from one context.

Replicas may build blocks at different times, so their tables need not be identical.
"""

from array import array
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from itertools import chain
from typing import Any, Final, NamedTuple

import apsw
import msgspec

from context_node._native import WordMatches, change_block
from context_node.state.shard.changes import Changes
from context_node.state.shard.context import SEQ_BITS, SEQ_MASK, rowid
from context_node.storage.databases.packing import unpack
from context_node.storage.databases.prepared_rows import PreparedRows, Words, words_of
from context_windows.window.ranges import Range

SCHEMA: Final = """
CREATE TABLE search_words(row_id INTEGER PRIMARY KEY, size INTEGER NOT NULL, hashes BLOB NOT NULL);
CREATE TABLE search_blocks(
    number INTEGER PRIMARY KEY, sizes BLOB NOT NULL, hashes BLOB NOT NULL, ends BLOB NOT NULL,
    offsets BLOB NOT NULL);
CREATE TABLE search_state(missing_from INTEGER);
INSERT INTO search_state VALUES(NULL);
"""

IS_COMPLETE: Final = "SELECT missing_from IS NULL FROM search_state"
_NOTE_MISSING: Final = "UPDATE search_state SET missing_from=0 WHERE missing_from IS NOT 0"

BLOCK_ROWS: Final = 128

BLOCK_WORDS_MAX: Final = 511
"""The most distinct words that a message may have and still share a row of the search index with
other messages. The limit keeps shared rows quick to build, and small enough for 16-bit offsets."""

ROWS_PER_STEP: Final = 4 * BLOCK_ROWS
"""Maximum number of messages that a search examines before it lets other work run."""

_STAGGER: Final = 32
"""Spreads out the upkeep of the search index, which is due every `BLOCK_ROWS` messages of a chat.
Each chat's schedule is shifted by fewer than this many messages, so that chats growing in step are
not all due at once."""

_IS_SHORT: Final = f"length(hashes)<={4 * BLOCK_WORDS_MAX}"
_SHORT_ROWS: Final = f"FROM search_words WHERE row_id BETWEEN ? AND ? AND {_IS_SHORT}"
_BLOCKS: Final = "SELECT * FROM search_blocks WHERE number BETWEEN ? AND ?"
_IN_LIST: Final = "IN (SELECT value FROM json_each(?))"
_IN_SPANS: Final = (
    f"SELECT row_id, size, iif({_IS_SHORT}, hashes) FROM json_each(?) AS span CROSS JOIN"
    " search_words ON row_id BETWEEN span.value->>0 AND span.value->>1"
)


class SearchIndex:
    """Reads a shard's full-text search index. Methods raise `StorageError`."""

    def __init__(self, query: Callable[[str, Sequence[Any]], list[Any]]) -> None:
        self._query = query

    def search(self, found: WordMatches, spans: Sequence[Range]) -> Iterator[None]:
        """Search the index for the words of a query.

        This generator yields only to let other work run, including database writes. Iterate it to
        the end.

        Args:
            found: Holds the query's words. Matches are added to it.
            spans: The ranges of row ids to search, at most `ROWS_PER_STEP` rows in all.
        """
        numbers = {
            number
            for first, last in spans
            for number in range(first // BLOCK_ROWS, last // BLOCK_ROWS + 1)
        }
        statement = f"SELECT * FROM search_blocks WHERE number {_IN_LIST}"
        blocks = self._query(statement, (_as_json(numbers),))
        long = found.add(self._query(_IN_SPANS, (_as_json(spans),)), blocks, spans)
        yield
        for at in long:
            found.add(self._query("SELECT * FROM search_words WHERE row_id=?", (at,)))
            yield

    def sizes(self, row_ids: Sequence[int]) -> dict[int, int]:
        """Return the word counts of these messages by row id, leaving out messages that are not
        indexed."""
        statement = f"SELECT row_id, size FROM search_words WHERE row_id {_IN_LIST}"
        found = dict(self._query(statement, (_as_json(row_ids),)))
        if others := [at for at in row_ids if at not in found]:
            statement = f"SELECT number, sizes FROM search_blocks WHERE number {_IN_LIST}"
            rows = self._query(statement, (_as_json({at // BLOCK_ROWS for at in others}),))
            blocks = {number: array("i", sizes) for number, sizes in rows}
            for at in others:
                if (sizes := blocks.get(at // BLOCK_ROWS)) and sizes[at % BLOCK_ROWS] >= 0:
                    found[at] = sizes[at % BLOCK_ROWS]
        return found


def write(
    connection: apsw.Connection, changes: Changes, prepared: PreparedRows, *, is_on: bool
) -> None:
    """Update the search index with the new and erased messages in `changes`.

    If search is turned off (`is_on` is false), new messages are skipped and the index is marked as
    incomplete. Erased messages are always removed.
    """
    if is_on:
        loaded = (
            (at, prepared.loaded_words(packed))
            for ordinal, batch, _ in changes.loaded
            for at, packed in enumerate(batch.messages, rowid(ordinal, batch.first_seq))
        )
        rows = chain(changes.never_stored, changes.messages)
        new = ((row[0], prepared.words(row[1])) for row in rows)
        _put(connection, dict(chain(new, loaded)))
    elif (
        changes.messages
        or changes.never_stored
        or any(one.batch.messages for one in changes.loaded)
    ):
        connection.execute(_NOTE_MISSING)
    if erased := changes.erased_messages:
        connection.execute(f"DELETE FROM search_words WHERE row_id {_IN_LIST}", (_as_json(erased),))
        _update_blocks(connection, set(erased))


def add_missing(connection: apsw.Connection, bytes_max: int) -> bool:
    """Add messages to the search index that were stored while search was turned off. Stop after
    about `bytes_max` bytes, and return whether the index is now complete."""
    first = connection.execute("SELECT missing_from FROM search_state").get
    bodies: dict[int, bytes] = {}
    statement = "SELECT row_id, packed FROM messages WHERE row_id>=? ORDER BY row_id"
    following, cursor = None, connection.execute(statement, (first,))
    for at, packed in cursor:
        if bytes_max <= 0:
            following = at
            break
        bodies[at] = unpack(packed)[0]
        bytes_max -= len(bodies[at])
    cursor.close()
    _put(connection, {at: words_of(body) for at, body in bodies.items()})
    connection.execute("UPDATE search_state SET missing_from=?", (following,))
    return following is None


class _Block(NamedTuple):
    """The part of the search index that covers `BLOCK_ROWS` consecutive messages.

    It maps each word to the messages that contain it. Messages are identified by their offset in
    the block, `row_id % BLOCK_ROWS`.
    """

    number: int
    sizes: bytes = array("i", [-1] * BLOCK_ROWS).tobytes()
    """The word count of each message in this block of the search index, as an array of 32-bit
    integers. A position without a message holds -1."""
    hashes: bytes = b""
    """The sorted 32-bit hashes of the distinct words in this block, a run of consecutive messages
    that are indexed together."""
    ends: bytes = b""
    """Packed 16-bit integers that split the field `offsets` into one posting list per word. Integer
    i is where the list for word i ends."""
    offsets: bytes = b""
    """The posting lists of one block of the search index, concatenated. Each list says which
    messages contain a word. Each byte identifies one message, by its position in the block."""

    def changed(self, removed: bytes, added: Sequence[tuple[int, int, bytes]]) -> _Block:
        """Return an updated copy of this block, the part of the search index that covers one range
        of messages.

        Args:
            removed: The positions of the messages to remove, one byte each.
            added: The messages to add, as `(row id, word count, word hashes)`.
        """
        sizes = array("i", self.sizes)
        for offset in removed:
            sizes[offset] = -1
        for at, size, _ in added:
            sizes[at % BLOCK_ROWS] = size
        new = [(at % BLOCK_ROWS, hashes) for at, _, hashes in added]
        words = change_block(self.hashes, self.ends, self.offsets, removed, new)
        return _Block(self.number, sizes.tobytes(), *words)


def _put(connection: apsw.Connection, words: dict[int, Words]) -> None:
    if not words:
        return
    rows = [(at, *each) for at, each in words.items()]
    connection.executemany("INSERT OR REPLACE INTO search_words VALUES(?,?,?)", rows)
    due = [
        at // BLOCK_ROWS - 1
        for at in words
        if at % BLOCK_ROWS == (at >> SEQ_BITS) % _STAGGER and at & SEQ_MASK >= BLOCK_ROWS
    ]
    _update_blocks(connection, words, due)


def _update_blocks(
    connection: apsw.Connection, replaced: Collection[int], due: Iterable[int] = ()
) -> None:
    """Create or update blocks of the search index. A block is one database row that indexes many
    short messages.

    Args:
        replaced: The row ids of changed or erased messages. Their old words are removed.
        due: The blocks to create. A message belongs to block `row id // BLOCK_ROWS`.
    """
    execute = connection.execute
    statement = f"SELECT number FROM search_blocks WHERE number {_IN_LIST}"
    found: Any = execute(statement, (_as_json({at // BLOCK_ROWS for at in replaced}),))
    for number in sorted({*due, *chain.from_iterable(found)}):
        base = number * BLOCK_ROWS
        bounds = base, base + BLOCK_ROWS - 1
        added: list[Any] = execute(f"SELECT * {_SHORT_ROWS}", bounds).fetchall()
        removed = bytes(offset for offset in range(BLOCK_ROWS) if base + offset in replaced)
        if added or removed:
            execute(f"DELETE {_SHORT_ROWS}", bounds)
            block = _Block(*execute(_BLOCKS, (number, number)).get or (number,))
            statement = "INSERT OR REPLACE INTO search_blocks VALUES(?,?,?,?,?)"
            execute(statement, block.changed(removed, added))


def _as_json(numbers: Iterable[int | Range]) -> str:
    return msgspec.json.encode(list(numbers)).decode()
