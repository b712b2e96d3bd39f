"""Moves a shard's replicas and leadership between nodes.

To add a replica, the leader first asks the target node to create an empty one, always with a new
id. Only when that is safely on disk does the leader add it to the Raft group. Raft messages
themselves never create a replica, because they may be stale.

A node gives up leadership on request, at shutdown, or if its disk or clock has a problem.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Collection, Coroutine
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any

from context_node.base.timers import coalesced
from context_node.cluster.nodes import rpc
from context_node.cluster.nodes.clock import ClusterClock
from context_node.cluster.nodes.connections import MemberConnections
from context_node.cluster.nodes.endpoint import Endpoint
from context_node.cluster.nodes.members import Members
from context_node.cluster.nodes.reports import Reports
from context_node.cluster.nodes.rpc import ReportedShard
from context_node.cluster.replication.replica import Replica
from context_node.cluster.replication.replica_store import ReplicaStore
from context_node.cluster.replication.shards import NotShardLeader, host_node, replica_id_on
from context_node.control.health.conditions import NodeCondition
from context_node.raft import ChangeKind, ConfChangeRefused, NotLeader, ProposalDropped
from context_node.state.api.errors import Unavailable, Unprocessable

CHANGE_TIMEOUT_S = 20.0
CONNECT_WAIT_S = 3.0
"""How long a shard's leader keeps trying to reach a node on which it wants to create a new
replica."""

BLANK_KEPT_S = 60.0
"""A new replica is first created empty, and then added to its shard's Raft group. If the second
step has not happened after this many seconds, the node deletes the empty replica."""

CAUGHT_UP_ENTRIES = 1_000
"""A Raft learner can be promoted to a voter only if it is at most this many log entries behind the
leader."""

logger = logging.getLogger("contextstore.cluster")

TRANSFER_TIMEOUT_S = 20.0

TRANSFER_ATTEMPTS = 3
"""How many times a shard's leader tries to hand its role to a chosen node before giving up. The
number is small because each attempt can block the shard's writes for one election timeout."""

HAND_OVER_S = 2.0
"""How many seconds a node that is shutting down may spend handing the leadership of its shards to
other nodes and finishing pending writes."""

HAND_OVER_AGAIN_S = 0.05
"""Interval at which a stopping node tries again to hand the shards that it still leads to other
nodes."""

FITNESS_CHECK_S = 0.5
"""Interval at which a node checks whether it should give up leading shards, because its disk is
full or slow or its clock is wrong."""


