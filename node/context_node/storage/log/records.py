"""The on-disk format of the Raft log, which all shards on a node share.

A *record* is one write by one shard, such as new log entries. A *batch* is a database row that
holds several records, in this little-endian layout:

    header:       crc32 (u32), format (u8), number of records (u16)
    each record:  shard (u32), replica id (u64), length (u32), data

The checksum also covers the row's number, to detect misplaced rows. A batch can be deleted once no
shard needs its records.
"""

import struct
import zlib
from array import array
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from context_node.raft import (
    CorruptRecord,
    HardState,
    LoggedEntry,
    RecordBounds,
    record_bounds,
    unpack_log_record,
)

ShardRecord = tuple[int, bytes]
"""One write to append to the Raft log: (shard number, encoded entries and Raft state). It is a
plain tuple for speed."""

SCHEMA = """
CREATE TABLE meta(key TEXT PRIMARY KEY, value) WITHOUT ROWID;
CREATE TABLE batches(batch INTEGER PRIMARY KEY, records BLOB NOT NULL);
CREATE TABLE shards(
    shard INTEGER PRIMARY KEY, replica_id INTEGER NOT NULL, generation TEXT NOT NULL,
    term INTEGER NOT NULL, vote INTEGER NOT NULL, commit_index INTEGER NOT NULL,
    truncated_index INTEGER NOT NULL, truncated_term INTEGER NOT NULL,
    since_batch INTEGER NOT NULL, flushed_batch INTEGER NOT NULL);
"""

FORMAT = 1
RECORDS_MAX = 0x7FFF
"""The maximum number of Raft log writes that can be combined into one database row. The limit
exists because a write's position in its row is kept in 15 bits."""

_HEADER = struct.Struct("<IBH")
_RECORD = struct.Struct("<IQI")
_NUMBER = struct.Struct("<Q")

Record = tuple[int, int, bytes]
"""One replica's write to the Raft log: (32-bit shard number, 64-bit replica id, encoded entries and
Raft state). Both numbers are unsigned."""

_COMPACT_AFTER: Final = 1024

NOTHING: Final[Sequence[int]] = ()


@dataclass(frozen=True, slots=True)
class LogIdentity:
    """Says which data directory and cluster a Raft log belongs to. `store_uuid` is the directory's
    random id, and `created_ms` is Unix time."""

    store_uuid: str
    cluster_id: str
    created_ms: int


@dataclass(frozen=True, slots=True)
class RecordCodec:
    """Functions that inspect an encoded record of the Raft log.

    `bounds` returns the range of log entries in the record. `hard_state` returns the term, vote and
    commit index, or None if the record has none.
    """

    bounds: Callable[[bytes], RecordBounds]
    hard_state: Callable[[bytes], HardState | None]


RAFT_RECORDS = RecordCodec(
    bounds=record_bounds, hard_state=lambda record: unpack_log_record(record).hard_state
)
"""The functions with which the log store decodes Raft log records. They are passed in so that tests
can use a simpler format."""


@dataclass(frozen=True, slots=True)
class RecoveredShard:
    """A replica's Raft state and log entries as read from the disk, from which the replica is
    started."""

    replica_id: int
    generation: str
    """The random id in the name of the replica's database file, `state/SHARD-GENERATION.db`."""
    hard_state: HardState
    """The replica's latest Raft term, vote and commit index. These take precedence over the values
    found in its log records."""
    truncated_index: int
    truncated_term: int
    """The term of entry `truncated_index`, the last entry that was dropped from the start of the
    Raft log."""
    records: list[bytes]
    """The shard's Raft log as read from disk, in encoded batches of entries. Replay them in order:
    where batches overlap, the later one replaces the rest of the log. Any entries up to
    `truncated_index` are obsolete."""


@dataclass(frozen=True, slots=True)
class ShardRow:
    """A row of the `shards` table in the Raft log's database. After a restart, it tells a replica
    which database file to open and where its log begins."""

    replica_id: int
    generation: str
    hard_state: HardState
    truncated_index: int
    truncated_term: int
    # Recovery ignores all of the shard's records in batches up to this number.
    since_batch: int
    # Recovery ignores the shard's terms and votes in batches up to this number, because
    # `hard_state` supersedes them (P7).
    flushed_batch: int


