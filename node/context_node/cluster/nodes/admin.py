"""The cluster's admin operations: reading its status, moving replicas and leaders, and draining or
removing nodes. They are idempotent, and can be called on any node.

`placement/planner.py` decides which moves to make.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass

from context_node.cluster.nodes import rpc
from context_node.cluster.nodes.connections import MemberConnections
from context_node.cluster.nodes.endpoint import Endpoint
from context_node.cluster.nodes.members import Members
from context_node.cluster.nodes.reports import Reports
from context_node.cluster.nodes.rpc import AdminCommand, NodeStatus
from context_node.cluster.nodes.status.overview import Absence, cluster_view
from context_node.cluster.replication.shards import SYSTEM_SHARD
from context_node.control.health.cluster_view import (
    ClusterView,
    NodePolicies,
    ReplicaDigest,
    SelfView,
    ShardComparison,
)
from context_node.state.api.errors import ApiError, Unavailable, Unprocessable
from context_node.state.shard.cluster_state import (
    AdvanceEpoch,
    MarkNode,
    NodeRecord,
    RaiseLevel,
    SetReplication,
)
from context_node.storage.databases.rows import StateDigest

STATUS_TIMEOUT_S = 2.0
"""Maximum time that a node has to report its status."""

COMPARE_TIMEOUT_S = 20.0
"""How long a consistency check waits for the replicas of a shard to return a hash of their data."""


@dataclass(eq=False)
class ClusterAdmin:
    """The cluster's admin API, as served by one node.

    Methods that change the cluster take a fencing token, `epoch`, and fail if the cluster has seen
    a higher one. This keeps an old operator process from interfering with its successor. Pass 0 to
    skip the check.
    """

    members: Members
    connections: MemberConnections
    reports: Reports
    endpoint: Endpoint
    # The number of shards that hold contexts.
    shards: int
    random_bytes: Callable[[int], bytes]
    describe_self: Callable[[], SelfView]
    """Returns this node's identity and status. It works even before the node has joined a
    cluster."""
    begin_cluster: Callable[[str], None]
    """A callback that makes this node create a new cluster with the given id, instead of waiting to
    join one. It is idempotent, and returns before the cluster exists."""
    # Returns why a node does not respond.
    absence: Absence

    @property
    def leads(self) -> bool:
        """Whether this node leads the Raft group that stores the cluster's membership. Only that
        node rebalances replicas automatically."""
        return (
            self.members.number != 0
            and self.reports.find_leader(SYSTEM_SHARD) == self.members.number
        )

    async def changed(self, timeout_s: float) -> None:
        """Wait for a change in the cluster that may call for rebalancing, such as a new member or a
        new leader. Returns after `timeout_s` seconds even if nothing has changed."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self.reports.changed.wait()
        self.reports.changed.clear()

    async def get_cluster(self) -> ClusterView:
        """Ask every node for its status, and combine the responses into an overview of the cluster.
        A node that does not respond delays the result by `STATUS_TIMEOUT_S`."""
        members = self.members.all()
        statuses = await asyncio.gather(*(self._status(node.number) for node in members))
        alive = {status.number: status for status in statuses if status is not None}
        return cluster_view(
            number=self.members.number,
            cluster_id=self.connections.transport.identity.cluster_id,
            shards_count=self.shards,
            members=members,
            alive=alive,
            level=self.members.level(),
            absence=self.absence,
        )

    async def _status(self, number: int) -> NodeStatus | None:
        """Fetch the status of the node with this number, or return None if it does not respond."""
        with suppress(ApiError):
            return await self.endpoint.call(number, rpc.describe, timeout_s=STATUS_TIMEOUT_S)
        # Ask through other nodes, so that one broken link does not make nodes disagree about who is
        # alive.
        for way in self.reports.relays_to(number):
            with suppress(ApiError):
                return await self.endpoint.call(
                    way, rpc.describe_other, number, timeout_s=STATUS_TIMEOUT_S
                )
        return None

    # --- steps --------------------------------------------------------------------------------

    async def add_learner(self, shard: int, node: int, epoch: int = 0) -> None:
        """Create a replica of `shard` on `node`. It starts as a Raft learner, which copies the data
        but does not vote.

        `epoch` is an optional fencing token: the call is refused if the cluster has seen a higher
        one.
        """
        self._check_node(node)
        await self._advance(epoch)
        await self.endpoint.call_leader(self._checked(shard), rpc.add_learner, shard, node)

    async def change_members(
        self, shard: int, promote: tuple[int, ...], remove: tuple[int, ...], epoch: int = 0
    ) -> None:
        """Promote a shard's learners in `promote` to voters, and remove the replicas in `remove`,
        in one atomic Raft configuration change."""
        await self._advance(epoch)
        await self.endpoint.call_leader(
            self._checked(shard), rpc.change_members, shard, promote, remove
        )

    async def transfer_leader(self, shard: int, node: int, epoch: int = 0) -> None:
        """Make `node` the leader of a shard. The node must have a voting replica of that shard.

        `epoch` is an optional fencing token: the call is refused if another caller has used a
        higher one.
        """
        self._check_node(node)
        await self._advance(epoch)
        await self.endpoint.call_leader(self._checked(shard), rpc.transfer_leader, shard, node)

    async def mark_node(
        self,
        number: int,
        *,
        cordoned: bool | None = None,
        draining: bool | None = None,
        removed: bool | None = None,
        epoch: int = 0,
    ) -> None:
        """Set or clear a node's administrative flags. None leaves a flag unchanged.

        A `cordoned` node gets no new replicas or leaders. A `draining` node has its replicas moved
        away. A `removed` node is no longer a member. Removing a node that still has replicas raises
        `Unprocessable`.

        `epoch` is an optional fencing token: the call is refused if the cluster has seen a higher
        one.
        """
        self._check_node(number)
        if removed:
            view = await self.get_cluster()
            held = [
                shard.shard
                for shard in view.shards
                if any(one.node == number for one in shard.replicas)
            ]
            if held:
                raise Unprocessable(
                    f"Node {self.members.node_name(number)} still belongs to {len(held)} shards;"
                    " drain it first.",
                    number=number,
                    shards=held[:20],
                )
        await self._change(MarkNode(0, epoch, number, cordoned, draining, removed))

    async def set_replication(self, factor: int, epoch: int = 0) -> None:
        """Set the number of voting replicas that each shard should have.

        `epoch` is a fencing token: the change is refused if the cluster has seen a higher one. Pass
        0 to skip that check.
        """
        await self._change(SetReplication(0, epoch, factor))

    async def raise_level(self, level: int, epoch: int = 0) -> None:
        """Enable a newer release's Raft commands after an upgrade. This cannot be undone, and is
        refused while any node runs a release that is too old.

        Args:
            level: The version of the command set to enable.
            epoch: An optional fencing token. The call is refused if the cluster has seen a higher
                one.
        """
        await self._change(RaiseLevel(0, epoch, level))

    async def policies(self) -> list[NodePolicies]:
        """Ask every node which version of each named window policy its replicas have."""
        return await asyncio.gather(*map(self._policies, self.members.all()))

    async def _policies(self, node: NodeRecord) -> NodePolicies:
        try:
            return await self.endpoint.call(node.number, rpc.policies, timeout_s=STATUS_TIMEOUT_S)
        except ApiError:
            return NodePolicies(node.number, node.name, False, 0, {})

    async def compare(self, shard: int) -> ShardComparison:
        """Check whether all replicas of a shard hold the same data. Each replica hashes its data at
        the same point in the Raft log, and the hashes are compared. Raises `Unavailable` if no
        replica returns a hash."""
        self._checked(shard)
        view = await self.get_cluster()
        members = next(each for each in view.shards if each.shard == shard).replicas
        alive = {node.number for node in view.nodes if node.is_alive}
        loop = asyncio.get_running_loop()
        until = loop.time() + COMPARE_TIMEOUT_S
        while True:
            mark = self.random_bytes(8).hex()
            await self.endpoint.call_leader(shard, rpc.compare, shard, mark)
            found = await asyncio.gather(
                *(
                    self._digest(one.node, shard, mark, until if one.node in alive else 0.0)
                    for one in members
                )
            )
            # An empty digest means that the replica was busy or had moved on. Then all must hash
            # again, at a new entry.
            if all(one is None or one.digest for one in found) or loop.time() > until:
                break
        taken = [one for one in found if one is not None and one.digest]
        if not taken:
            raise Unavailable(
                f"No replica of shard {shard} responded with a digest; try again shortly.",
                retry_after_s=1,
            )
        return ShardComparison(
            shard,
            taken[0].applied_index,
            len(set(taken)) == 1,
            [
                ReplicaDigest(
                    member.node, one.digest.hex() if one is not None and one.digest else None
                )
                for member, one in zip(members, found, strict=True)
            ],
        )

    async def _digest(self, node: int, shard: int, mark: str, until: float) -> StateDigest | None:
        """Poll a node until it has hashed its replica of `shard` for a consistency check, and
        return the hash. `mark` is the id of that check. Returns None if the deadline `until` (in
        event loop time) passes first."""
        loop = asyncio.get_running_loop()
        while loop.time() < until:
            try:
                found = await self.endpoint.call(
                    node, rpc.digest, shard, mark, timeout_s=STATUS_TIMEOUT_S
                )
            except ApiError:
                found = None
            if found is not None:
                return found
            await asyncio.sleep(0.05)
        return None

    def find_node(self, name: str) -> int:
        """Look up a node by its name, or by its number given as text, and return its number. Raises
        `Unprocessable` unless exactly one node matches."""
        members = self.members.all()
        found = [node.number for node in members if node.name == name or str(node.number) == name]
        if len(found) != 1:
            names = ", ".join(f"{node.name} ({node.number})" for node in members)
            what = (
                f"Several nodes have the name {name}; give the number"
                if found
                else f"There is no node {name}"
            )
            raise Unprocessable(f"{what}. Nodes: {names}.", name=name)
        return found[0]

    async def _advance(self, epoch: int) -> None:
        """Record the caller's fencing token, `epoch`, unless it is 0.

        The cluster then refuses admin requests with a lower token, such as those of an operator
        process that has been replaced.
        """
        # Only the system group stores the epoch, so this is a separate command before the change. A
        # change that a replaced administrator began a moment earlier still takes effect, which is
        # unwanted but safe.
        if epoch:
            await self._change(AdvanceEpoch(0, epoch))

    async def _change(self, command: AdminCommand) -> None:
        await self.endpoint.call_leader(SYSTEM_SHARD, rpc.change_cluster, command)

    def _check_node(self, number: int) -> None:
        if all(node.number != number for node in self.members.all()):
            raise Unprocessable(f"There is no node {number} in this cluster.", number=number)

    def _checked(self, shard: int) -> int:
        if not (0 <= shard < self.shards or shard == SYSTEM_SHARD):
            raise Unprocessable(
                f"There is no shard {shard}. Shards are 0 to {self.shards - 1}; {SYSTEM_SHARD} is"
                " the system group.",
                shard=shard,
            )
        return shard
