"""Stores the Raft logs of all of a node's shards in one SQLite database.

Writes from several shards are combined into a *batch*, which takes one row and one fsync. The store
makes these guarantees (see docs/internals/architecture.md):

- Once `commit` or `synced` succeeds, all earlier writes survive a power failure.
- Data read at startup is made durable before use, in case the last fsync failed.
- A batch is kept as long as any shard needs something in it.
- A damaged batch is never skipped. Startup fails with `StorageCorrupt` instead.

Writes and commits run on the event loop, because another thread would wait for the GIL at every
row. Only the fsync and slow maintenance (`checkpoint`, `scrub`, `vacuum`, `close`) may run in other
threads.
"""

import math
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import islice

import apsw

from context_node.raft import HardState, RecordBounds
from context_node.storage.errors import StorageCorrupt, StorageError, storage_error
from context_node.storage.log.log_file import LOG_OPTIONS, LogOptions
from context_node.storage.log.metadata import LogNotes
from context_node.storage.log.records import (
    BatchCounts,
    BatchDamaged,
    LogIdentity,
    RecordCodec,
    RecoveredShard,
    ShardRecord,
    ShardRow,
    ShardSpans,
    check_follows,
    pack_batch,
    unpack_batch,
)

DELETES_PER_COMMIT = 32
"""After the Raft log is truncated, its obsolete rows are deleted gradually, at most this many with
each commit, so that no commit is slowed down much."""

DELETED_BYTES_PER_COMMIT = 4 << 20
"""Roughly the most bytes of obsolete Raft log rows to delete in one commit. SQLite overwrites
deleted data, so deleting more would slow the commit down."""

_SHARDS = (
    "SELECT shard, replica_id, generation, term, vote, commit_index, truncated_index,"
    " truncated_term, since_batch, flushed_batch FROM shards ORDER BY shard"
)