@dataclass(eq=False)
class ConfChanges:
    """Handles requests to change a shard's Raft membership: add a replica, make it a voter, or
    remove it."""

    store: ReplicaStore
    members: Members
    reports: Reports
    endpoint: Endpoint
    random_bytes: Callable[[int], bytes]
    spawn: Callable[[Coroutine[Any, Any, None], str], None]

    def __post_init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._started = self._loop.time()
        self._created: dict[int, float] = {}
        """The event loop time at which this node created each new replica, by shard. It is used to
        clean up empty replicas that were never added to their Raft group."""
        self.reports.on_led(self._drop_if_removed)
        self.reports.on_led(self._end_quarantine)
        self.endpoint.serve(rpc.create_replica, self.create_replica)
        self.endpoint.serve(rpc.add_learner, self.add_learner)
        self.endpoint.serve(rpc.change_members, self.change_members)

    async def create_replica(self, shard: int, replica_id: int) -> None:
        """Create an empty replica of a shard on this node, which the shard's leader will fill with
        a snapshot. Repeating the call is harmless.

        Raises `Unprocessable` if this node already holds the shard's data under a different replica
        id.
        """
        if host_node(replica_id) != self.members.number:
            raise Unprocessable(
                f"Replica {replica_id} belongs to node {host_node(replica_id)}, not to"
                f" {self.members.number}."
            )
        present = self.store.shards.held(shard)
        if present is not None:
            if present.group.replica_id == replica_id:
                return
            if present.applied_index:
                raise Unprocessable(
                    f"This node already has another replica of shard {shard}.", shard=shard
                )
            await self.store.drop_replica(shard, present.group.replica_id)
        await self.store.create_replica(shard, replica_id)
        self._created[shard] = self._loop.time()

    async def add_learner(self, shard: int, node: int) -> int:
        """Add a learner on `node` to a shard that this node leads. Returns the id of the new
        replica, or of the replica that the node already has."""
        leader = self.endpoint.require_leader(shard)
        present = next(
            (member for member in sorted(leader.members.members) if host_node(member) == node), None
        )
        if present is not None:
            return present
        replica_id = replica_id_on(node, self.random_bytes(5))
        await self._create_on(node, shard, replica_id)
        await self._change(
            self.endpoint.require_leader(shard), [(ChangeKind.ADD_LEARNER, replica_id)]
        )
        return replica_id

    async def _create_on(self, node: int, shard: int, replica_id: int) -> None:
        """Ask `node` to create an empty replica of a shard. If the node is unreachable, retry for
        `CONNECT_WAIT_S` seconds, because it may have only just joined the cluster."""
        until = self._loop.time() + CONNECT_WAIT_S
        while True:
            try:
                await self.endpoint.call(
                    node, rpc.create_replica, shard, replica_id, timeout_s=CHANGE_TIMEOUT_S
                )
                return
            except NotShardLeader as error:
                if self._loop.time() > until:
                    # The caller would take `NotShardLeader` to mean that another node leads.
                    raise Unavailable(error.message, retry_after_s=1) from None
            await asyncio.sleep(0.05)

    async def change_members(
        self, shard: int, promoted: tuple[int, ...], removed: tuple[int, ...]
    ) -> None:
        """Promote a shard's learners to voters and remove other replicas, in one atomic Raft
        configuration change. Idempotent.

        Raises `Unprocessable` if a learner is too far behind, or if `removed` includes the leader.
        """
        leader = self.endpoint.require_leader(shard)
        status = leader.group.status()
        progress = {one.replica_id: one for one in status.progress}
        changes: list[tuple[int, int]] = []
        for replica_id in promoted:
            if replica_id in leader.members.voters:
                continue
            known = progress.get(replica_id)
            if known is None:
                raise Unprocessable(
                    f"Replica {replica_id} is not a member of shard {shard}.", shard=shard
                )
            if known.match_index + CAUGHT_UP_ENTRIES < status.last_index or not known.recent_active:
                raise Unprocessable(
                    f"Replica {replica_id} of shard {shard} is too far behind to vote.", shard=shard
                )
            changes.append((ChangeKind.ADD_VOTER, replica_id))
        for replica_id in removed:
            if replica_id == leader.group.replica_id:
                raise Unprocessable(
                    f"Replica {replica_id} leads shard {shard}; transfer its leadership first.",
                    shard=shard,
                )
            if replica_id in leader.members.members:
                changes.append((ChangeKind.REMOVE, replica_id))
        if changes:
            await self._change(leader, changes)

    async def _change(self, leader: Replica, changes: list[tuple[int, int]]) -> None:
        """Change a shard's Raft membership, and wait until the change has fully taken effect. Each
        change is a pair of a `ChangeKind` and a replica id."""
        engine = self.store.running_engine()
        try:
            with leader.guarding():
                index, _term = leader.group.propose_conf_change(changes)
        except ConfChangeRefused as error:
            raise Unavailable(
                f"The members of shard {leader.shard} cannot change now: {error}.", retry_after_s=1
            ) from None
        except NotLeader, ProposalDropped:
            raise NotShardLeader() from None
        engine.queue(leader)
        until = self._loop.time() + CHANGE_TIMEOUT_S
        while leader.applied_index < index or leader.members.joint:
            if not leader.leads or self._loop.time() > until:
                raise Unavailable(
                    f"The change of shard {leader.shard}'s members is still under way; check the"
                    " cluster's status.",
                    retry_after_s=1,
                )
            await asyncio.sleep(0.01)

    def _drop_if_removed(self, _node: int, led: ReportedShard) -> None:
        """Delete this node's replica of a shard if the leader's status report, `led`, no longer
        lists the replica as a member of the Raft group."""
        replica = self.store.shards.held(led.shard)
        # A report with an older term or a lower applied index than the replica's may be outdated,
        # and is ignored.
        if (
            replica is None
            or replica.group.replica_id in led.members
            or led.term < (replica.applied_term if replica.group.poisoned else replica.group.term)
            or led.applied < replica.applied_index
        ):
            return
        # An empty replica is created before the leader adds it, so it gets some time to appear
        # among the members.
        age_s = self._loop.time() - self._created.get(led.shard, self._started)
        if replica.applied_index or age_s > BLANK_KEPT_S:
            self.spawn(
                self._drop(partial(self.store.drop_replica, led.shard, replica.group.replica_id)),
                "drop replica",
            )

    def _end_quarantine(self, _node: int, led: ReportedShard) -> None:
        """Delete this node's corrupt copy of a shard, if the node is no longer in the shard's Raft
        group. `led` lists the group's members, as reported by its leader."""
        if led.shard in self.store.quarantined and all(
            host_node(member) != self.members.number for member in led.members
        ):
            self.spawn(self._drop(partial(self.store.drop_quarantined, led.shard)), "drop replica")

    async def _drop(self, drop: Callable[[], Awaitable[None]]) -> None:
        # Nothing can be deleted while the node reopens its storage. The leader's next report
        # triggers another attempt.
        with suppress(Unavailable):
            await drop()


