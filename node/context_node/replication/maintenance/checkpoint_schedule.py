"""Decides which state databases are checkpointed now, so that the disk has a small steady load
instead of peaks.

A checkpoint writes and syncs a database's WAL, and all commits wait for the disk in the meantime.
Shards with similar load would all be due at the same moment. Therefore, from half of `bytes_max`
on, databases take turns: one turn for each half of `bytes_max` by which the WALs grow together,
which is just often enough. Nodes with the same shards take their turns at different moments.

Invariant: a database with `bytes_max` in its WAL is due.
"""

from collections.abc import Mapping, Sequence

WAL_BYTES_MIN = 256 << 10
"""Lowest limit of a WAL. Below it, checkpoints would cost much and free little."""

WAL_SHARE = 0.25
"""Size of all WALs together, at most, relative to that of their databases."""


def wal_limit(database_sizes: Sequence[int], bytes_max: int) -> int:
    """The `bytes_max` for databases of these sizes in bytes. It is lower while they are small, or
    their WALs would take more space than their data."""
    mean = sum(database_sizes) / max(1, len(database_sizes))
    return min(bytes_max, max(WAL_BYTES_MIN, int(mean * WAL_SHARE)))


class CheckpointSchedule:
    """`phase`, in [0, 1): offset of this node's turns from those of other nodes."""

    def __init__(self, phase: float = 0.0) -> None:
        self._phase = phase
        self._seen: dict[int, int] = {}
        self._share = 0.0
        """Growth of the WALs that has not led to a turn yet, in bytes. At most one turn is owed,
        however long no database was due."""
        self._has_begun = False

    def due(self, sizes: Mapping[int, int], bytes_max: int) -> list[int]:
        """Return the shards to checkpoint now, the largest first. `sizes`: WAL size of each
        shard. `bytes_max`: WAL size at which a database does not wait for its turn."""
        grown = sum([self._grown(shard, size) for shard, size in sizes.items()])
        self._seen = dict(sizes)
        turn = bytes_max // 2
        if not self._has_begun and max(sizes.values(), default=0) >= turn:
            self._has_begun = True
            self._share = (1 - self._phase) * turn
        elif self._has_begun:
            self._share += grown
        due = []
        for shard in sorted(sizes, key=sizes.__getitem__, reverse=True):
            if sizes[shard] < bytes_max and (sizes[shard] < turn or self._share < turn):
                break
            due.append(shard)
            self._share = max(0.0, self._share - turn)
        self._share = min(self._share, turn)
        return due

    def _grown(self, shard: int, size: int) -> int:
        before = self._seen.get(shard, 0)
        return size - before if size >= before else size
