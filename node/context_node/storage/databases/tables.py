"""The tables of a shard's database, and the statements that write them.

The main tables are:

- `contexts`: one row per context. Its primary key, `ordinal`, is never reused.
- `messages`: the messages, grouped by context for fast reads.
- `keys`, `message_ids`: hashed idempotency keys and message ids, to detect retries.
- `pending_deletions`: deleted contexts whose rows are still being removed.
- `preambles`: each context's instructions and tools, kept separately so that an
  append does not rewrite them.
- `totals`: sums over all contexts, maintained by triggers.
- `listings`: an index for listing contexts, maintained by triggers.

`files.py`, `ledger.py`, `search_index.py`, `../account_usage.py` and `../wide_fields.py` describe
their own tables.
"""

from typing import Any, Final

import apsw

from context_node.state.shard.context import SEQ_MASK, rowid
from context_node.state.shard.erasures import ERASED_DIGEST
from context_node.storage import account_usage, wide_fields
from context_node.storage.databases import ledger, search_index
from context_node.storage.databases.packing import CHECKSUM_BYTES
from context_node.storage.databases.rows import Applied, ContextRow
from context_node.storage.databases.search_index import BLOCK_ROWS

_LIST: Final = """INSERT INTO listings
    SELECT value, new.status, new.last_message_at, new.id FROM json_each(new.terms);"""
_UNLIST: Final = """DELETE FROM listings WHERE term IN (SELECT value FROM json_each(old.terms))
    AND status=old.status AND last_message_at=old.last_message_at AND id=old.id;"""