class LogStore:
    """The Raft log that all shards of a node share on disk. Call `recover` first, and only once."""

    def __init__(
        self,
        path: str,
        identity_if_new: LogIdentity,
        codec: RecordCodec,
        options: LogOptions = LOG_OPTIONS,
    ) -> None:
        """Open or create the Raft log at `path`.

        `identity_if_new` names the data directory and cluster that a new log belongs to. An
        existing log keeps its own identity, so the caller should check that `self.notes.identity`
        is the expected one.

        Raises `StorageError` if the file cannot be opened or has an unsupported format.
        """
        self.path = path
        self.notes = LogNotes(path, identity_if_new, options)
        self._file = self.notes.file
        self._codec = codec
        self._options = options
        self._rows: dict[int, ShardRow] = {}
        self._spans: dict[int, ShardSpans] = {}
        self._counts = BatchCounts()
        self._dead: deque[int] = deque()
        self._large: dict[int, int] = {}
        """The sizes of the large rows written since startup, as `{row number: bytes}`. Log cleanup
        uses them to avoid deleting too many bytes in one transaction."""
        self._next_batch = 0

    # --- start --------------------------------------------------------------------------------

    def recover(self) -> dict[int, RecoveredShard]:
        """Read the log at startup, and return each shard's Raft state and entries. Call this once,
        before any other method.

        Raises `StorageCorrupt`, naming the row, if a row is damaged or entries are missing.
        """
        self._file.check_usable()
        if self._next_batch:
            raise RuntimeError("the log was recovered already")
        try:
            found = read_log(self._file.database, self.path, self._codec)
        except (
            apsw.Error,
            StorageError,
            TypeError,
            ValueError,
        ) as error:  # the last two: rows with impossible values
            raise self._file.fail("recover", error) from error
        self._rows, self._spans, self._counts = found.rows, found.spans, found.counts
        self._dead.extend(found.dead)
        self._next_batch = found.next_batch
        return found.shards

    def begin_cluster(self, cluster_id: str) -> None:
        """Record the id of a new cluster that this node is founding. It becomes durable with the
        next commit. Raises `ValueError` if the node already belongs to a cluster."""
        self._file.check_usable()
        if self._rows or self.notes.shards is not None:
            raise ValueError("this store already belongs to a cluster")
        self.notes.note_cluster(cluster_id)

    def adopt_cluster(self, cluster_id: str, shards: int) -> None:
        """Durably record the id and the number of shards of the cluster that this node has joined.
        Raises `ValueError` if the node already hosts replicas, and `StorageError` if the write
        fails."""
        self._file.check_usable()
        if self._rows:
            raise ValueError("a store that holds shards cannot change its cluster")
        self.notes.note_cluster(cluster_id)
        self.notes.note_shards(shards)
        self.commit()

    def reread(self, shard: int) -> RecoveredShard:
        """Read one shard's Raft state and entries from the disk again, in order to restart its
        replica. Raises `StorageError`."""
        self._file.check_usable()
        row = self._row(shard)
        records = [self._read(batch, slot) for batch, slot in self._spans[shard].with_entries()]
        state = row.hard_state
        for record in records:
            found = self._codec.hard_state(record)
            state = state if found is None else state.merged(found)
        return RecoveredShard(
            row.replica_id, row.generation, state, row.truncated_index, row.truncated_term, records
        )

    # --- writing: bound on the event loop, made durable by `seal` and a sync --------------------

    def append(self, records: Sequence[ShardRecord]) -> None:
        """Append to the Raft logs of several shards, without committing yet. `records` are (shard,
        encoded write) pairs. A shard may appear more than once, with its writes in order.

        Raises `ValueError`, before changing anything, if a shard is unknown or a write is empty or
        out of sequence. Raises `StorageError` if the database fails.
        """
        self._file.check_usable()
        checked = self._checked(records)
        if any(last_index for _, last_index, _ in checked):
            self.notes.note_written()
        number = self._next_batch
        row = pack_batch(
            number, [(shard, self._rows[shard].replica_id, record) for shard, record in records]
        )
        self._file.bind("INSERT INTO batches VALUES(?,?)", (number, row))
        self._next_batch += 1
        if len(row) > DELETED_BYTES_PER_COMMIT // DELETES_PER_COMMIT:
            self._large[number] = len(row)
        self._counts.add(number, len(records))
        for slot, ((shard, _record), bounds) in enumerate(zip(records, checked, strict=True)):
            if freed := self._spans[shard].append(number, slot, bounds):
                self._release(freed)

    def truncate(self, shard: int, index: int, term: int, hard_state: HardState) -> None:
        """Drop a shard's Raft log entries up to and including `index`, as part of the next database
        commit.

        The entries must already be applied to the shard's database and fsynced.

        Args:
            term: The term of the entry at `index`.
            hard_state: The replica's current term, vote and commit index, whether saved yet or not.

        Raises:
            ValueError: `hard_state` is outdated, or `index` is past the end of the log.
        """
        self._file.check_usable()
        row, spans = self._row(shard), self._spans[shard]
        if index > spans.last_index:
            raise ValueError(
                f"cannot truncate shard {shard} to {index}: its log ends at {spans.last_index}"
            )
        if row.hard_state.merged(hard_state) != hard_state:
            raise ValueError(
                f"hard state {tuple(hard_state)} of shard {shard} is older than"
                f" {tuple(row.hard_state)}"
            )
        # If the log is already truncated this far, only the hard state is saved.
        if index <= row.truncated_index:
            index, term = row.truncated_index, row.truncated_term
        newest = self._next_batch - 1
        # If the whole log is truncated, `since_batch` makes recovery ignore all earlier records of
        # the shard. Otherwise overwritten entries could come back: they may survive in a batch that
        # other shards need, after the record that overwrote them has been deleted (P5).
        since = newest if index == spans.last_index else row.since_batch
        # The hard state is saved again, because the dropped records may hold its only copy (P7).
        self._write_row(
            shard, ShardRow(row.replica_id, row.generation, hard_state, index, term, since, newest)
        )
        self._release(spans.truncate(index))

    def install(
        self,
        shard: int,
        replica_id: int,
        generation: str,
        hard_state: HardState,
        index: int,
        term: int,
    ) -> None:
        """Reset a shard's Raft log, for a new replica or after receiving a snapshot. The empty log
        continues after `index` and `term`. The reset takes effect atomically with the next database
        commit.

        `generation` identifies the shard's new database file. That file must already be fsynced,
        with all entries up to `index` applied (rule P6 in docs/internals/architecture.md).
        """
        self._file.check_usable()
        self.notes.note_written()
        newest = self._next_batch - 1
        row = ShardRow(replica_id, generation, hard_state, index, term, newest, newest)
        self._write_row(shard, row)
        before = self._spans.get(shard)
        self._spans[shard] = ShardSpans(index)
        if before is not None:
            self._release(before.batches())

    def remove(self, shard: int) -> None:
        """Delete a shard's entries and Raft state from the log, effective with the next commit.
        Unknown shards are ignored."""
        self._file.check_usable()
        if self._rows.pop(shard, None) is None:
            return
        self._file.bind("DELETE FROM shards WHERE shard=?", (shard,))
        self._release(self._spans.pop(shard).batches())

    def seal(self) -> int:
        """Commit the pending writes without waiting for the disk, and return a handle to SQLite's
        WAL file.

        The caller must fsync that file (`Worker.sync`) and then call `synced` before using the log
        again. Raises `StorageError` on failure, after which the log is unusable.
        """
        self._file.check_usable()
        if self._file.has_open_transaction:
            self._delete_dead(DELETES_PER_COMMIT, DELETED_BYTES_PER_COMMIT)
        return self._file.seal()

    def synced(self, error: BaseException | None = None) -> None:
        """Tell the log that the fsync of its last commit has finished, so that it accepts writes
        again.

        If the fsync failed, pass its `error`. This then raises `StorageError`, and the log becomes
        unusable.
        """
        self._file.synced(error)

    def commit(self) -> None:
        """Commit the pending writes and block until they are fsynced. Raises `StorageError`."""
        self._file.sync(self.seal())

    # --- reading ------------------------------------------------------------------------------

    def last_index(self, shard: int) -> int:
        """Return the index of the last entry in a shard's Raft log. Deleting old entries to save
        space does not change it, even if none remain."""
        return self._spans[shard].last_index

    # --- maintenance --------------------------------------------------------------------------

    @property
    def wants_checkpoint(self) -> bool:
        """Whether the WAL has reached the size at which a checkpoint is due."""
        return self._file.wal_bytes >= self._options.wal_bytes_max

    def checkpoint(self) -> None:
        """Run a SQLite WAL checkpoint on the Raft log. It may be called from any thread, but only
        between commits."""
        self._file.checkpoint()

    def scrub(self) -> None:
        """Check the Raft log for corruption, and raise `StorageError` if there is any. Also update
        the backup copy of the node's identity.

        Any thread may call this, but not while the log is being written.
        """
        self._file.scrub()
        self.notes.copy_identity()

    def sync_mark(self) -> None:
        """Fsync `log.db-mark`, a small file that counts the Raft log's commits so that lost ones
        can be detected. This is safe to call from a worker thread at any time. Raises
        `StorageError`."""
        try:
            self._file.mark.sync()
        except (apsw.Error, OSError) as error:
            raise storage_error(self.path, "sync the mark", error) from error

    @property
    def is_mark_synced(self) -> bool:
        """Whether the Raft log's commit counter has been fsynced since it last changed.

        The counter is kept in a separate file, `log.db-mark`, so that a restarting node can tell
        whether its log database has lost commits.
        """
        return self._file.mark.is_synced

    def vacuum(self) -> None:
        """Wipe deleted entries from the Raft log's files, so that no erased chat can be recovered
        from them.

        This copies all remaining entries through memory, so first truncate every shard's log and
        commit. It may run on any thread, but only between commits.
        """
        self._file.vacuum(lambda: self._delete_dead(1024))

    def close(self) -> None:
        """Close the Raft log, discarding uncommitted changes. Closing twice is harmless."""
        self._file.close()

    # --- helpers, in calling order ------------------------------------------------------------

    def _read(self, batch: int, slot: int) -> bytes:
        try:
            row = self._file.execute("SELECT records FROM batches WHERE batch=?", (batch,)).get
            return unpack_batch(batch, row)[slot][2]
        except (apsw.Error, ValueError, TypeError) as error:
            raise self._file.fail(f"read batch {batch}", error) from error

    def _checked(self, records: Sequence[ShardRecord]) -> list[RecordBounds]:
        ends: dict[int, int] = {}
        checked = []
        for shard, record in records:
            bounds = self._codec.bounds(record)
            spans = self._spans.get(shard)
            if spans is None:
                raise ValueError(f"shard {shard} has no replica in this log")
            ends[shard] = check_follows(ends.get(shard, spans.last_index), bounds)
            if bounds[1] and bounds[0] <= self._rows[shard].truncated_index:
                raise ValueError(
                    f"entries of shard {shard} from {bounds[0]} on would void truncated ones"
                )
            checked.append(bounds)
        return checked

    def _row(self, shard: int) -> ShardRow:
        row = self._rows.get(shard)
        if row is None:
            raise ValueError(f"shard {shard} has no replica in this log")
        return row

    def _write_row(self, shard: int, row: ShardRow) -> None:
        state = row.hard_state
        values = (
            shard,
            signed(row.replica_id),
            row.generation,
            state.term,
            signed(state.vote),
            state.commit,
        )
        points = (row.truncated_index, row.truncated_term, row.since_batch, row.flushed_batch)
        self._file.bind(
            "INSERT OR REPLACE INTO shards VALUES(?,?,?,?,?,?,?,?,?,?)", values + points
        )
        self._rows[shard] = row

    def _release(self, batches: Sequence[int]) -> None:
        self._dead.extend(batch for batch in batches if self._counts.release(batch))

    def _delete_dead(self, batches_max: int, bytes_max: float = math.inf) -> bool:
        """Delete rows of the Raft log that no shard needs any more, without committing. Stop after
        `batches_max` rows or about `bytes_max` bytes, and return whether anything was deleted."""
        dead: list[tuple[int]] = []
        for batch in islice(self._dead, batches_max):
            dead.append((batch,))
            if (bytes_max := bytes_max - self._large.pop(batch, 0)) <= 0:
                break
        if dead:
            self._file.bind_many("DELETE FROM batches WHERE batch=?", dead)
        for _ in dead:
            self._dead.popleft()
        return bool(dead)


