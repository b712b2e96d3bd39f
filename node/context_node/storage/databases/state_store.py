"""The SQLite database in which a replica stores its shard's data.

Raft log entries are first applied in memory. `flush` then writes the changes and the last applied
log index in one transaction. That transaction is durable only once `checkpoint` returns True or the
database is reopened. Until then, the log must keep the entries (docs/internals/architecture.md).

Failures:

- If the disk is full, a flush changes nothing and may be retried.
- If a page is corrupt, only the calls that need that page fail.
- If the state of the disk is unknown, every later call raises (the store is
  *poisoned*).

Concurrency:

- Ordinary reads and `flush` run on the event loop. Slow methods run in a thread,
  on a second connection.
- `checkpoint`, `vacuum` and `shrink` must not overlap with a flush.
- With the option `exclusive` there is only one connection, so no calls may overlap.
"""

import hashlib
import os
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from copy import copy as shallow_copy
from dataclasses import dataclass
from typing import Any, Final

import apsw
import apsw.sqlite_extra
import msgspec
import zstandard

from context_node.state.api.patched_metadata import PatchedRow
from context_node.state.shard.context import SEQ_MASK, BodyInfoRow, BodyRow, IdRow, KeyRow, rowid
from context_node.state.shard.file_state import CHUNK_BYTES
from context_node.state.shard.ledger import DAY_MS
from context_node.state.shard.preamble_changes import decode_preamble
from context_node.storage import account_usage
from context_node.storage.databases import files, search_index
from context_node.storage.databases import tables as sql
from context_node.storage.databases.audit import add_events
from context_node.storage.databases.ledger import add_charges
from context_node.storage.databases.listing import Listings, PrefixTotals
from context_node.storage.databases.packing import unpack
from context_node.storage.databases.prepared_rows import PreparedRows
from context_node.storage.databases.rows import (
    NOTHING_APPLIED,
    Applied,
    ContextRow,
    PolicyRow,
    RewriteRow,
    ShardTotals,
    StateChanges,
    StateDigest,
    decode_result,
    machine_record,
)
from context_node.storage.disk import REAL_DISK, DiskAccess
from context_node.storage.errors import (
    DiskFull,
    StorageCorrupt,
    StorageError,
    StorageFailed,
    storage_error,
)
from context_node.storage.migrations import DATA_FORMAT, STATE_SCRIPTS, migrate, note_format
from context_node.storage.sqlite import (
    CACHE_BYTES_MIN,
    PAGE_BYTES,
    WAL_FRAME_BYTES,
    WAL_KEEP_BYTES,
    DatabaseOptions,
    Synchronous,
    abandon,
    check_pages,
    connect,
    open_database,
    open_second_connection,
    pages_written,
)
from context_windows.window.preambles import NO_PREAMBLE, Preamble
from context_windows.window.ranges import Range

SWEEP_BYTES_PER_FLUSH: Final = 128 << 10
"""A deleted context's rows are removed gradually, at most this many bytes with each write to the
database. This bounds how long a purge blocks the event loop, and how much the WAL grows."""

STEP_BYTES: Final = 2 << 20
"""Roughly how many bytes one step of database cleanup may delete or move. SQLite's write-ahead log
grows by as much, so a step must be small enough for a nearly full disk."""

NAME_BYTES: Final = 12
"""Length of the stored hash of a message id or an idempotency key. Among a million of them in one
context, the probability of a collision is 1e-17."""

_VACUUM_FILE_STEPS: Final = 32
_DROPPED_OBJECTS_MAX: Final = 10_000
_MESSAGES: Final = (
    "SELECT row_id & 4294967295, packed FROM messages WHERE row_id BETWEEN ? AND ? ORDER BY row_id"
)
_REWRITES: Final = (
    "SELECT version, record FROM rewrites WHERE ordinal=? AND version BETWEEN ? AND ?"
    " ORDER BY version"
)


@dataclass(frozen=True, slots=True)
class StateOptions:
    """Options for opening a shard's SQLite database."""

    cache_bytes: int = CACHE_BYTES_MIN
    """Size of SQLite's page cache."""
    synchronous: Synchronous = "NORMAL"
    """The value of SQLite's `PRAGMA synchronous`. OFF can lose data in a power failure, and is only
    for tests."""
    exclusive: bool = False
    """Whether to use a single SQLite connection for all threads, in which case calls must not
    overlap. This is needed for a SQLite VFS that does not support shared memory."""
    has_index: bool = True
    """Whether new messages are indexed for search."""
    disk: DiskAccess = REAL_DISK
    on_corruption: Callable[[StorageCorrupt], None] = lambda _error: None
    """A callback for the first time that corruption is found in the open database. It may be called
    from any thread."""