SCHEMA: Final = f"""
CREATE TABLE meta(key TEXT PRIMARY KEY, value) WITHOUT ROWID;
CREATE TABLE contexts(
    ordinal INTEGER PRIMARY KEY, id TEXT NOT NULL UNIQUE, status INTEGER NOT NULL,
    created_at INTEGER NOT NULL, updated_at INTEGER NOT NULL, messages INTEGER NOT NULL,
    size_bytes INTEGER NOT NULL, saved_tokens INTEGER NOT NULL, over_budget INTEGER NOT NULL,
    last_message_at INTEGER NOT NULL, terms TEXT NOT NULL, expires_at INTEGER,
    metadata TEXT NOT NULL, record BLOB NOT NULL);
CREATE TABLE totals(contexts, messages, size_bytes, saved_tokens, over_budget);
INSERT INTO totals VALUES(0, 0, 0, 0, 0);
CREATE TRIGGER context_added AFTER INSERT ON contexts BEGIN UPDATE totals SET
    contexts=contexts+1, messages=messages+new.messages, size_bytes=size_bytes+new.size_bytes,
    saved_tokens=saved_tokens+new.saved_tokens, over_budget=over_budget+new.over_budget; END;
CREATE TRIGGER context_removed AFTER DELETE ON contexts BEGIN UPDATE totals SET
    contexts=contexts-1, messages=messages-old.messages, size_bytes=size_bytes-old.size_bytes,
    saved_tokens=saved_tokens-old.saved_tokens, over_budget=over_budget-old.over_budget; END;
CREATE TRIGGER context_changed AFTER UPDATE ON contexts BEGIN UPDATE totals SET
    messages=messages+new.messages-old.messages,
    size_bytes=size_bytes+new.size_bytes-old.size_bytes,
    saved_tokens=saved_tokens+new.saved_tokens-old.saved_tokens,
    over_budget=over_budget+new.over_budget-old.over_budget; END;
CREATE INDEX contexts_by_update ON contexts(updated_at DESC, id, status);
CREATE INDEX contexts_by_expiry ON contexts(expires_at) WHERE expires_at IS NOT NULL;
CREATE TABLE listings(
    term INTEGER NOT NULL, status INTEGER NOT NULL, last_message_at INTEGER NOT NULL,
    id TEXT NOT NULL, PRIMARY KEY(term, status, last_message_at DESC, id)) WITHOUT ROWID;
CREATE TRIGGER context_listed AFTER INSERT ON contexts BEGIN {_LIST} END;
CREATE TRIGGER context_unlisted AFTER DELETE ON contexts BEGIN {_UNLIST} END;
CREATE TRIGGER context_moved AFTER UPDATE ON contexts
    WHEN (new.last_message_at, new.status, new.terms)!=(old.last_message_at, old.status, old.terms)
    BEGIN {_UNLIST} {_LIST} END;
CREATE TABLE messages(row_id INTEGER PRIMARY KEY, packed BLOB NOT NULL);
CREATE TABLE message_ids(
    ordinal INTEGER NOT NULL, id BLOB NOT NULL, seq INTEGER NOT NULL, version INTEGER NOT NULL,
    estimate INTEGER NOT NULL, digest BLOB NOT NULL, PRIMARY KEY(ordinal, id)) WITHOUT ROWID;
CREATE TABLE keys(
    ordinal INTEGER NOT NULL, key BLOB NOT NULL, number INTEGER NOT NULL,
    at INTEGER NOT NULL, digest BLOB NOT NULL,
    result BLOB NOT NULL, PRIMARY KEY(ordinal, key)) WITHOUT ROWID;
CREATE TABLE rewrites(
    ordinal INTEGER NOT NULL, version INTEGER NOT NULL, record BLOB NOT NULL,
    PRIMARY KEY(ordinal, version)) WITHOUT ROWID;
CREATE TABLE policies(
    name TEXT PRIMARY KEY, generation INTEGER NOT NULL, deleted INTEGER NOT NULL,
    record BLOB NOT NULL) WITHOUT ROWID;
CREATE TABLE preambles(ordinal INTEGER PRIMARY KEY, record BLOB NOT NULL);
CREATE TABLE audit(
    number INTEGER PRIMARY KEY, at INTEGER NOT NULL, action TEXT NOT NULL, key_name TEXT NOT NULL,
    request_id TEXT NOT NULL, subject TEXT NOT NULL, prefix TEXT NOT NULL, event BLOB NOT NULL);
CREATE TABLE patched_metadata(
    ordinal INTEGER NOT NULL, seq INTEGER NOT NULL, revision INTEGER NOT NULL,
    members BLOB NOT NULL, PRIMARY KEY(ordinal, seq)) WITHOUT ROWID;
CREATE TABLE pending_deletions(ordinal INTEGER PRIMARY KEY);
CREATE TABLE file_holders(
    ordinal INTEGER NOT NULL, digest BLOB NOT NULL, record BLOB NOT NULL,
    PRIMARY KEY(ordinal, digest)) WITHOUT ROWID;
CREATE INDEX file_holders_by_digest ON file_holders(digest);
CREATE TABLE file_chunks(
    digest BLOB NOT NULL, number INTEGER NOT NULL, data BLOB NOT NULL, UNIQUE(digest, number));
CREATE TABLE file_objects(digest BLOB PRIMARY KEY, name TEXT NOT NULL) WITHOUT ROWID;
CREATE TABLE pending_file_deletions(digest BLOB PRIMARY KEY) WITHOUT ROWID;
{wide_fields.SCHEMA}
{account_usage.SCHEMA}
{ledger.SCHEMA}
{search_index.SCHEMA}"""

CONTEXT_COLUMNS: Final = ", ".join(ContextRow._fields)
CONTEXTS: Final = f"SELECT {CONTEXT_COLUMNS} FROM contexts"
RECORDS: Final = (
    "SELECT id, ordinal, record FROM contexts WHERE id IN (SELECT value FROM json_each(?))"
)
SHARD_TOTALS: Final = (
    "SELECT contexts, messages, saved_tokens, over_budget,"
    " (page_count - freelist_count) * page_size"
    " FROM totals, pragma_page_count, pragma_freelist_count, pragma_page_size"
)

