"""The records of the log: their values and tables, their bytes in a batch, and their index.

A batch row has records of several shards under one checksum. Layout, little-endian: crc32 (u32),
format (u8), count (u16); then for each record shard (u32), replica id (u64), length (u32) and the
record's bytes. The checksum covers everything behind it and the number of the batch, so that a row
under a wrong number is detected.

Invariant: `unpack_batch(n, pack_batch(n, records)) == records`. Any other bytes raise
`BatchDamaged`.

The index in memory says which batch holds which entries of which shard. Its invariants:
- A shard's spans are in the order of their batches. The ranges of spans with entries ascend without
  gaps.
- A batch is dead, and may be deleted, exactly when none of its records is needed.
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
"""Maximum number of records in a batch: the log's index stores the slot of a record in 15 bits."""

_HEADER = struct.Struct("<IBH")
_RECORD = struct.Struct("<IQI")
_NUMBER = struct.Struct("<Q")

Record = tuple[int, int, bytes]
"""(shard in [0, 2**32), replica id in [0, 2**64), record as packed by the Raft binding)."""

_COMPACT_AFTER: Final = 1024

NOTHING: Final[Sequence[int]] = ()


@dataclass(frozen=True, slots=True)
class LogIdentity:
    """The identity of a log. `store_uuid` is random and unique to the data directory. `created_ms`
    is Unix time."""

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
    """A shard's replica as it is on the disk."""

    replica_id: int
    generation: str
    """The random id in the file name of the replica's state database."""
    hard_state: HardState
    """The replica's newest term, vote and commit index. Those in `records` are older or equal."""
    truncated_index: int
    truncated_term: int
    """Index and term of the newest entry that was truncated."""
    records: list[bytes]
    """Whole records with needed entries, in order. The first may begin at or below the truncated
    index. A later record voids earlier entries from its first index on."""


@dataclass(frozen=True, slots=True)
class ShardRow:
    """A shard's row: the hard state and truncation point of its last truncation (P7), and the
    batches that they cover.

    Records in batches up to `since_batch` belong to earlier data of the shard. Hard states in
    batches up to `flushed_batch` are older than this row's.
    """

    replica_id: int
    generation: str
    hard_state: HardState
    truncated_index: int
    truncated_term: int
    since_batch: int
    flushed_batch: int


class BatchDamaged(ValueError):
    """The bytes of a batch row differ from those that were written."""


def pack_batch(number: int, records: Sequence[Record]) -> bytes:
    """Return the row of batch `number`. Raises `ValueError` for no records or more than
    `RECORDS_MAX`."""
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
    """Return the last index after a record with `bounds` is added to a log that ends at
    `last_index`.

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
    """The number of needed records in each batch, from the oldest needed batch on."""

    def __init__(self) -> None:
        self._base = 0
        self._counts = array("H")
        self._oldest = 0

    def add(self, batch: int, records: int = 1) -> None:
        """Count `records` more needed records in `batch`, which is not older than any batch so
        far."""
        if not self._counts:
            self._base = self._oldest = batch
        missing = batch + 1 - self._base - len(self._counts)
        if missing > 0:
            self._counts.extend([0] * missing)
        self._counts[batch - self._base] += records

    def release(self, batch: int) -> bool:
        """Count one needed record less in `batch`. Returns whether that was the last one."""
        location = batch - self._base
        self._counts[location] -= 1
        if self._counts[location]:
            return False
        self._forget_released()
        return True

    def _forget_released(self) -> None:
        """Drop the counts below the oldest needed batch, many at a time."""
        end = self._base + len(self._counts)
        while self._oldest < end and self._counts[self._oldest - self._base] == 0:
            self._oldest += 1
        released = self._oldest - self._base
        if released > _COMPACT_AFTER and released * 2 > len(self._counts):
            del self._counts[:released]
            self._base = self._oldest


class ShardSpans:
    """An in-memory index of the batches that hold one shard's live log records. Methods that
    release records return their batch numbers, oldest first."""

    def __init__(self, last_index: int) -> None:
        self.last_index = last_index
        self._start = 0
        self._locations = array("q")  # batch << 16 | slot << 1 | has hard state
        self._firsts = array("q")
        self._lasts = array("q")

    def __len__(self) -> int:
        return len(self._locations) - self._start

    def append(self, batch: int, slot: int, bounds: RecordBounds) -> Sequence[int]:
        """Add the record in `slot` of `batch`. The caller has checked `bounds` with
        `check_follows`.

        The record voids all earlier entries from its first index on (P5).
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
        """Release the entries up to `index` and all hard states so far."""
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
        """The batch of every needed record, oldest first. A batch is repeated for each of its
        records."""
        return [location >> 16 for location in self._locations[self._start :]]

    def with_entries(self) -> Iterator[tuple[int, int]]:
        """(batch, slot) of every record with live entries, oldest first."""
        for at in range(self._start, len(self._locations)):
            if self._lasts[at]:
                yield self._locations[at] >> 16, (self._locations[at] & 0xFFFF) >> 1

    def _cut_from(self, first: int) -> list[int]:
        """Discard the entries from index `first` on, and return the batches of the released
        records. A record that also holds a hard state is kept."""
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