@dataclass(slots=True)
class FoundLog:
    """The result of reading the log at startup: its in-memory index, and each shard's recovered
    Raft state."""

    rows: dict[int, ShardRow] = field(default_factory=dict)
    spans: dict[int, ShardSpans] = field(default_factory=dict)
    counts: BatchCounts = field(default_factory=BatchCounts)
    dead: list[int] = field(default_factory=list)
    next_batch: int = 1
    shards: dict[int, RecoveredShard] = field(default_factory=dict)


def signed(number: int) -> int:
    """Convert a number in [0, 2**64) to the signed 64-bit integer that SQLite stores."""
    return number - (1 << 64) if number >= 1 << 63 else number


def unsigned(number: int) -> int:
    """Convert a signed 64-bit integer from SQLite back to a number in [0, 2**64)."""
    return number + (1 << 64) if number < 0 else number


def read_log(database: apsw.Connection, path: str, codec: RecordCodec) -> FoundLog:
    """Read the whole Raft log from disk, and return each shard's state and entries. Raises
    `StorageCorrupt` if the log is damaged, and `apsw.Error` if SQLite fails."""
    found = FoundLog()
    for shard, replica_id, generation, term, vote, commit, *points in database.execute(_SHARDS):
        state = HardState(term, unsigned(vote), commit)
        found.rows[shard] = row = ShardRow(unsigned(replica_id), generation, state, *points)
        found.spans[shard] = ShardSpans(row.truncated_index)
        found.next_batch = max(found.next_batch, row.since_batch + 1, row.flushed_batch + 1)
    stored: list[_FoundRecord] = []
    numbers: list[int] = []
    for number, row_bytes in database.execute("SELECT batch, records FROM batches ORDER BY batch"):
        numbers.append(number)
        try:
            stored += _read_batch(found.rows, number, row_bytes, codec)
        except (BatchDamaged, ValueError) as error:
            raise StorageCorrupt(path, f"recover batch {number}", error) from error
    # This must precede the check for gaps in `_index`. Gaps among overwritten records (P5) are
    # normal, because some of them may already be deleted.
    _mark_needed(stored, found.rows)
    _index(found, stored, path)
    needed = {record.batch for record in stored if record.needed}
    found.dead = [number for number in numbers if number not in needed]
    found.next_batch = max(found.next_batch, numbers[-1] + 1 if numbers else 1)
    for shard, row in found.rows.items():
        found.shards[shard] = _recovered(shard, row, stored, codec, path)
    return found


