"""Compares the replicas of a shard: each hashes its whole state after the same log entry.

A digest is valid only for the state at exactly its index. If the state changes before it is hashed,
the digest is empty and the caller starts another comparison.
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
"""Number of recent replica comparisons, for each shard, whose state hashes a node remembers."""


def note_comparison(replica: Replica, comparison: ShardComparison) -> bool:
    """Act on a comparison of the state hashes of a shard's replicas: stop the local `replica` if it
    differs from the majority. If no hash has a majority, any difference is only reported, and this
    returns False. It also returns False if this replica's hash is missing."""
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
        if is_majority:
            replica.fail(f"Shard {replica.shard} has diverged on this node; try another node.")
    return is_majority


@dataclass(eq=False)
class ConsistencyChecks:
    """Hashes the state of this node's replicas on request, so that they can be compared with the
    replicas on other nodes. `worker` reads the databases, and `spawn` starts a background task."""

    store: ReplicaStore
    endpoint: Endpoint
    worker: Worker
    now_ms: Callable[[], int]
    spawn: Callable[[Coroutine[Any, Any, None], str], None]

    def __post_init__(self) -> None:
        self._taken: dict[int, dict[str, StateDigest | None]] = {}
        """State hashes by shard and comparison id; None while a hash is being computed."""
        self.endpoint.serve(rpc.compare, self._compare)
        self.endpoint.serve(rpc.digest, self._digest)

    def note(self, replica: Replica, mark: str) -> None:
        """Start to hash a replica's state for the comparison with the id `mark`. Call this right
        after the replica has applied the `Compare` log entry, so that all replicas hash the same
        point of the log."""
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
