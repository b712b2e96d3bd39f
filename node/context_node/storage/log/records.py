"""The format of the Raft log on disk, and its index in memory.

A *record* has one shard's new entries, its term and vote, or both. A *batch* is one database row
with the records of several shards. Its layout, little-endian: crc32 (u32), format (u8), count
(u16); then for each record shard (u32), replica id (u64), length (u32) and the record's bytes. The
checksum covers the rest of the row and the batch's number, so that a row under a wrong number is
detected.

Invariant: `unpack_batch(n, pack_batch(n, records)) == records`. Any other bytes raise
`BatchDamaged`.

The index says which batch holds which entries of which shard. Its invariants:
- A shard's records are in the order of their batches, and their entries ascend without gaps.
- A batch may be deleted exactly when none of its records is needed.
- A record takes about 25 bytes and a batch 2 bytes, so a hundred thousand small batches take a few
  MiB.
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
"""(shard, packed Raft record) to append to the log. It is a plain tuple for speed."""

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
"""Maximum number of Raft records in one row of the log. The in-memory index has 15 bits for a
record's position in its row."""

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
    """Functions that read a log record's range of entries, and its Raft hard state if it has
    one."""

    bounds: Callable[[bytes], RecordBounds]
    hard_state: Callable[[bytes], HardState | None]


RAFT_RECORDS = RecordCodec(
    bounds=record_bounds, hard_state=lambda record: unpack_log_record(record).hard_state
)
"""The codec for real Raft records. Tests of the log store use simpler records."""


@dataclass(frozen=True, slots=True)
class RecoveredShard:
    """A replica's Raft state and log entries as read from the disk, from which the replica is
    started."""

    replica_id: int
    generation: str
    """The random id in the file name of the replica's state database."""
    hard_state: HardState
    """The replica's newest term, vote and commit index. They take precedence over any copies inside
    `records`."""
    truncated_index: int
    truncated_term: int
    """Index and term of the newest entry that was truncated."""
    records: list[bytes]
    """The replica's encoded log writes, oldest first. The first may include entries that are
    already truncated. Where two overlap, the later one replaces all entries from its first index
    on."""


@dataclass(frozen=True, slots=True)
class ShardRow:
    """What the Raft log stores about a shard besides its entries: the replica's id and database
    file, how far its log is truncated, and its term and vote at that time (P7).

    The log's entries are written in numbered batches. At startup, the shard's records in batches up
    to `since_batch` are ignored as obsolete, and so are its terms and votes in batches up to
    `flushed_batch`.
    """

    replica_id: int
    generation: str
    hard_state: HardState
    truncated_index: int
    truncated_term: int
    since_batch: int
    flushed_batch: int


class BatchDamaged(ValueError):
    """A row of the Raft log is corrupt: its checksum or its structure is wrong."""


def pack_batch(number: int, records: Sequence[Record]) -> bytes:
    """Encode Raft records as one row of the log, with a checksum that also covers the row's
    `number`. Raises `ValueError` for no records or more than `RECORDS_MAX`."""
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
    """Return the records of batch `number` in their original order. Raises `BatchDamaged`."""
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
    """Check that a new record can follow a Raft log that ends at `last_index`, and return the log's
    new last index. `bounds` has the indexes of the record's first and last entries.

    Raises `ValueError` if the record is empty or would leave a gap.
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
    """Reference counts for the rows (batches) of the Raft log. A row holds records of several
    shards, and can be deleted once none of them is needed."""

    def __init__(self) -> None:
        self._base = 0
        self._counts = array("H")
        self._oldest = 0

    def add(self, batch: int, records: int = 1) -> None:
        """Raise the reference count of the log row `batch` by `records`. Rows must be added in
        ascending order."""
        if not self._counts:
            self._base = self._oldest = batch
        missing = batch + 1 - self._base - len(self._counts)
        if missing > 0:
            self._counts.extend([0] * missing)
        self._counts[batch - self._base] += records

    def release(self, batch: int) -> bool:
        """Lower the reference count of the log row `batch` by one. Returns whether it has reached
        zero, so that the row can be deleted."""
        location = batch - self._base
        self._counts[location] -= 1
        if self._counts[location]:
            return False
        self._forget_released()
        return True

    def _forget_released(self) -> None:
        """Free the reference counts of the oldest log rows that are no longer needed. This copies
        the array, so it waits until there are many."""
        end = self._base + len(self._counts)
        while self._oldest < end and self._counts[self._oldest - self._base] == 0:
            self._oldest += 1
        released = self._oldest - self._base
        if released > _COMPACT_AFTER and released * 2 > len(self._counts):
            del self._counts[:released]
            self._base = self._oldest


class ShardSpans:
    """An in-memory index of the rows (batches) of the shared Raft log that hold one shard's
    records. Methods that drop records return the numbers of their rows, oldest first, so that
    unused rows can be deleted."""

    def __init__(self, last_index: int) -> None:
        self.last_index = last_index
        self._start = 0
        self._locations = array("q")  # batch << 16 | slot << 1 | has hard state
        self._firsts = array("q")
        self._lasts = array("q")

    def __len__(self) -> int:
        return len(self._locations) - self._start

    def append(self, batch: int, slot: int, bounds: RecordBounds) -> Sequence[int]:
        """Index a new Raft record, stored at position `slot` of the log row `batch`. Validate
        `bounds` with `check_follows` first.

        The record replaces all earlier entries from its first index on (P5). Returns the row
        numbers of the records that this makes obsolete.
        """
        first, last, has_hard_state = bounds
        freed = self._cut_from(first) if last and first <= self.last_index else NOTHING
        if last:
            self.last_index = last
        self._locations.append(batch << 16 | slot << 1 | has_hard_state)
        self._firsts.append(first)
        self._lasts.append(last)
        return freed

    def truncate(self, index: int) -> list[int]:
        """Drop the shard's oldest log records, until one has entries after `index`. Returns the
        numbers of the log rows that held them. The caller must save the term and vote
        separately."""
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
        """Return the number of the log row of each record that the shard still needs, oldest first.
        A row appears once for each such record."""
        return [location >> 16 for location in self._locations[self._start :]]

    def with_entries(self) -> Iterator[tuple[int, int]]:
        """Yield (log row number, position in the row) for each of the shard's records that still
        has needed entries, oldest first."""
        for at in range(self._start, len(self._locations)):
            if self._lasts[at]:
                yield self._locations[at] >> 16, (self._locations[at] & 0xFFFF) >> 1

    def _cut_from(self, first: int) -> list[int]:
        """Discard the shard's log entries from index `first` on, because a new leader overwrites
        them. Returns the row numbers of the records that are dropped. A record that also holds a
        term and vote is kept."""
        freed: list[int] = []
        kept: list[tuple[int, int, int]] = []
        while len(self) and (self._lasts[-1] >= first or not self._lasts[-1]):
            location, low, high = self._locations.pop(), self._firsts.pop(), self._lasts.pop()
            if high and low < first:
                kept.append((location, low, first - 1))
                break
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
    """Decode a replica's log entries, committed or not, up to the first damaged record."""
    entries: list[LoggedEntry] = []
    with suppress(CorruptRecord):
        for record in replica.records:
            found = unpack_log_record(record).entries
            found = [entry for entry in found if entry[0] > replica.truncated_index]
            if found:
                entries[found[0][0] - replica.truncated_index - 1 :] = found
    return entries
