"""Decides which shards are flushed and checkpointed now, and how far their logs are truncated.

Flushes are spread so that writers wait as little as possible. A flush holds the event loop while it
writes its rows. Shards that became busy together would all be due together, and every write would
wait for all of them. Therefore each round flushes only as many shards as necessary for each to have
its turn within `age_s`, the oldest first. Invariant: changes that are `age_s` old or `bytes_max`
large are due.

Checkpoints are spread so that the disk has a small steady load instead of peaks. A checkpoint
writes and syncs a database's WAL, and all commits wait for the disk in the meantime. Shards with
similar load would all be due at the same moment. Therefore, from half of `bytes_max` on, databases
take turns: one turn for each half of `bytes_max` by which the WALs grow together, which is just
often enough. Nodes with the same shards take their turns at different moments. Invariant: a
database with `bytes_max` in its WAL is due.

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
"""Number of entries that a group with several members keeps, so that the next leader can serve
followers that are slightly behind."""

KEPT_BYTES = 1 << 20
"""Approximate size limit of the log entries kept for lagging followers. Without it, `KEPT_ENTRIES`
file chunks would fill the log."""


class FlushSchedule:
    """Spreads the shards' flushes evenly over time. Changes wait at most `age_s`, and are flushed
    at once when they reach `bytes_max`."""

    def __init__(self, age_s: float, bytes_max: int) -> None:
        self._age_s, self._bytes_max = age_s, bytes_max
        self._share = 0.0
        """Number of early flushes that are due now to keep the flushes evenly spread."""
        self._looked_at = 0.0

    def due(self, waiting: Sequence[tuple[float, int]], now: float) -> list[int]:
        """Return the positions in `waiting` to flush now, the oldest first. Each element describes
        the unstored changes of one shard: the time of the first one, and their size in bytes."""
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
        """Bytes by which the WALs have grown without causing a checkpoint yet. At most one
        checkpoint's worth is carried over."""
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
