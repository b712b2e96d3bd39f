"""The Raft log of all shards of a node: one SQLite database with one row and one fsync per batch.

Invariants
- After `commit` returns, or `synced` without an error, everything written before is on the disk,
  and `recover` finds it after any power failure (P1, P2, P12).
- Opening rewrites and syncs the WAL and then commits once. Recovered data is therefore durable
  before it is used (P9), also after a failed fsync that left clean-looking pages in memory (P10).
- A damaged batch stops the start. Nothing is skipped silently.
- A batch is deleted only when all its entries are below the truncation point of their shard or
  voided, and it holds no newest hard state. `truncate` writes the hard state in the same
  transaction (P7).

Threads: all calls run on the owner's thread, the event loop, except `checkpoint`, `vacuum` and
`close`, which a worker may run, and the sync between `seal` and `synced`. Rows are bound and
committed on the event loop, because a worker would wait for the interpreter lock at each of them.
Only the disk needs a thread, and that one runs no Python.

Recovery reads the whole log after a start. Only records that were given up are skipped: those of a
removed replica, of a shard's earlier data, and truncated or voided entries. Anything else that does
not fit raises `StorageCorrupt` with the number of the batch.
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
"""A commit stops deleting obsolete rows of the Raft log once it has deleted this many bytes. Large
rows are slow to delete, because SQLite overwrites them."""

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
        """Open the Raft log at `path`, or create it with the ids in `identity_if_new`. An existing
        log keeps its own ids, which the caller should check in `notes.identity`.

        Raises `StorageError`, also for a format that this version does not read.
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
        """The sizes of the large log rows written since the start, by row number. They are used to
        limit how many bytes one commit deletes."""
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
        """Set the id of the cluster that this node starts; durable with the next commit. Raises
        `ValueError` if the store has been in a cluster before."""
        self._file.check_usable()
        if self._rows or self.notes.shards is not None:
            raise ValueError("this store already belongs to a cluster")
        self.notes.note_cluster(cluster_id)

    def adopt_cluster(self, cluster_id: str, shards: int) -> None:
        """Durably record the id and the number of shards of the cluster that this node has joined.
        Raises `ValueError` if the log already has replicas, and `StorageError`."""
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
        """Add one batch of (shard, record) to the open transaction.

        A shard may occur several times, with its records in order. Raises `ValueError`, before any
        change, if a shard is unknown, a record is empty or its entries do not fit the log;
        otherwise `StorageError`.
        """
        self._file.check_usable()
        checked = self._checked(records)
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
        """Drop a shard's log entries up to `index`, whose term is `term`, with the next commit
        (P7). The shard's database must already be *fsynced* up to `index`.

        `hard_state` is the replica's current term, vote and commit index, durable or not. It is
        saved again, because the dropped records may hold its only copy. If the log is already
        truncated that far, only the hard state is saved. Raises `ValueError` for an index beyond
        the end of the log or an outdated hard state.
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
        if index <= row.truncated_index:
            index, term = row.truncated_index, row.truncated_term
        newest = self._next_batch - 1
        # After a truncation at the end of the log, no earlier record of the shard counts. Only
        # `since_batch` states this: the record that voided entries beyond the end may be deleted,
        # while the voided ones stay in a batch that other shards need (P5).
        since = newest if index == spans.last_index else row.since_batch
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
        """Point a shard's log at a new database file, for a new replica or a received snapshot. The
        switch takes effect atomically with the next commit (P6), and discards the shard's earlier
        entries and Raft state.

        `generation` is the random id in the file's name. The file must already be durable, and hold
        everything up to entry `index` of `term`.
        """
        self._file.check_usable()
        newest = self._next_batch - 1
        row = ShardRow(replica_id, generation, hard_state, index, term, newest, newest)
        self._write_row(shard, row)
        before = self._spans.get(shard)
        self._spans[shard] = ShardSpans(index)
        if before is not None:
            self._release(before.batches())

    def remove(self, shard: int) -> None:
        """Remove the replica of `shard` with the next commit. Unknown shards are ignored."""
        self._file.check_usable()
        if self._rows.pop(shard, None) is None:
            return
        self._file.bind("DELETE FROM shards WHERE shard=?", (shard,))
        self._release(self._spans.pop(shard).batches())

    def seal(self) -> int:
        """Commit the open transaction without an fsync, and return a handle of the WAL file. The
        caller must fsync it (`Worker.sync`) and call `synced` before it uses the log again. Raises
        `StorageError`, after which the log is unusable (P10)."""
        self._file.check_usable()
        if self._file.has_open_transaction:
            self._delete_dead(DELETES_PER_COMMIT, DELETED_BYTES_PER_COMMIT)
        return self._file.seal()

    def synced(self, error: BaseException | None = None) -> None:
        """Finish a commit after its fsync; everything written before is now durable. If the fsync
        failed, pass its `error`. This then raises `StorageError`, and the log is unusable (P10)."""
        self._file.synced(error)

    def commit(self) -> None:
        """Commit and sync in this thread. Raises `StorageError`."""
        self._file.sync(self.seal())

    # --- reading ------------------------------------------------------------------------------

    def last_index(self, shard: int) -> int:
        """Return the index of a shard's newest log entry, even if that entry has been truncated."""
        return self._spans[shard].last_index

    # --- maintenance --------------------------------------------------------------------------

    @property
    def wants_checkpoint(self) -> bool:
        """Whether the WAL has reached the size at which a checkpoint is due."""
        return self._file.wal_bytes >= self._options.wal_bytes_max

    def checkpoint(self) -> None:
        """Copy the WAL to the database file and restart it. Runs between commits; a worker may run
        it."""
        self._file.checkpoint()

    def scrub(self) -> None:
        """Check the log for corruption, and repair the node's identity file if it is damaged. Runs
        between commits, in any thread. Raises `StorageError`."""
        self._file.scrub()
        self.notes.copy_identity()

    def sync_mark(self) -> None:
        """Fsync the file that counts the log's durable commits. A worker may call this at any time.
        Raises `StorageError`."""
        try:
            self._file.mark.sync()
        except (apsw.Error, OSError) as error:
            raise storage_error(self.path, "sync the mark", error) from error

    @property
    def is_mark_synced(self) -> bool:
        """Whether the file that counts the log's durable commits has been fsynced since it last
        changed."""
        return self._file.mark.is_synced

    def vacuum(self) -> None:
        """Wipe truncated entries from the log's files. Call this between commits, in any thread.

        The remaining entries are rewritten in memory. So to wipe a purged context, first flush and
        truncate every shard and commit, which leaves the log nearly empty.
        """
        self._file.vacuum(lambda: self._delete_dead(1024))

    def close(self) -> None:
        """Close the files and discard changes that are not committed. May be repeated."""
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
        """Delete log rows that no shard needs any more, up to the given limits, in the open
        transaction. Returns whether there were any."""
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
    """Read the whole log. Raises `StorageCorrupt`, or `apsw.Error` for errors that SQLite finds."""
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
    """A log record of a current replica, found during recovery. `first` to `last` are its entries
    that are still needed, or both 0 if there are none."""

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
    """Mark which of the log records read at startup are still needed: those with entries that no
    later record has overwritten (P5), and the one with each shard's newest term and vote.

    Do this before checking the log for gaps. Gaps among overwritten records are normal, because
    some of them may already be deleted.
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