PUT_META: Final = "INSERT OR REPLACE INTO meta VALUES(?,?)"
DELETE_CONTEXT: Final = "DELETE FROM contexts WHERE ordinal=?"
DELETE_PREAMBLE: Final = "DELETE FROM preambles WHERE ordinal=?"
ADD_PENDING_DELETION: Final = "INSERT OR IGNORE INTO pending_deletions(ordinal) VALUES(?)"
PUT_CONTEXT: Final = (
    f"INSERT INTO contexts({CONTEXT_COLUMNS}) VALUES({','.join('?' * len(ContextRow._fields))})"
    " ON CONFLICT(ordinal)"
    " DO UPDATE SET status=excluded.status, updated_at=excluded.updated_at, record=excluded.record,"
    " metadata=excluded.metadata, messages=excluded.messages, size_bytes=excluded.size_bytes,"
    " saved_tokens=excluded.saved_tokens, over_budget=excluded.over_budget,"
    " last_message_at=excluded.last_message_at, terms=excluded.terms,"
    " expires_at=excluded.expires_at"
)
PUT_MESSAGE: Final = "INSERT OR REPLACE INTO messages VALUES(?,?)"
TRIM: Final = "DELETE FROM messages WHERE row_id BETWEEN ? AND ?"
PUT_MESSAGE_ID: Final = "INSERT OR REPLACE INTO message_ids VALUES(?,?,?,?,?,?)"
PUT_KEY: Final = "INSERT OR REPLACE INTO keys VALUES(?,?,?,?,?,?)"
# Reads all keys of the context, but seldom. An index would take more than half their space again.
DELETE_KEYS_BELOW: Final = "DELETE FROM keys WHERE ordinal=? AND (number<? OR at<?)"
DELETE_EXPIRED_KEYS: Final = "DELETE FROM keys WHERE ordinal BETWEEN ? AND ? AND at<?"
_NO_DIGEST: Final = f"digest=x'{ERASED_DIGEST.hex()}'"
ERASE_ID: Final = f"UPDATE message_ids SET {_NO_DIGEST} WHERE ordinal=? AND seq=?"
ERASE_KEY: Final = f"UPDATE keys SET {_NO_DIGEST} WHERE ordinal=? AND key=?"
PUT_REWRITE: Final = "INSERT OR REPLACE INTO rewrites VALUES(?,?,?)"
PUT_PREAMBLE: Final = "INSERT OR REPLACE INTO preambles VALUES(?,?)"
PATCHED: Final = (
    "SELECT seq, revision, members FROM patched_metadata WHERE ordinal=? AND seq BETWEEN ? AND ?"
    " AND revision>?"
)
PUT_PATCHED: Final = "INSERT OR REPLACE INTO patched_metadata VALUES(?,?,?,?)"
PUT_POLICY: Final = "INSERT OR REPLACE INTO policies VALUES(?,?,?,?)"

FIRST_PENDING_DELETION: Final = "SELECT ordinal FROM pending_deletions ORDER BY ordinal LIMIT 1"
DELETE_PENDING_DELETION: Final = "DELETE FROM pending_deletions WHERE ordinal=?"
_BY_ORDINAL: Final = "ordinal=:ordinal"
_BY_ROW_ID: Final = "row_id BETWEEN :first AND :last"
_BY_BLOCK: Final = f"number BETWEEN :first/{BLOCK_ROWS} AND :last/{BLOCK_ROWS}"
_SWEPT: Final = (
    ("messages", _BY_ROW_ID, "row_id", "length(packed)"),
    ("message_ids", _BY_ORDINAL, "id", "0"),
    ("keys", _BY_ORDINAL, "key", "length(result)"),
    ("patched_metadata", _BY_ORDINAL, "seq", "length(members)"),
    ("rewrites", _BY_ORDINAL, "version", "length(record)"),
    ("search_words", _BY_ROW_ID, "row_id", "length(hashes)"),
    ("search_blocks", _BY_BLOCK, "number", "length(hashes)+length(ends)+length(offsets)"),
)
"""The tables to clean up after a context is deleted, as (table, condition for the context's rows,
key column, expression for a row's size)."""

SWEPT_ROW_BYTES: Final = 64
"""The estimated overhead of a database row, in bytes. Used to size the batches in which a deleted
context's rows are removed."""

_SWEPT_CONTEXT_BYTES: Final = 8 << 10
"""The estimated bytes that SQLite writes to delete one context, in addition to the size of its
rows. Used to limit how many contexts are deleted in one batch."""