@dataclass(slots=True)
class _FoundRecord:
    """One shard's write to the Raft log, as read back from disk at startup.

    A write can hold several log entries. `first` and `last` give the index range of those that are
    still needed, or are both 0 if none are.
    """

    batch: int
    slot: int
    shard: int
    first: int
    last: int
    has_state: bool
    data: bytes
    holds_newest_state: bool = False

    @property
    def needed(self) -> bool:
        return bool(self.last) or self.holds_newest_state


def _read_batch(
    rows: dict[int, ShardRow], number: int, row_bytes: bytes, codec: RecordCodec
) -> list[_FoundRecord]:
    stored: list[_FoundRecord] = []
    for slot, (shard, replica_id, record) in enumerate(unpack_batch(number, row_bytes)):
        row = rows.get(shard)
        if row is None or number <= row.since_batch:
            # The replica was removed or replaced in a committed transaction.
            continue
        if replica_id != row.replica_id:
            raise BatchDamaged(
                f"shard {shard} has replica {row.replica_id}, the record is of {replica_id}"
            )
        first, last, has_state = codec.bounds(record)
        if last <= row.truncated_index:
            first = last = 0
        # `truncate` stored a newer hard state in the row.
        has_state = has_state and number > row.flushed_batch
        stored.append(_FoundRecord(number, slot, shard, first, last, has_state, record))
    return stored