@dataclass(eq=False)
class LeaderTransfers:
    """Hands the leadership of this node's shards to other nodes: on request, at shutdown, or when
    its disk or clock has a problem."""

    store: ReplicaStore
    connections: MemberConnections
    reports: Reports
    endpoint: Endpoint
    clock: ClusterClock

    def __post_init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self.endpoint.serve(rpc.transfer_leader, self.transfer_leader)

    async def transfer_leader(self, shard: int, node: int) -> None:
        """Hand the leadership of a shard from this node to `node`, and wait until that one
        leads. Raises `Unavailable` if `node` does not take over."""
        if self.reports.find_leader(shard) == node:
            return
        leader = self.endpoint.require_leader(shard)
        to = next((voter for voter in leader.members.voters if host_node(voter) == node), None)
        if to is None:
            raise Unprocessable(
                f"Node {node} has no voter of shard {shard}.", shard=shard, node=node
            )
        engine, options = self.store.running_engine(), self.connections.options
        now = self._loop.time()
        until, asks, asks_at = now + TRANSFER_TIMEOUT_S, 0, now
        refused = Unavailable(
            f"Node {node} did not take over the leadership of shard {shard}; try again.",
            retry_after_s=1,
        )
        # Each attempt blocks the shard's writes, so make only a few, and only while the target
        # responds.
        while leader.leads:
            status, now = leader.group.status(), self._loop.time()
            if now > until or (asks == TRANSFER_ATTEMPTS and not status.transferee):
                raise refused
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
        # A leader also steps down if it has lost its majority, and then any voter may follow.
        while leader.failure is None and self.reports.find_leader(shard) != node:
            if self._loop.time() > until or leader.group.leader_id not in (0, to):
                raise refused
            await asyncio.sleep(0.01)
        if leader.failure is not None:
            raise NotShardLeader()

    async def hand_over(self) -> None:
        """Prepare for shutdown by handing each shard that this node leads to its most up-to-date
        follower, so that no shard has to wait for an election timeout. Waits up to `HAND_OVER_S`
        seconds for the transfers and for pending writes to finish."""
        until = self._loop.time() + HAND_OVER_S
        asks = 0.0
        while (now := self._loop.time()) < until:
            if now >= asks:
                # Raft aborts a transfer after an election timeout, and then counts every member as
                # silent for a moment.
                self._transfer_all({})
                asks = now + HAND_OVER_AGAIN_S
            # A shard without other voters has nobody to take over.
            held = [
                each
                for each in self.store.shards.all()
                if each.failure is None and not each.is_only_voter
            ]
            if not any(each.group.is_leader or each.in_flight for each in held):
                break
            await asyncio.sleep(0.01)
        if self.store.engine is not None:
            # The heartbeat normally logs this, but it has ended.
            self.store.engine.leaderships.log_losses(logger)

    async def run_fitness_watch(self) -> None:
        """Watch for a full disk, a slow disk or a wrong clock on this node. While it has such a
        problem, hand the shards that it leads to healthier nodes, if there are any."""
        before = ""
        while True:
            await asyncio.sleep(coalesced(FITNESS_CHECK_S))
            why, spared = self._unfitness()
            if why != before:
                self.reports.changed.set()
            before = why
            if why and (given := self._transfer_all(spared)):
                logger.warning(
                    "transferring %d leaderships to other nodes, because %s",
                    given,
                    why,
                    extra={"event": "leaderships_moving"},
                )

    def _unfitness(self) -> tuple[str, list[int]]:
        """Return why this node should stop leading shards, and which nodes should not take over.

        The reason is a phrase such as "the disk is full", or empty if all is well. The listed nodes
        have the same problem or a worse one.
        """
        spared = self.reports.nodes_with(NodeCondition.DISK_FULL)
        if self.store.space.is_full:
            return "the disk is full", spared
        spared += self.reports.slow_nodes()
        if self.store.has_slow_disk:
            return "the disk is slow", spared
        spared += self.reports.nodes_with(NodeCondition.CLOCK_SKEW)
        return "the clock is skewed" if self.clock.skew_ms() else "", spared

    def _transfer_all(self, spared: Collection[int]) -> int:
        """Start handing each shard that this node leads to its most up-to-date follower. `spared`
        lists the nodes that must not be chosen. Returns the number of transfers started."""
        engine = self.store.engine
        given = 0
        for replica in self.store.shards.all():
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
