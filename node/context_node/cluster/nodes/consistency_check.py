"""Checks that the replicas of a shard hold the same data.

Each replica hashes its whole state right after it has applied the same Raft log entry. A replica
that cannot hash its state at exactly that entry returns an empty hash, and the caller repeats the
check.
"""

import logging
from collections import Counter
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Any

from context_node.cluster.nodes import rpc
from context_node.cluster.nodes.endpoint import Endpoint
from context_node.cluster.replication.replica import Replica
from context_node.cluster.replication.replica_store import ReplicaStore
from context_node.cluster.replication.shards import host_node
from context_node.control.health.cluster_view import ShardComparison
from context_node.state.api.errors import accepted
from context_node.state.shard.commands import Compare
from context_node.storage.databases.rows import StateDigest
from context_node.storage.disk import Worker
from context_node.storage.errors import StorageError

logger = logging.getLogger("contextstore.cluster")

KEPT = 4
"""In a consistency check, a node hashes its replica of a shard and keeps the hash for another node
to fetch. This is how many of those hashes it keeps per shard."""


def note_comparison(replica: Replica, comparison: ShardComparison) -> bool:
    """Act on the result of a consistency check, in which each replica of a shard hashed its data.
    If this node's `replica` disagrees with the majority, take it out of service.

    Returns whether the check was conclusive, meaning that this replica supplied a hash and a
    majority of the replicas agreed with each other.
    """
    node = host_node(replica.group.replica_id)
    digests = {one.node: one.digest for one in comparison.replicas if one.digest}
    if node not in digests:
        return False
    ((common, count),) = Counter(digests.values()).most_common(1)
    is_majority = 2 * count > len(comparison.replicas)
    if not is_majority and comparison.is_equal:
        return False
    replica.has_diverged = not is_majority or digests[node] != common
    if replica.has_diverged:
        logger.error(
            "%s differs from other replicas of shard %d at entry %d",
            replica.store.path,
            replica.shard,
            comparison.index,
            extra={"event": "replica_diverged"},
        )
        # Without a majority, nobody knows which replica is wrong, so the difference is only
        # reported.
        if is_majority:
            replica.fail(f"Shard {replica.shard} has diverged on this node; try another node.")
    return is_majority


@dataclass(eq=False)
class ConsistencyChecks:
    """Hashes the state of this node's replicas on request. Comparing the hashes across nodes shows
    whether a shard's replicas have diverged."""

    store: ReplicaStore
    endpoint: Endpoint
    worker: Worker
    now_ms: Callable[[], int]
    spawn: Callable[[Coroutine[Any, Any, None], str], None]

    def __post_init__(self) -> None:
        self._taken: dict[int, dict[str, StateDigest | None]] = {}
        """The hashes of this node's replicas from recent consistency checks, as `{shard: {check id:
        hash}}`. A hash is None while it is being computed."""
        self.endpoint.serve(rpc.compare, self._compare)
        self.endpoint.serve(rpc.digest, self._digest)

    def note(self, replica: Replica, mark: str) -> None:
        """Start hashing a replica's data in the background, so that it can be compared with the
        shard's other replicas. `mark` is the id under which the hash can be fetched later.

        Call this right after the replica has applied a `Compare` log entry, so that all replicas
        hash their data at the same point in the log.
        """
        if self.store.shards.held(replica.shard) is not replica:
            return  # replayed during a start, so no caller waits for it
        taken = self._taken.setdefault(replica.shard, {})
        taken[mark] = None
        while len(taken) > KEPT:
            del taken[next(iter(taken))]
        # A worker is using the database, so the state at this index cannot be flushed. The empty
        # digest makes the caller compare again.
        if replica.flusher.lock.locked():
            taken[mark] = StateDigest(replica.applied_index, b"")
            return
        replica.flusher.flush()
        self.spawn(self._hash(replica, mark, replica.applied_index), "compare")

    async def _hash(self, replica: Replica, mark: str, index: int) -> None:
        digest = b""
        async with replica.flusher.lock:
            if replica.failure is None:
                try:
                    at, found = await self.worker.run(replica.store.digest)
                    digest = found if at == index else b""
                except StorageError:
                    pass  # the next use of the database raises it again
        taken = self._taken.get(replica.shard, {})
        if mark in taken:
            taken[mark] = StateDigest(index, digest)

    async def _compare(self, shard: int, mark: str) -> None:
        accepted(await self.endpoint.require_leader(shard).propose(Compare(self.now_ms(), mark)))

    async def _digest(self, shard: int, mark: str) -> StateDigest | None:
        return self._taken.get(shard, {}).get(mark)