class BatchDamaged(ValueError):
    """A row of the Raft log is corrupt: its checksum or its structure is wrong."""


def pack_batch(number: int, records: Sequence[Record]) -> bytes:
    """Encode several writes to the Raft log as one checksummed database row, whose row number is
    `number`. Raises `ValueError` if `records` is empty or longer than `RECORDS_MAX`."""
    if not 0 < len(records) <= RECORDS_MAX:
        raise ValueError(f"a batch holds 1 to {RECORDS_MAX} records, not {len(records)}")
    pieces = [b""]
    for shard, replica_id, record in records:
        pieces.append(_RECORD.pack(shard, replica_id, len(record)))
        pieces.append(record)
    pieces[0] = _HEADER.pack(0, FORMAT, len(records))[4:]
    body = b"".join(pieces)
    return _checksum(number, body).to_bytes(4, "little") + body


def unpack_batch(number: int, row: bytes) -> list[Record]:
    """Decode a database row of the Raft log into the writes that it holds, in order. `number` is
    the row's number, which its checksum covers. Raises `BatchDamaged` if the row is corrupt."""
    if len(row) < _HEADER.size:
        raise BatchDamaged(f"batch {number} has only {len(row)} bytes, fewer than its header")
    checksum, version, count = _HEADER.unpack_from(row)
    if checksum != _checksum(number, memoryview(row)[4:]):
        raise BatchDamaged(f"batch {number} does not match its checksum")
    if version != FORMAT:
        raise BatchDamaged(f"batch {number} has format {version}; this version reads {FORMAT}")
    records: list[Record] = []
    offset = _HEADER.size
    for _ in range(count):
        if offset + _RECORD.size > len(row):
            raise BatchDamaged(f"batch {number} ends inside a record")
        shard, replica_id, length = _RECORD.unpack_from(row, offset)
        offset += _RECORD.size
        records.append((shard, replica_id, row[offset : offset + length]))
        offset += length
    if offset != len(row):
        raise BatchDamaged(f"batch {number} has {len(row)} bytes, but its records need {offset}")
    return records


def check_follows(last_index: int, bounds: RecordBounds) -> int:
    """Check that a write can be appended to a Raft log that ends at `last_index`, and return the
    log's new last index. `bounds` has the indexes of the write's first and last entries.

    Raises `ValueError` if the write is empty or would leave a gap.
    """
    first, last, has_hard_state = bounds
    if not last:
        if not has_hard_state:
            raise ValueError("a record holds neither entries nor a hard state")
        return last_index
    if not 0 < first <= last or first > last_index + 1:
        raise ValueError(f"entries {first} to {last} do not follow entry {last_index}")
    return last


class BatchCounts:
    """Reference counts for the database rows (batches) of the Raft log. Each row holds writes from
    several shards, and can be deleted only when none of those writes is needed any more."""

    def __init__(self) -> None:
        self._base = 0
        self._counts = array("H")
        self._oldest = 0

    def add(self, batch: int, records: int = 1) -> None:
        """Note that row number `batch` of the Raft log's table holds this many more `records` that
        are still needed. This keeps the row from being deleted.

        Call this in ascending order of rows.
        """
        if not self._counts:
            self._base = self._oldest = batch
        missing = batch + 1 - self._base - len(self._counts)
        if missing > 0:
            self._counts.extend([0] * missing)
        self._counts[batch - self._base] += records

    def release(self, batch: int) -> bool:
        """Decrement the reference count of the database row numbered `batch`, and return whether
        the row can now be deleted.

        A row holds several Raft log writes. Call this when one of them is no longer needed.
        """
        location = batch - self._base
        self._counts[location] -= 1
        if self._counts[location]:
            return False
        self._forget_released()
        return True

    def _forget_released(self) -> None:
        """Stop tracking the oldest rows of the Raft log that no shard needs any more, to free
        memory."""
        end = self._base + len(self._counts)
        while self._oldest < end and self._counts[self._oldest - self._base] == 0:
            self._oldest += 1
        released = self._oldest - self._base
        # Deleting from the front copies the array, so wait until more than half is unused.
        if released > _COMPACT_AFTER and released * 2 > len(self._counts):
            del self._counts[:released]
            self._base = self._oldest


