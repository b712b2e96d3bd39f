"""Transfers leaderships to other nodes: on request, before this node stops, and while its disk is
slow."""

import asyncio
import logging
from collections.abc import Collection

from context_node.cluster import rpc
from context_node.cluster.connections import MemberConnections
from context_node.cluster.endpoint import Endpoint
from context_node.cluster.reports import Reports
from context_node.contexts.api.errors import Unavailable, Unprocessable
from context_node.replication.replica_store import ReplicaStore
from context_node.replication.shards import NotShardLeader, host_node

logger = logging.getLogger("contextstore.cluster")

TRANSFER_TIMEOUT_S = 20.0

TRANSFER_ASKS = 3
"""Maximum number of attempts to transfer a leadership to one node. Raft aborts each after an
election timeout, during which the shard takes no writes."""

HAND_OVER_S = 2.0
"""Maximum time that a stopping node waits for other nodes to lead its shards and to commit pending
writes."""

HAND_OVER_AGAIN_S = 0.05
"""Interval between attempts to transfer leaderships that no follower has taken over."""

DISK_LOOK_S = 0.5
"""Interval between checks for a slow disk."""


class LeaderTransfers:
    """Transfers this node's leaderships."""

    def __init__(
        self,
        store: ReplicaStore,
        connections: MemberConnections,
        reports: Reports,
        endpoint: Endpoint,
    ) -> None:
        self._store = store
        self._connections = connections
        self._reports = reports
        self._endpoint = endpoint
        self._loop = asyncio.get_running_loop()
        endpoint.serve(rpc.transfer_leader, self.transfer_leader)

    async def transfer_leader(self, shard: int, node: int) -> None:
        """Transfer a shard's leadership to its voter on a node, and wait until this node no longer
        leads.

        The shard takes no writes during an attempt. So there is none while the voter is silent, and
        there are at most `TRANSFER_ASKS`.
        """
        if self._reports.find_leader(shard) == node:
            return
        leader = self._endpoint.require_leader(shard)
        to = next((voter for voter in leader.members.voters if host_node(voter) == node), None)
        if to is None:
            raise Unprocessable(
                f"Node {node} has no voter of shard {shard}.", shard=shard, node=node
            )
        engine, options = self._store.running_engine(), self._connections.options
        now = self._loop.time()
        until, asks, asks_at = now + TRANSFER_TIMEOUT_S, 0, now
        while leader.leads:
            status, now = leader.group.status(), self._loop.time()
            if now > until or (asks == TRANSFER_ASKS and not status.transferee):
                raise Unavailable(
                    f"The leadership of shard {shard} was not taken over; try again.",
                    retry_after_s=1,
                )
            # Raft resets `recent_active` of every member at the end of each election timeout.
            is_heard = any(one.replica_id == to and one.recent_active for one in status.progress)
            if (
                not status.transferee
                and now >= asks_at
                and is_heard
                and engine.hand_over(leader, to)
            ):
                # Pause between attempts for as long as one takes, so that writes get through.
                asks, asks_at = asks + 1, now + 2 * options.raft_tick_s * options.election_ticks
            await asyncio.sleep(0.01)
        if leader.failure is not None:
            raise NotShardLeader()

    async def hand_over(self) -> None:
        """Transfer every leadership to the most up-to-date follower, and wait for pending writes,
        at most `HAND_OVER_S`. So no shard needs an election when this node stops. A shard without
        other voters keeps its leader."""
        until = self._loop.time() + HAND_OVER_S
        asks = 0.0
        while (now := self._loop.time()) < until:
            if now >= asks:
                # Raft aborts a transfer after an election timeout, and then counts every member as
                # silent for a moment.
                self._transfer_all({})
                asks = now + HAND_OVER_AGAIN_S
            held = [
                each
                for each in self._store.shards.all()
                if each.failure is None and not each.is_only_voter
            ]
            if not any(each.group.is_leader or each.in_flight for each in held):
                break
            await asyncio.sleep(0.01)
        if self._store.engine is not None:
            # The heartbeat normally logs this, but it has ended.
            self._store.engine.leaderships.tell(logger)

    async def run_disk_watch(self) -> None:
        """While this node's disk is slow or full, transfer its leaderships to nodes whose disks are
        not. If all are, no leadership moves."""
        was_poor = False
        while True:
            await asyncio.sleep(DISK_LOOK_S)
            is_full = self._store.space.is_full
            is_poor = is_full or self._store.has_slow_disk
            if is_poor != was_poor:
                self._reports.changed.set()
            was_poor = is_poor
            if not is_poor:
                continue
            full = self._reports.full_nodes()
            # A slow disk is better than a full one.
            if given := self._transfer_all(
                full if is_full else [*self._reports.slow_nodes(), *full]
            ):
                logger.warning(
                    "transferring %d leaderships to other nodes, because the disk is %s",
                    given,
                    "full" if is_full else "slow",
                    extra={"event": "leaderships_moving"},
                )

    def _transfer_all(self, spared: Collection[int]) -> int:
        """Begin to transfer each leadership to the most up-to-date follower that is not on a
        `spared` node. Returns the number of transfers."""
        engine = self._store.engine
        given = 0
        for replica in self._store.shards.all():
            if engine is None or not replica.leads:
                continue
            own, voters = replica.group.replica_id, replica.members.voters
            status = replica.group.status()
            others = [
                one
                for one in status.progress
                if one.recent_active and one.replica_id in voters and one.replica_id != own
            ]
            if any(one.replica_id == status.transferee for one in others):
                continue  # another attempt would restart the transfer under way
            able = [one for one in others if host_node(one.replica_id) not in spared]
            best = max(able, key=lambda one: one.match_index, default=None)
            if best is not None and engine.hand_over(replica, best.replica_id):
                given += 1
        return given
