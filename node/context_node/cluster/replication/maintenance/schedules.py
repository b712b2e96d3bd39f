"""Schedules three kinds of disk maintenance, so that the shards do not all run them at once.

A *flush* writes a shard's in-memory changes to SQLite. It blocks the event loop, so only a few
shards flush at a time.

A *checkpoint* copies SQLite's write-ahead log into the database file. It delays other writes, so
checkpoints are staggered across shards and nodes.

*Truncation* drops old Raft log entries, but only after their effects have been fsynced in the
database. A leader tries to keep the entries that its followers still need.
"""

from collections.abc import Mapping, Sequence

from context_node.cluster.replication.replica import Replica
from context_node.raft import HardState
from context_node.storage.log.log_store import LogStore

WAL_BYTES_MIN = 256 << 10
"""The lowest size limit for a SQLite write-ahead log (WAL).

A WAL is checkpointed when it reaches a limit that scales with database size. This floor keeps tiny
databases from being checkpointed constantly.
"""

WAL_SHARE = 0.25
"""How large a SQLite write-ahead log (WAL) may grow before it must be checkpointed, as a fraction
of the average size of the node's databases."""

KEPT_ENTRIES = 256
"""How many applied entries a replica keeps when it truncates its Raft log. They let a follower that
is slightly behind catch up without a full snapshot."""

KEPT_BYTES = 1 << 20
"""When a replica truncates its Raft log, it keeps some recent entries for followers that lag
behind. This is the approximate limit on their total size, which matters when entries contain
uploaded files."""


class FlushSchedule:
    """Decides when each shard writes its in-memory changes to its database, and spreads those
    writes evenly over time. A shard's changes are always written once they are `age_s` seconds old
    or have grown to `bytes_max`."""

    def __init__(self, age_s: float, bytes_max: int) -> None:
        self._age_s, self._bytes_max = age_s, bytes_max
        self._share = 0.0
        """How many shards may write their changes to the database ahead of schedule. This allowance
        grows steadily, like a token bucket, so that the shards do not all write at once."""
        self._looked_at = 0.0

    def due(self, waiting: Sequence[tuple[float, int]], now: float) -> list[int]:
        """Choose the shards that should write their changes to the database now. `waiting` has
        (time of the oldest unwritten change, unwritten bytes) for each shard. Returns indexes into
        `waiting`, the oldest first."""
        if not waiting:
            self._share = 0.0
            return []
        oldest = min(since for since, _ in waiting)
        if self._age_s > 0:
            # Only time with waiting changes counts, so that nothing is owed after a pause.
            passed_s = max(0.0, now - max(self._looked_at, oldest))
            self._share = min(self._share + len(waiting) * passed_s / self._age_s, len(waiting))
        self._looked_at = now
        due = []
        for position in sorted(range(len(waiting)), key=lambda position: waiting[position][0]):
            since, size = waiting[position]
            if size >= self._bytes_max:
                # Does not count as a turn: large shards must not take the turns of others.
                due.append(position)
            elif now - since >= self._age_s or self._share >= 1:
                due.append(position)
                self._share = max(0.0, self._share - 1)
        return due


def wal_limit(database_sizes: Sequence[int], bytes_max: int) -> int:
    """Return the size in bytes at which a SQLite write-ahead log (WAL) must be checkpointed. The
    limit scales with the average of `database_sizes`, so that small databases do not get huge WALs,
    and never exceeds `bytes_max`."""
    mean = sum(database_sizes) / max(1, len(database_sizes))
    return min(bytes_max, max(WAL_BYTES_MIN, int(mean * WAL_SHARE)))


class CheckpointSchedule:
    """Decides when each shard's SQLite database is checkpointed, and spreads the checkpoints evenly
    over time. `phase` is a number in [0, 1) that shifts the schedule, so that different nodes
    checkpoint at different moments."""

    def __init__(self, phase: float = 0.0) -> None:
        self._phase = phase
        self._seen: dict[int, int] = {}
        self._share = 0.0
        """The bytes written to all shards that count towards the next SQLite checkpoint. Each time
        enough have accumulated, one shard may checkpoint. This keeps the shards from all
        checkpointing at once."""
        self._has_begun = False

    def due(self, sizes: Mapping[int, int], bytes_max: int) -> list[int]:
        """Return the shards whose databases should be checkpointed now, most urgent first.

        `sizes` maps each shard to the size of its SQLite write-ahead log. A shard that has reached
        `bytes_max` is always included. Some are included earlier, so that they do not all reach the
        limit together.
        """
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
        # A WAL that is smaller than before was restarted by a checkpoint, so all of it is new.
        return size - before if size >= before else size


def truncation_index(replica: Replica, log_bytes_max: int, durable_index: int) -> int:
    """Return the index up to which a replica's Raft log can be truncated.

    `durable_index` is the newest entry whose effects are safely in the database. The result is
    normally lower, to keep entries that followers may still need. Once the log is larger than
    `log_bytes_max`, nothing is kept for them, and they must catch up from a snapshot.
    """
    if not replica.has_peers:
        return durable_index
    status = replica.group.status()
    entries = status.last_index - status.first_index + 1
    keep_from = durable_index - min(KEPT_ENTRIES, entries * KEPT_BYTES // max(1, status.log_bytes))
    for member in status.progress:
        if member.replica_id != status.replica_id and member.recent_active:
            # A follower that is receiving a snapshot will need all entries after it.
            keep_from = min(keep_from, max(member.match_index, member.pending_snapshot))
    index = durable_index if status.log_bytes > log_bytes_max else keep_from
    return max(index, status.first_index - 1)


def would_shrink(replica: Replica, log_bytes_max: int, durable_index: int) -> bool:
    """Return whether truncating a replica's Raft log would remove at least a quarter of its
    entries.

    Args:
        log_bytes_max: The log size above which entries are not kept for slow followers.
        durable_index: The last entry whose effects are safely in the database.
    """
    status = replica.group.status()
    entries = status.last_index - status.first_index + 1
    index = truncation_index(replica, log_bytes_max, durable_index)
    return 4 * (index - status.first_index + 1) >= entries


def truncate_log(log: LogStore, replica: Replica, index: int, term: int) -> None:
    """Delete a replica's Raft log entries up to and including `index` from the disk. `term` is the
    term of that entry. Raises `StorageError` if the write fails."""
    if replica.failure is not None or replica.group.poisoned:
        return  # The log's row may belong to another replica now.
    # Read here, not by the caller: this may run after later commits, and the row replaces all
    # earlier hard states. The commit index must be durable, because this transaction may not
    # include the entries beyond it.
    status = replica.group.status()
    commit = max(min(status.commit, status.persisted), index)
    log.truncate(replica.shard, index, term, HardState(status.term, status.vote, commit))