class StateStore:
    """The SQLite database in which a replica stores its shard's contexts, messages and files."""

    def __init__(self, path: str, shard: int, options: StateOptions = StateOptions()) -> None:
        """Open the database of `shard` at `path`, creating it or upgrading its format if necessary.

        Raises `StorageError` if the file cannot be opened, belongs to another shard, or has an
        unsupported format.
        """
        self.path = path
        self.shard = shard
        self._options = options
        self._charged_days: set[int] = set()
        self.changed_usage = account_usage.ChangedRows()
        """The archiver removes what it has copied."""
        self._poison: StorageError | None = None
        self.corruption: StorageCorrupt | None = None
        """The first corruption that was found in this database; None if none was found."""
        self._database, self._mark = open_database(
            path,
            DatabaseOptions(
                synchronous=options.synchronous,
                cache_bytes=options.cache_bytes,
                exclusive=options.exclusive,
                secure_delete=True,
                disk=options.disk,
            ),
        )
        self._execute = self._database.execute
        self.totals = PrefixTotals(self.query)
        self.files = files.StoredFiles(self.query)
        self.dropped_objects: deque[str] = deque(maxlen=_DROPPED_OBJECTS_MAX)
        """A queue of the names of unused files to delete from object storage. Losing names to an
        overflow or a restart is harmless, because a later scan for orphaned files finds them."""
        self.listings = Listings(self.query)
        self.search = search_index.SearchIndex(self.query)
        self.prepared = PreparedRows(has_index=options.has_index)
        """Messages that have been compressed and prepared for the search index ahead of time, so
        that the next `flush` has less to do."""
        try:
            self._applied = self._initialize()
            self.shard_totals = ShardTotals(*self._execute(sql.SHARD_TOTALS).get)
            """The shard's numbers of contexts, messages and bytes, as of the last write to its
            database."""
            self.has_files_to_sweep = bool(self._execute(files.HAS_PENDING_DELETIONS).get)
            """Whether the database may hold attachments that are no longer needed and have yet to
            be deleted."""
            self.is_index_due = (
                options.has_index and not self._execute(search_index.IS_COMPLETE).get
            )
            """Whether the search index needs to catch up on messages that were stored while search
            was turned off."""
            self.file_bytes = 0
            """Size of the database without its WAL, as of the last checkpoint."""
            self.spare_bytes = 0
            """The bytes of unused space in the database file, as of the last checkpoint. `shrink`
            returns this space to the file system."""
            self._measure(self._database)
        except (
            apsw.Error,
            OSError,
            StorageError,
            KeyError,
            TypeError,
            ValueError,
        ) as error:  # the last three: rows with impossible values
            abandon(self._database)
            raise storage_error(path, "open", error, self._database) from error
        self._pages = self._wal_start = pages_written(self._database)

    # --- reading ------------------------------------------------------------------------------

    def applied(self) -> Applied:
        """Return the position of the last Raft log entry whose effects are in this database. For a
        new database, its index is 0."""
        return self._applied

    def context_by_id(self, context_id: str) -> ContextRow | None:
        """The context with this id; None if there is none."""
        row = self._one(sql.CONTEXTS + " WHERE id=?", (context_id,))
        return ContextRow(*row) if row is not None else None

    def records(self, context_ids: Sequence[str]) -> list[tuple[str, int, bytes]]:
        """Fetch several contexts by id, as rows of (id, primary key, encoded context). Unknown ids
        are skipped."""
        return self.query(sql.RECORDS, (msgspec.json.encode(context_ids).decode(),))

    def context_by_ordinal(self, ordinal: int) -> ContextRow | None:
        """Return the context whose integer primary key is `ordinal`, or None if there is none."""
        row = self._one(sql.CONTEXTS + " WHERE ordinal=?", (ordinal,))
        return ContextRow(*row) if row is not None else None

    def preamble(self, ordinal: int) -> Preamble:
        """Return a context's own instructions and tool definitions, not including any that it
        inherits from a policy. `ordinal` is the context's primary key."""
        row = self._one("SELECT record FROM preambles WHERE ordinal=?", (ordinal,))
        return NO_PREAMBLE if row is None else decode_preamble(row[0])

    def messages(self, ordinal: int, ranges: Iterable[Range]) -> list[BodyInfoRow]:
        """Read the messages in the given inclusive seq ranges, one range after another. `ordinal`
        is the primary key of their context.

        Each row is (seq, JSON, info), where `info` encodes the message's role and token counts.
        """
        found: list[BodyInfoRow] = []
        for first, last in ranges:
            found += self._unpacked(_MESSAGES, _rowids(ordinal, first, last))
        return found

    def page(
        self, ordinal: int, first: int, last: int, limit: int, reverse: bool = False
    ) -> list[BodyRow]:
        """Read up to `limit` messages with seqs from `first` to `last`, as (seq, JSON) pairs.

        `ordinal` is the primary key of their context. With `reverse`, the newest comes first.
        """
        statement = _MESSAGES + (" DESC LIMIT ?" if reverse else " LIMIT ?")
        found = self._unpacked(statement, (*_rowids(ordinal, first, last), limit))
        return [(seq, body) for seq, body, _ in found]

    def message_ids(self, ordinal: int, ids: Iterable[str]) -> dict[str, IdRow]:
        """Look up messages by the ids that the client gave them, and return a row with the seq of
        each. Unknown ids are skipped. `ordinal` is the context's primary key."""
        statement = (
            "SELECT seq, version, estimate, digest FROM message_ids WHERE ordinal=? AND id=?"
        )
        rows = ((name, self._one(statement, (ordinal, name_hash(name)))) for name in ids)
        return {name: IdRow(*row) for name, row in rows if row is not None}

    def patched_rows(
        self, ordinal: int, first: int, last: int, after_revision: int = 0
    ) -> dict[int, PatchedRow]:
        """Return the edits to the metadata of messages `first` through `last`, keyed by seq.

        `ordinal` is the context's primary key. A context's revision number grows as it changes, and
        only edits newer than `after_revision` are returned.
        """
        rows = self.query(sql.PATCHED, (ordinal, first, last, after_revision))
        return {row[0]: PatchedRow(*row) for row in rows}

    def key(self, ordinal: int, key: str) -> KeyRow | None:
        """Look up an idempotency key and the stored result of its request, or return None if the
        key is unknown. `ordinal` is the context's primary key."""
        row = self._one(
            "SELECT number, at, digest, result FROM keys WHERE ordinal=? AND key=?",
            (ordinal, name_hash(key)),
        )
        if row is None:
            return None
        number, at_ms, digest, result = row
        return KeyRow(number, at_ms, digest, decode_result(result))

    def rewrites(self, ordinal: int, first: int, last: int, limit: int = -1) -> list[RewriteRow]:
        """Return the snapshots of a context's window from version `first` to `last`, oldest first.
        A snapshot is saved whenever the window is compacted or replaced.

        `ordinal` is the context's primary key. A `limit` of -1 means no limit.
        """
        rows = self.query(_REWRITES + " LIMIT ?", (ordinal, first, last, limit))
        return [RewriteRow(*row) for row in rows]

    def last_rewrite(self, ordinal: int, version: int) -> RewriteRow | None:
        """Return the newest saved snapshot of a context's window, or None.

        `ordinal` is the context's primary key. Each snapshot has the version number that the
        context had at the time, and those above `version` are ignored.
        """
        row = self._one(_REWRITES + " DESC LIMIT 1", (ordinal, 0, version))
        return RewriteRow(*row) if row is not None else None

    def take_charged_days(self) -> set[int]:
        """Return the days whose token usage totals have changed since this method was last called.
        Days are counted from 1970."""
        days, self._charged_days = self._charged_days, set()
        return days

    def query(self, statement: str, values: Sequence[Any] = ()) -> list[Any]:
        """Run an SQL query and return its rows. Raises `StorageError`."""
        if self._poison is not None:
            self._check_usable()
        try:
            return self._execute(statement, values).fetchall()
        except (apsw.Error, UnicodeDecodeError) as error:
            raise self._fail("read", error) from error

    def policies(self) -> list[PolicyRow]:
        """All named policies, ordered by name."""
        rows = self.query("SELECT name, generation, deleted, record FROM policies ORDER BY name")
        return [PolicyRow(*row) for row in rows]

    def list_contexts(self, *, after: str | None = None, limit: int) -> list[ContextRow]:
        """Return a page of up to `limit` contexts in order of id, starting after the id `after`."""
        rows = self.query(sql.CONTEXTS + " WHERE id>? ORDER BY id LIMIT ?", (after or "", limit))
        return [ContextRow(*row) for row in rows]

    # --- writing ------------------------------------------------------------------------------

    def flush(self, flush: StateChanges) -> None:
        """Write a replica's accumulated changes to the database in one transaction, without fsync.

        If the write fails with `DiskFull` or `StorageFailed`, nothing is saved. Raises `ValueError`
        if the database already reflects a later Raft log entry than these changes do.
        """
        self._check_usable()
        if flush.applied.index < self._applied.index:
            raise ValueError(f"applied index {flush.applied.index} is below {self._applied.index}")
        changes = flush.changes
        sizes = ((row.ordinal, row.id, row.messages, row.size_bytes) for row in flush.contexts)
        growth = self.totals.growth(sizes, changes.purged)
        has_index = self._options.has_index
        prepared, self.prepared = self.prepared, PreparedRows(has_index=has_index)
        try:
            with self._transaction(self._database):
                self._write(flush, prepared)
                search_index.write(self._database, changes, prepared, is_on=has_index)
                replaced = []
                if changes.files or changes.purged:
                    replaced = files.write(self._database, changes.files, changes.purged)
                has_files_to_sweep = bool(self._execute(files.HAS_PENDING_DELETIONS).get)
                sql.sweep(self._database, SWEEP_BYTES_PER_FLUSH)
                shard_totals = ShardTotals(*self._execute(sql.SHARD_TOTALS).get)
        except (
            apsw.FullError,
            apsw.IOError,
            apsw.CorruptError,
            apsw.BusyError,
            apsw.NotADBError,
        ) as error:
            raise self._fail("flush", error) from error
        # Memory changes only after the commit, because a flush that failed may be repeated.
        self._applied, self.shard_totals = flush.applied, shard_totals
        self.has_files_to_sweep = has_files_to_sweep
        self.dropped_objects += replaced
        self.totals.add(growth)
        self._pages = pages_written(self._database)

    @property
    def wal_bytes(self) -> int:
        """Bytes written to the WAL since the last complete checkpoint."""
        return (self._pages - self._wal_start) * WAL_FRAME_BYTES

    # --- for a worker -------------------------------------------------------------------------

    def checkpoint(self, wal_keep_bytes: int = WAL_KEEP_BYTES) -> bool:
        """Make all writes so far durable, by running a SQLite WAL checkpoint.

        Return True on success, after which the Raft log entries behind those writes may be dropped.
        Return False if a reader blocked the checkpoint, which must then be retried.

        The WAL file is truncated if it is larger than `wal_keep_bytes`.
        """
        written = self._pages
        with self._worker_connection("checkpoint") as connection:
            complete = self._mark.checkpoint(connection)
            self._measure(connection)
            if complete and self._options.disk.size(self.path + "-wal") > wal_keep_bytes:
                # If a reader is in the way, the next checkpoint tries again.
                self._mark.checkpoint(connection, truncate=True)
        if complete:
            self._wal_start = written
        return complete

    def sweep_files(self, bytes_max: int) -> int:
        """Delete about `bytes_max` bytes of unused attachments. Returns the bytes that this added
        to SQLite's write-ahead log.

        Nothing else may write to the database during the call.
        """
        with self._worker_connection("sweep") as connection:
            before = pages_written(connection)
            with self._transaction(connection):
                rows_max = -(-bytes_max // CHUNK_BYTES)
                self.has_files_to_sweep, objects = files.sweep(connection, rows_max)
            self.dropped_objects += objects
            return (pages_written(connection) - before) * WAL_FRAME_BYTES

    def fill_index(self, bytes_max: int) -> None:
        """Index the messages that were stored while search was turned off, about `bytes_max` bytes
        of them per call. Nothing else may write to the database during the call."""
        with self._worker_connection("index") as connection:
            with self._transaction(connection):
                is_complete = search_index.add_missing(connection, bytes_max)
            self.is_index_due = not is_complete

    def vacuum(self, step_bytes: int = STEP_BYTES) -> bool:
        """Overwrite what remains of deleted contexts and attachments in the database and its
        write-ahead log (WAL). The WAL is checkpointed about every `step_bytes` bytes.

        Returns True when done. If work remains or a reader was in the way, it returns False and
        must be called again.
        """
        for _ in range(_VACUUM_FILE_STEPS):
            if self.has_files_to_sweep and self.sweep_files(step_bytes) and not self.checkpoint():
                return False
        # No SQL VACUUM is needed, because `secure_delete` overwrites rows when they are freed.
        written = self._pages
        with self._worker_connection("vacuum") as connection:
            has_rows = True
            while has_rows:
                try:
                    with self._transaction(connection):
                        has_rows = sql.sweep(connection, step_bytes, must_advance=True)
                except apsw.BusyError:
                    return False
                if not self._mark.checkpoint(connection, truncate=not has_rows):
                    return False
            self._measure(connection)
        self._wal_start = written
        return not self.has_files_to_sweep

    def shrink(self, bytes_max: int) -> None:
        """Return about `bytes_max` bytes of unused database space to the file system. The file
        shrinks at the next checkpoint."""
        with self._worker_connection("shrink") as connection, self._transaction(connection):
            pages = -(-bytes_max // PAGE_BYTES)
            connection.execute(f"PRAGMA incremental_vacuum({pages})").fetchall()

    def scrub(self, first: int, count: int) -> int | None:
        """Verify the checksums of `count` database pages, starting at page `first` (zero-based).
        Raises `StorageError` if one is damaged.

        Returns the total number of pages in the file, or None if the check was skipped because a
        WAL checkpoint is unfinished.
        """
        with self._worker_connection("scrub", poisons=False) as connection:
            return (
                None if self._mark.needs_wal else check_pages(connection, self.path, first, count)
            )

    def backup(self, path: str) -> Applied:
        """Write a consistent, durable copy of the database to `path`, and return the Raft log
        position that the copy has reached.

        Writes may continue during the call. An existing file is replaced only by a complete copy.
        """
        partial, disk = path + ".partial", self._options.disk
        with self._worker_connection("backup", poisons=False) as connection:
            for leftover in (partial, partial + "-journal", partial + "-wal"):
                if disk.exists(leftover):
                    disk.remove(leftover)
            copy = connect(partial, disk)
            try:
                # The copy is in WAL mode too. With an exclusive lock it needs no index file.
                copy.pragma("locking_mode", "EXCLUSIVE")
                copy.pragma("journal_mode", "OFF")  # a failed copy is discarded
                copy.pragma("synchronous", "OFF")  # synced once, below
                with copy.backup("main", connection, "main") as backup:
                    # In one step: the copy has the state of one moment, and concurrent changes do
                    # not restart it.
                    backup.step(-1)
                applied = sql.read_applied(copy)
            finally:
                copy.close()
            disk.sync_file(partial)
            disk.rename(partial, path)
            disk.sync_directory(os.path.dirname(path) or ".")
        return applied

    def read(self, job: Callable[[apsw.Connection], bytes]) -> bytes:
        """Call `job(connection)`, which must only read the database, and return its result.

        Use this from a worker thread. It has a separate connection, so writes can continue
        meanwhile. Raises `StorageError`.
        """
        with self._worker_connection("read", poisons=False) as connection:
            return job(connection)

    @contextmanager
    def reader(self) -> Iterator[StateStore]:
        """Yield a copy of this object with its own SQLite connection, so that another thread can
        read the database."""
        with self._worker_connection("read", poisons=False) as connection:
            reader = shallow_copy(self)
            reader._database, reader._execute = connection, connection.execute
            reader.files = files.StoredFiles(reader.query)
            yield reader

    def digest(self) -> StateDigest:
        """Hash the database's content, in order to compare replicas. Replicas that have applied the
        same log entries get the same hash, even if their files differ."""
        with self._worker_connection("digest", poisons=False) as connection:
            apsw.sqlite_extra.load(connection, "shathree")
            connection.execute("BEGIN")
            try:
                applied = sql.read_applied(connection)
                hashed = hashlib.blake2b(digest_size=32)
                applied_state = (applied.index, applied.clock_ms, applied.machine)
                hashed.update(msgspec.msgpack.encode(applied_state))
                # Release 0.6 lacks this table, and must get the same digest while it is empty.
                has_accounts = connection.execute(account_usage.HAS_ROWS).get
                for statement in *sql.DIGESTED, *[account_usage.DIGESTED] * has_accounts:
                    # In SQLite: a loop in Python would wait for the interpreter lock at each row.
                    hashed.update(connection.execute(sql.hashing(connection, statement)).get)
            finally:
                if connection.in_transaction:
                    connection.execute("ROLLBACK")
        return StateDigest(applied.index, hashed.digest())

    def close(self) -> None:
        """Checkpoint the WAL and close the database. Closing twice is harmless. Raises
        `StorageError` on failure."""
        is_trusted = self._poison is None and self.corruption is None
        self._poison = self._poison or StorageFailed(self.path, "use", "the store is closed")
        try:
            if is_trusted and self._mark.checkpoint(self._database):
                self._database.close()
            else:
                abandon(self._database)
        except (apsw.Error, OSError, StorageError) as error:
            abandon(self._database)
            raise storage_error(self.path, "close", error) from error

    # --- helpers, in calling order ------------------------------------------------------------

    def _initialize(self) -> Applied:
        if self._execute("SELECT count(*) FROM sqlite_schema WHERE name='meta'").get == 0:
            with self._transaction(self._database):
                self._execute(sql.SCHEMA)
                self._execute(sql.PUT_META, ("shard", self.shard))
                note_format(self._database, STATE_SCRIPTS)
                self._put_applied(NOTHING_APPLIED)
        meta = sql.read_meta(self._database)
        if meta["format"] != DATA_FORMAT:
            with self._transaction(self._database):
                migrate(self._database, self.path, meta, STATE_SCRIPTS)
        if meta["shard"] != self.shard:
            raise StorageFailed(
                self.path, "open", f"it holds shard {meta['shard']}, not {self.shard}"
            )
        if not self._database.pragma("auto_vacuum"):
            # Only after the tables exist: while it creates them in this mode, SQLite reads pages
            # that it has not written yet, and these have no checksum.
            self._execute("PRAGMA auto_vacuum=INCREMENTAL; VACUUM")
            with self._transaction(self._database):
                pass  # The mark needs the last commit to be counted.
        return sql.read_applied(self._database)

    def _measure(self, connection: apsw.Connection) -> None:
        self.file_bytes = self._options.disk.size(self.path)
        self.spare_bytes = connection.pragma("freelist_count") * PAGE_BYTES
        used_bytes = connection.pragma("page_count") * PAGE_BYTES - self.spare_bytes
        self.shard_totals = self.shard_totals._replace(database_bytes=used_bytes)

    def _one(self, statement: str, values: Sequence[Any]) -> Any:
        rows = self.query(statement, values)
        return rows[0] if rows else None

    def _unpacked(self, statement: str, values: Sequence[Any]) -> list[BodyInfoRow]:
        try:
            return [(seq, *unpack(packed)) for seq, packed in self.query(statement, values)]
        except zstandard.ZstdError as error:
            damage = StorageCorrupt(self.path, "read", f"a message is damaged: {error}")
            raise self._fail("read", damage) from error

    def _write(self, flush: StateChanges, prepared: PreparedRows) -> None:
        many, changes = self._database.executemany, flush.changes
        for statement, rows in _writes(flush, prepared):
            if rows:
                many(statement, rows)
        if changes.audit or changes.restored_events or changes.kept_from is not None:
            own, first = [event for event, _ in changes.audit], changes.kept_from or 0
            if first:  # A replica that flushed sooner has deleted what these events displace.
                add_events(self._database, own[:first], (), None)
            saved = machine_record(flush.applied.machine).saved_erasures
            add_events(self._database, own[first:], changes.restored_events, saved)
        if changes.charges:
            add_charges(self._database, changes.charges)
            self._charged_days.update(each.at_ms // DAY_MS for each in changes.charges)
        if changes.usage:
            account_usage.write(self._database, changes.usage)
            self.changed_usage.note(changes.usage)
        self._put_applied(flush.applied)

    def _put_applied(self, applied: Applied) -> None:
        rows = (
            ("applied_index", applied.index),
            ("applied_term", applied.term),
            ("conf_state", applied.conf_state),
            ("clock_ms", applied.clock_ms),
            ("machine", applied.machine),
        )
        self._database.executemany(sql.PUT_META, rows)

    @contextmanager
    def _transaction(self, connection: apsw.Connection) -> Iterator[None]:
        connection.execute("BEGIN IMMEDIATE")
        try:
            yield
            self._mark.count(connection)
            connection.execute("COMMIT")
        except BaseException:
            if connection.in_transaction:  # SQLite may have rolled back by itself
                connection.execute("ROLLBACK")
            raise

    @contextmanager
    def _worker_connection(self, operation: str, poisons: bool = True) -> Iterator[apsw.Connection]:
        """Yield a SQLite connection for use in a worker thread. `operation` names the job in error
        messages. If `poisons` is true, an I/O error makes all later calls on this store fail
        too."""
        self._check_usable()
        connection: apsw.Connection | None = None
        try:
            self._mark.check_file()
            if self._options.exclusive:
                yield self._database
            else:
                # apsw does not allow two threads to use one connection at the same time.
                connection = open_second_connection(self.path, self._options.disk)
                yield connection
        except (apsw.Error, OSError, StorageCorrupt) as error:
            failure = storage_error(self.path, operation, error, connection)
            if poisons or isinstance(failure, StorageCorrupt):
                self._fail(operation, failure)
            raise failure from error
        finally:
            if connection is not None:
                abandon(connection)

    def _check_usable(self) -> None:
        if self._poison is not None:
            raise StorageFailed(
                self.path, "use", f"an earlier operation failed: {self._poison}"
            ) from self._poison

    def _fail(self, operation: str, error: BaseException) -> StorageError:
        failure = storage_error(self.path, operation, error, self._database)
        if isinstance(failure, StorageCorrupt):
            if self.corruption is None:
                self.corruption = failure
                self._options.on_corruption(failure)
        elif not isinstance(failure, DiskFull):
            self._poison = self._poison or failure
        return failure


def name_hash(name: str) -> bytes:
    """Hash an idempotency key or a message id. Storing the hash is enough, because they are looked
    up but never listed."""
    return hashlib.blake2b(name.encode(), digest_size=NAME_BYTES).digest()


def _writes(flush: StateChanges, prepared: PreparedRows) -> Iterator[tuple[str, Sequence[Any]]]:
    """Yield the SQL statements that store a replica's accumulated changes, in the order in which
    they must run, each with its rows of parameters."""
    changes = flush.changes
    for statement in (sql.DELETE_CONTEXT, sql.DELETE_PREAMBLE, sql.ADD_PENDING_DELETION):
        yield statement, [(ordinal,) for ordinal in changes.purged]
    yield sql.PUT_CONTEXT, flush.contexts
    for ordinal, ranges in changes.trimmed.items():
        yield sql.TRIM, [(rowid(ordinal, first), rowid(ordinal, last)) for first, last in ranges]
    yield (
        sql.PUT_MESSAGE,
        [(at, prepared.packed(body, info)) for at, body, info in changes.messages],
    )
    ids = [
        (ordinal, name_hash(name), row.seq, row.version, row.estimate, row.digest)
        for ordinal, name, row in changes.message_ids
    ]
    yield sql.PUT_MESSAGE_ID, ids
    yield sql.PUT_KEY, [(ordinal, name_hash(key), *rest) for ordinal, key, *rest in flush.keys]
    yield sql.DELETE_KEYS_BELOW, [(ordinal, *kept) for ordinal, kept in changes.keys_below.items()]
    yield sql.DELETE_EXPIRED_KEYS, changes.expired_keys
    yield sql.ERASE_ID, changes.erased_ids
    yield sql.ERASE_KEY, changes.erased_keys
    yield sql.PUT_REWRITE, changes.rewrites
    for ordinal, patched in changes.patched.items():
        yield sql.PUT_PATCHED, [(ordinal, *row) for row in patched.values()]
    yield sql.PUT_POLICY, flush.policies
    yield sql.PUT_PREAMBLE, flush.preambles
    for ordinal, batch, _ in changes.loaded:  # These rows are packed and hashed already.
        yield sql.PUT_MESSAGE, [*enumerate(batch.messages, rowid(ordinal, batch.first_seq))]
        yield sql.PUT_MESSAGE_ID, [(ordinal, *row) for row in batch.ids]
        yield sql.PUT_KEY, [(ordinal, *row) for row in batch.keys]
        yield sql.PUT_REWRITE, [(ordinal, *row) for row in batch.rewrites]
        yield sql.PUT_PATCHED, [(ordinal, *row) for row in batch.patched]


def _rowids(ordinal: int, first: int, last: int) -> tuple[int, int]:
    return rowid(ordinal, max(0, first)), rowid(ordinal, min(max(0, last), SEQ_MASK))
