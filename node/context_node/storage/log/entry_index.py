"""Index of the log in memory: which batch holds which entries of which shard.

Invariants
- A shard's spans are in the order of their batches. The ranges of spans with entries ascend without
  gaps.
- A batch is dead, and may be deleted, exactly when none of its records is needed.
- A record takes about 25 bytes and a batch 2 bytes, so a hundred thousand small batches take a few
  MiB.
"""

from array import array
from collections.abc import Iterator, Sequence
from typing import Final

from context_node.raft import RecordBounds

_COMPACT_AFTER: Final = 1024

NOTHING: Final[Sequence[int]] = ()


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
    """The needed records of one shard. Methods that release records return their batches, oldest
    first."""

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
        """Void the entries from `first` on. A voided record with a hard state is still needed for
        it."""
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
