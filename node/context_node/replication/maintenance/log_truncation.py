"""How far the log of a replica may be truncated.

Never beyond the fsynced state (P7). Below that, a leader keeps entries that its followers still
need, because a follower that finds them gone needs a whole snapshot.
"""

from context_node.raft import HardState
from context_node.replication.replica import Replica
from context_node.storage.log.log_store import LogStore

KEPT_ENTRIES = 256
"""Number of entries that a group with several members keeps, so that the next leader can serve
followers that are slightly behind."""

KEPT_BYTES = 1 << 20
"""About their maximum size. So many chunks of files would fill the log."""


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