class ShardSpans:
    """An in-memory index of which database rows hold one shard's Raft log.

    All shards on a node store their logs in the same database. Methods that discard log entries
    return the affected row numbers, oldest first, so that the caller can delete rows that are no
    longer used.
    """

    def __init__(self, last_index: int) -> None:
        self.last_index = last_index
        self._start = 0
        self._locations = array("q")  # batch << 16 | slot << 1 | has hard state
        self._firsts = array("q")
        self._lasts = array("q")

    def __len__(self) -> int:
        return len(self._locations) - self._start

    def append(self, batch: int, slot: int, bounds: RecordBounds) -> Sequence[int]:
        """Remember where in the database a new record (a run of Raft log entries) is stored.

        If the record replaces earlier records, return their database row numbers.

        Args:
            batch: The number of the row that holds the record.
            slot: The record's position among the records in that row.
            bounds: Its range of log indexes, already validated by `check_follows`.
        """
        first, last, has_hard_state = bounds
        # A record replaces all earlier entries from its first index on (P5).
        freed = self._cut_from(first) if last and first <= self.last_index else NOTHING
        if last:
            self.last_index = last
        self._locations.append(batch << 16 | slot << 1 | has_hard_state)
        self._firsts.append(first)
        self._lasts.append(last)
        return freed

    def truncate(self, index: int) -> list[int]:
        """Forget the shard's Raft log entries up to `index`, and return the numbers of the database
        rows that held them. A record that also has entries after `index` is kept whole.

        Those rows may also hold the only copy of Raft's current term and vote. The caller must save
        both before deleting the rows.
        """
        freed: list[int] = []
        start, end = self._start, len(self._locations)
        while start < end and self._lasts[start] <= index:
            freed.append(self._locations[start] >> 16)
            start += 1
        self._start = start
        self.last_index = max(self.last_index, index)
        # Deleting from the front copies the arrays, so wait until more than half is unused.
        if start > _COMPACT_AFTER and start * 2 > end:
            for column in (self._locations, self._firsts, self._lasts):
                del column[:start]
            self._start = 0
        return freed

    def batches(self) -> list[int]:
        """Return the numbers of the database rows that hold this shard's Raft log, oldest first. A
        number may appear more than once."""
        return [location >> 16 for location in self._locations[self._start :]]

    def with_entries(self) -> Iterator[tuple[int, int]]:
        """Yield where this shard's Raft log entries are stored, oldest first.

        Each database row of the log holds several records, so a location is `(row number, index of
        the record in that row)`.
        """
        for at in range(self._start, len(self._locations)):
            if self._lasts[at]:
                yield self._locations[at] >> 16, (self._locations[at] & 0xFFFF) >> 1

    def _cut_from(self, first: int) -> list[int]:
        """Forget the shard's Raft log entries from index `first` on, because a new leader is
        overwriting them.

        Returns the SQLite row number of each record that is no longer needed. A record that also
        holds earlier entries, or a term and vote, is kept. Other shards may still use the same
        rows, so the caller must only decrement each row's reference count.
        """
        freed: list[int] = []
        kept: list[tuple[int, int, int]] = []
        while len(self) and (self._lasts[-1] >= first or not self._lasts[-1]):
            location, low, high = self._locations.pop(), self._firsts.pop(), self._lasts.pop()
            if high and low < first:
                kept.append((location, low, first - 1))
                break
            # The record also holds a term and vote, so it is kept without its entries.
            if location & 1:
                kept.append((location, 0, 0))
            else:
                freed.append(location >> 16)
        for location, low, high in reversed(kept):
            self._locations.append(location)
            self._firsts.append(low)
            self._lasts.append(high)
        freed.reverse()
        return freed


def _checksum(number: int, body: bytes | memoryview) -> int:
    return zlib.crc32(body, zlib.crc32(_NUMBER.pack(number)))


def read_entries(replica: RecoveredShard) -> list[LoggedEntry]:
    """Decode a replica's Raft log entries, whether committed or not. If some are corrupt, return
    only those before the damage."""
    entries: list[LoggedEntry] = []
    with suppress(CorruptRecord):
        for record in replica.records:
            found = unpack_log_record(record).entries
            found = [entry for entry in found if entry[0] > replica.truncated_index]
            if found:
                entries[found[0][0] - replica.truncated_index - 1 :] = found
    return entries