def _mark_needed(stored: list[_FoundRecord], rows: dict[int, ShardRow]) -> None:
    """Mark which of the Raft log records read at startup are still needed. Modifies `stored` in
    place.

    A record is needed if it holds its shard's latest term and vote, or any log entry that has not
    been truncated or overwritten.
    """
    first_valid: dict[int, int] = {}
    has_newest: set[int] = set()
    for record in reversed(stored):
        shard = record.shard
        if record.has_state and shard not in has_newest:
            has_newest.add(shard)
            record.holds_newest_state = True
        if record.last:
            limit = first_valid.get(shard, record.last + 1)
            first_valid[shard] = min(limit, record.first)
            last = min(record.last, limit - 1)
            if last < record.first or last <= rows[shard].truncated_index:
                record.first = record.last = 0
            else:
                record.last = last


def _index(found: FoundLog, stored: list[_FoundRecord], path: str) -> None:
    for record in stored:
        if not record.needed:
            continue
        spans = found.spans[record.shard]
        bounds = (record.first, record.last, record.has_state)
        try:
            check_follows(spans.last_index, bounds)
        except ValueError as error:
            raise StorageCorrupt(
                path, f"recover batch {record.batch}, shard {record.shard}", error
            ) from error
        found.counts.add(record.batch)
        spans.append(record.batch, record.slot, bounds)


def _recovered(
    shard: int, row: ShardRow, stored: list[_FoundRecord], codec: RecordCodec, path: str
) -> RecoveredShard:
    state = row.hard_state
    mine = [record for record in stored if record.shard == shard]
    for record in mine:
        newest = codec.hard_state(record.data) if record.holds_newest_state else None
        if newest is not None:
            try:
                state = state.merged(newest)
            except ValueError as error:
                raise StorageCorrupt(path, f"recover shard {shard}", error) from error
    entries = [record.data for record in mine if record.last]
    return RecoveredShard(
        row.replica_id, row.generation, state, row.truncated_index, row.truncated_term, entries
    )
