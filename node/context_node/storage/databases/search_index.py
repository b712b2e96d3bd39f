"""The index of the words of a shard's messages, which has 32-bit hashes of them and no text.

No row has the words of two contexts, so a purge or an erasure writes only the pages of what it
deletes. A message has the same row id as in `messages`, and stays here when it is trimmed.

- `search_words` has a row for each recent or long message: its number of words, and the sorted
  hashes of the different ones.
- `search_blocks` has the other messages, inverted (`_Block`). A block is for `BLOCK_ROWS`
  consecutive row ids, and its `number` is their quotient.
- `search_state` has one row. Messages from `missing_from` on may be missing: the index was off.

Invariants: a flush indexes its messages in its own transaction, and a message is in at most one of
the tables. Replicas may differ in that, so a digest leaves the index out.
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
"""A message with more distinct words than this keeps its own row instead of joining an index block.
This bounds the time to build a block, and keeps its `ends` within 16 bits."""

ROWS_PER_STEP: Final = 4 * BLOCK_ROWS
"""Number of row ids that one step of a search covers."""

_STAGGER: Final = 32
"""Building a full index block is delayed by up to this many messages. The delay differs by context,
so that contexts which grow together do not build their blocks in the same flush."""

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
        """Search the messages in these ranges of row ids, and add the matches to `found`. Yields
        after each short step, when flushes may run. The ranges cover at most `ROWS_PER_STEP` row
        ids in total."""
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
    """Index the messages of a flush. Erased messages are removed even if indexing is off."""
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
    """Index about `bytes_max` of the messages that were stored while indexing was off. Returns
    whether the index is now complete."""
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
    """An inverted index of `BLOCK_ROWS` consecutive messages, stored as a row of `search_blocks`. A
    message's offset is its row id modulo `BLOCK_ROWS`."""

    number: int
    sizes: bytes = array("i", [-1] * BLOCK_ROWS).tobytes()
    """Each message's word count as a 32-bit integer; -1 for a message that is not in the block."""
    hashes: bytes = b""
    """The sorted hashes of the block's distinct words."""
    ends: bytes = b""
    """For each hash, where its part of `offsets` ends, in 16 bits."""
    offsets: bytes = b""
    """For each word hash, the offsets of the messages that contain the word, one byte each."""

    def changed(self, removed: bytes, added: Sequence[tuple[int, int, bytes]]) -> "_Block":
        """Return a copy of the block without the messages at the `removed` offsets, and with the
        `added` rows of `search_words`."""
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
    """Rebuild the index blocks that are `due` or contain `replaced` row ids. The replaced messages'
    old entries are dropped, and short messages move in from `search_words`."""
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