_GONE: Final = "(SELECT ordinal FROM pending_deletions)"
_HELD: Final = "(SELECT digest FROM file_holders)"
DIGESTED: Final = (
    "SELECT * FROM contexts ORDER BY ordinal",
    (
        f"SELECT row_id, substr(packed, -{CHECKSUM_BYTES}) AS checksum FROM messages"
        f" WHERE row_id>>32 NOT IN {_GONE} ORDER BY row_id"
    ),
    f"SELECT * FROM message_ids WHERE ordinal NOT IN {_GONE} ORDER BY ordinal, id",
    f"SELECT * FROM keys WHERE ordinal NOT IN {_GONE} ORDER BY ordinal, key",
    f"SELECT * FROM rewrites WHERE ordinal NOT IN {_GONE} ORDER BY ordinal, version",
    f"SELECT * FROM patched_metadata WHERE ordinal NOT IN {_GONE} ORDER BY ordinal, seq",
    "SELECT * FROM policies ORDER BY name",
    "SELECT number, event FROM audit ORDER BY number",
    ledger.DIGESTED,
    "SELECT * FROM preambles ORDER BY ordinal",
    "SELECT * FROM file_holders ORDER BY ordinal, digest",
    f"SELECT * FROM file_objects WHERE digest IN {_HELD} ORDER BY digest",
    (  # A scrub checks the bytes. To hash them would hold the database for seconds.
        f"SELECT digest, number, length(data) AS size FROM file_chunks WHERE digest IN {_HELD}"
        " AND digest NOT IN (SELECT digest FROM file_objects) ORDER BY digest, number"
    ),
)
"""The SQL queries for checking that a shard's replicas hold the same data. Each replica runs them
and hashes the results."""


def read_meta(connection: apsw.Connection) -> dict[str, Any]:
    """Return the database's key-value table `meta`, which has facts such as its format and applied
    index."""
    return {str(key): value for key, value in connection.execute("SELECT key, value FROM meta")}


def read_applied(connection: apsw.Connection) -> Applied:
    """Return the position of the last Raft log entry whose effects are in a shard's database.
    Raises `KeyError` if the database was never initialized."""
    meta = read_meta(connection)
    return Applied(
        meta["applied_index"],
        meta["applied_term"],
        meta["conf_state"],
        meta["clock_ms"],
        meta["machine"],
    )


def sweep(connection: apsw.Connection, bytes_max: int, *, must_advance: bool = False) -> bool:
    """Delete some of the leftover rows of deleted contexts, and return whether any remain.

    One call deletes at most `bytes_max` bytes, to keep SQLite's write-ahead log small. With
    `must_advance`, it deletes at least one row, however large.
    """
    execute, left = connection.execute, bytes_max
    while (ordinal := execute(FIRST_PENDING_DELETION).get) is not None:
        names = {"ordinal": ordinal, "first": rowid(ordinal, 0), "last": rowid(ordinal, SEQ_MASK)}
        for table, condition, key, size in _SWEPT:
            rows, upto = f"FROM {table} WHERE {condition}", None
            cursor: Any = execute(f"SELECT {key}, {size} {rows} ORDER BY {key}", names)
            for at, size_bytes in cursor:
                left -= SWEPT_ROW_BYTES + size_bytes
                if left < 0 and not must_advance:
                    break
                upto, must_advance = at, False
            cursor.close()
            if upto is not None:
                execute(f"DELETE {rows} AND {key}<=:upto", {**names, "upto": upto})
            if left < 0:
                return True
        execute(DELETE_PENDING_DELETION, (ordinal,))
        left, must_advance = left - _SWEPT_CONTEXT_BYTES, False
    return False


def hashing(connection: apsw.Connection, statement: str) -> str:
    """Wrap the SQL query `statement` in one that returns a single hash of all its rows. Running the
    result requires SQLite's `shathree` extension."""
    from apsw.ext import query_info  # Only the comparison of replicas needs this large module.

    columns = query_info(connection, statement).description
    hashes = " || ".join(f'hex(sha3_agg("{name}"))' for name, _ in columns)
    return f"SELECT sha3({hashes}) FROM ({statement} LIMIT -1)"  # the limit keeps the order
