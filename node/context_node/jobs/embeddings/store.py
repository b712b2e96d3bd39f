"""Stores the embeddings of a node's messages in SQLite, for semantic search. Use it from one thread
only.

The database also tracks each context's progress, so any embeddings lost in a crash are computed
again. Deleted embeddings are wiped from both the file and its write-ahead log.
"""

import json
import os
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple, cast

import apsw

from context_node.storage.disk import REAL_DISK
from context_node.storage.sqlite import connect
from context_windows.window.ranges import Range

FILE_NAME: Final = "vectors.db"
"""The name of the vector database in the node's data directory."""

SEQ_BITS: Final = 32
"""Number of low bits of a vector's key that hold the message's seq. The high bits identify the
context."""
SEQ_MAX: Final = (1 << SEQ_BITS) - 1

SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS model(name TEXT NOT NULL, fingerprint BLOB NOT NULL);
CREATE TABLE IF NOT EXISTS contexts(
    number INTEGER PRIMARY KEY, id TEXT NOT NULL UNIQUE, shard INTEGER NOT NULL,
    incarnation INTEGER NOT NULL, created_at INTEGER NOT NULL, seq INTEGER NOT NULL,
    erasures INTEGER NOT NULL);
CREATE INDEX IF NOT EXISTS contexts_by_shard ON contexts(shard, id);
CREATE TABLE IF NOT EXISTS vectors(key INTEGER PRIMARY KEY, vector BLOB NOT NULL);
"""


@dataclass(slots=True)
class EmbeddingCounters:
    """Counters for the Prometheus metrics on semantic search."""

    messages: int = 0
    """Messages that the model has embedded."""
    fallbacks: int = 0
    """Number of searches that fell back to keywords because the model was unavailable."""


class Progress(NamedTuple):
    """How far the background job that computes embeddings has got in one context."""

    id: str
    shard: int
    incarnation: int
    created_at_ms: int
    """The context's creation time, which helps to tell it from a deleted context with the same
    id."""
    seq: int
    """The seq up to which the context's messages are embedded."""
    erasures: int
    """The context's count of message erasures, as of the last update of its vectors. If the count
    has grown since, some vectors must be deleted."""


Row = tuple[int, bytes]
"""A pair of a message's seq and its encoded embedding vector."""


