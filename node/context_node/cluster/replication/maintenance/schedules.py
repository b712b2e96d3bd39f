"""Decides when each shard writes its changes to its database (a *flush*), when that database is
checkpointed, and how far the shard's Raft log is truncated.

A flush blocks the event loop, so writes would stall if all shards flushed together. Each round
therefore flushes only a few shards, the oldest changes first. Invariant: changes are flushed once
they are `age_s` old or reach `bytes_max`.

A checkpoint keeps the disk busy and delays all commits, so checkpoints are spread out too. Whenever
the WALs together have grown by half of `bytes_max`, the largest is checkpointed if it has at least
that size. Different nodes do this at different moments. Invariant: a WAL that reaches `bytes_max`
is checkpointed.

A log is never truncated beyond the fsynced state (P7). Below that, a leader keeps entries that its
followers still need, because a follower that finds them gone needs a whole snapshot.
"""

from collections.abc import Mapping, Sequence

from context_node.cluster.replication.replica import Replica
from context_node.raft import HardState
from context_node.storage.log.log_store import LogStore

WAL_BYTES_MIN = 256 << 10
"""Lower bound for the WAL size that triggers a checkpoint. Below it, checkpoints would cost much
and free little."""

WAL_SHARE = 0.25
"""Maximum total size of the WALs, as a share of the size of their databases."""

KEPT_ENTRIES = 256
"""Number of applied entries that a replica keeps when it truncates its Raft log, so that as a
leader it can update slightly lagging followers without a snapshot."""

KEPT_BYTES = 1 << 20
"""Approximate size limit of the log entries that are kept for lagging followers. A limit on their
number is not enough, because entries with uploaded files are large."""


class FlushSchedule:
    """Spreads the shards' flushes evenly over time. Changes wait at most `age_s`, and are flushed
    at once when they reach `bytes_max`."""

    def __init__(self, age_s: float, bytes_max: int) -> None:
        self._age_s, self._bytes_max = age_s, bytes_max
        self._share = 0.0
        """Number of shards that should write their changes to disk now, ahead of their deadline, so
        that the deadlines of many shards do not coincide. Fractions carry over to the next
        round."""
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
    """Return the WAL size that forces a checkpoint, at most `bytes_max`. It is lower for small
    databases, whose WALs would otherwise take more space than their data."""
    mean = sum(database_sizes) / max(1, len(database_sizes))
    return min(bytes_max, max(WAL_BYTES_MIN, int(mean * WAL_SHARE)))


class CheckpointSchedule:
    """Spreads the shards' checkpoints evenly over time. `phase`, in [0, 1), offsets this node's
    checkpoints from those of other nodes."""

    def __init__(self, phase: float = 0.0) -> None:
        self._phase = phase
        self._seen: dict[int, int] = {}
        self._share = 0.0
        """Bytes by which all WALs together have grown towards the next checkpoint. A checkpoint is
        due when this reaches half the WAL size limit."""
        self._has_begun = False

    def due(self, sizes: Mapping[int, int], bytes_max: int) -> list[int]:
        """Return the shards to checkpoint now, the largest WAL first. `sizes` has each shard's WAL
        size. A WAL of `bytes_max` or more is always included, and smaller ones are spread over
        time."""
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
    """Return the last entry to truncate once the state is durable up to `durable_index`.

    Entries that active members need are kept, including those after a snapshot that is being sent
    to them. If the log exceeds `log_bytes_max`, none are kept: those members get another snapshot.
    """
    if not replica.has_peers:
        return durable_index
    status = replica.group.status()
    entries = status.last_index - status.first_index + 1
    keep_from = durable_index - min(KEPT_ENTRIES, entries * KEPT_BYTES // max(1, status.log_bytes))
    for member in status.progress:
        if member.replica_id != status.replica_id and member.recent_active:
            keep_from = min(keep_from, max(member.match_index, member.pending_snapshot))
    index = durable_index if status.log_bytes > log_bytes_max else keep_from
    return max(index, status.first_index - 1)


def would_shrink(replica: Replica, log_bytes_max: int, durable_index: int) -> bool:
    """Whether at least a quarter of the log could be truncated once the state is durable up to
    `durable_index`."""
    status = replica.group.status()
    entries = status.last_index - status.first_index + 1
    index = truncation_index(replica, log_bytes_max, durable_index)
    return 4 * (index - status.first_index + 1) >= entries


def truncate_log(log: LogStore, replica: Replica, index: int, term: int) -> None:
    """Truncate the log on the disk up to entry `index` of `term`. Raises `StorageError`."""
    if replica.failure is not None or replica.group.poisoned:
        return  # The log's row may belong to another replica now.
    # Read here, not by the caller: this may run after later commits, and the row replaces all
    # earlier hard states. The commit index must be durable, because this transaction may not
    # include the entries beyond it.
    status = replica.group.status()
    commit = max(min(status.commit, status.persisted), index)
    log.truncate(replica.shard, index, term, HardState(status.term, status.vote, commit))