class VectorStore:
    """The SQLite database of embedding vectors. All methods raise `apsw.Error` and `OSError`."""

    def __init__(self, data_dir: str) -> None:
        self._data_dir = data_dir
        self._connection: apsw.Connection | None = None

    @property
    def _database(self) -> apsw.Connection:
        if self._connection is None:
            database = connect(os.path.join(self._data_dir, FILE_NAME), REAL_DISK, statements=16)
            try:
                database.pragma("locking_mode", "EXCLUSIVE")
                database.pragma("auto_vacuum", "FULL")  # The file shrinks with each deletion.
                database.pragma("journal_mode", "WAL")
                database.pragma("synchronous", "NORMAL")
                database.pragma("secure_delete", "ON")
                database.execute(SCHEMA)
                database.pragma("wal_checkpoint", "TRUNCATE")
            except apsw.Error:
                database.close(force=True)
                raise
            self._connection = database
        return self._connection

    def close(self) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.close(force=True)

    def reset(self) -> None:
        """Delete the database file with all vectors. The next access creates an empty database."""
        self.close()
        remove_vectors(self._data_dir)

    def model(self) -> tuple[str, bytes]:
        """Return the name and fingerprint of the embedding model that made the stored vectors. The
        fingerprint is the model's output for a few fixed texts. Both are empty in a new
        database."""
        rows = self._database.execute("SELECT name, fingerprint FROM model").fetchall()
        return cast(tuple[str, bytes], rows[0]) if rows else ("", b"")

    def begin_model(self, name: str, fingerprint: bytes) -> None:
        """Switch to a new embedding model, and delete the vectors that the old one produced."""
        self.reset()
        self._database.execute("INSERT INTO model VALUES(?, ?)", (name, fingerprint))

    # Each read returns one row, because each further one would wait for the interpreter lock.

    def progress(self, context_ids: Sequence[str]) -> dict[str, Progress]:
        """Return how far the embedding of each context's messages has progressed, by context id.
        Contexts that the embeddings database does not know are left out."""
        text = self._database.execute(
            "SELECT json_group_array(json_array(id, shard, incarnation, created_at, seq, erasures))"
            " FROM contexts WHERE id IN (SELECT value FROM json_each(?))",
            (json.dumps(context_ids),),
        ).get
        return {row[0]: Progress(*row) for row in json.loads(text)}

    def ids(self, shard: int, after: str, limit: int) -> list[str]:
        """List up to `limit` ids of a shard's contexts in the vector database, in order, starting
        after the id `after`."""
        text = self._database.execute(
            "SELECT json_group_array(id)"
            " FROM (SELECT id FROM contexts WHERE shard=? AND id>? ORDER BY id LIMIT ?)",
            (shard, after, limit),
        ).get
        return sorted(json.loads(text))

    def read(self, context_id: str, ranges: Iterable[Range]) -> tuple[list[int], bytes]:
        """Return the seqs in these ranges that have a vector, and their concatenated vectors."""
        base = self._base(context_id)
        if base is None:
            return [], b""
        seqs, joined = self._database.execute(
            "SELECT json_group_array(vectors.key - ?1), CAST(group_concat(vector, '') AS BLOB)"
            " FROM json_each(?2) AS ranges CROSS JOIN vectors"
            " ON vectors.key BETWEEN ?1 + (ranges.value ->> 0) AND ?1 + (ranges.value ->> 1)",
            (base, json.dumps(list(ranges))),
        ).get
        return json.loads(seqs), joined or b""

    def add(self, batch: Iterable[tuple[Progress, Sequence[Row]]]) -> None:
        """Store new vectors, and how far each context is now embedded, in one transaction."""
        with self._database as database:
            for progress, rows in batch:
                base = self._put(progress)
                keyed = [(base + seq, vector) for seq, vector in rows]
                database.executemany("INSERT OR REPLACE INTO vectors VALUES(?, ?)", keyed)

    def delete(self, gone: Iterable[str], kept: Iterable[tuple[Progress, Sequence[int]]]) -> None:
        """Delete message embeddings, leaving no trace of them in the database's files.

        Args:
            gone: The ids of the contexts whose embeddings are all deleted.
            kept: The contexts to clean up in part, as `(progress, seqs)` pairs. `seqs` lists
                the messages whose embeddings are deleted. `progress` names the context and
                a cutoff seq, after which all embeddings are deleted too.
        """
        between = "DELETE FROM vectors WHERE key BETWEEN ? AND ?"
        with self._database as database:
            for context_id in gone:
                if (base := self._base(context_id)) is not None:
                    database.execute(between, (base, base + SEQ_MAX))
                    database.execute("DELETE FROM contexts WHERE id=?", (context_id,))
            for progress, seqs in kept:
                base = self._put(progress)
                database.execute(between, (base + progress.seq + 1, base + SEQ_MAX))
                database.executemany(between, [(base + seq, base + seq) for seq in seqs])
        # The WAL would otherwise keep copies of the deleted vectors.
        database.pragma("wal_checkpoint", "TRUNCATE")

    def _put(self, progress: Progress) -> int:
        number: int = self._database.execute(
            "INSERT INTO contexts VALUES(NULL, ?, ?, ?, ?, ?, ?) ON CONFLICT(id)"
            " DO UPDATE SET seq=excluded.seq, erasures=excluded.erasures RETURNING number",
            progress,
        ).get
        return number << SEQ_BITS

    def _base(self, context_id: str) -> int | None:
        number = self._database.execute("SELECT number FROM contexts WHERE id=?", (context_id,)).get
        return None if number is None else number << SEQ_BITS


def remove_vectors(data_dir: str) -> None:
    """Delete the node's database of message embeddings, if it exists. Raises `OSError`."""
    for suffix in ("-wal", "-journal", ""):
        Path(data_dir, FILE_NAME + suffix).unlink(missing_ok=True)
