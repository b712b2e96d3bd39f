"""Runs several nodes of one cluster in the test's process, connected by real sockets on loopback.

A node keeps its data directory and its peer port over restarts, except after `wipe` and `move`.
"""

import asyncio
import itertools
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from context_node.base.config.settings import ClusterOptions
from context_node.cluster.nodes.admin import ClusterAdmin
from context_node.cluster.replication.shards import SYSTEM_SHARD
from context_node.control.health.cluster_view import ClusterView
from context_node.server.cluster_parts import ClusterParts
from context_node.state.api.errors import ApiError
from context_node.state.api.requests import Append
from support.api.service_calls import message
from support.machine.ports import free_port
from support.nodes.in_process import NodeLife, life

SECRET = "a secret of all nodes of the test"
DEADLINE_S = 30.0


async def until(condition: Callable[[], Awaitable[Any]], deadline_s: float = DEADLINE_S) -> Any:
    """Wait until the condition is true, and return its value. An `ApiError` counts as false."""
    loop = asyncio.get_running_loop()
    end = loop.time() + deadline_s
    last: object = None
    while loop.time() < end:
        try:
            last = await condition()
            if last:
                return last
        except ApiError as error:
            last = error
        await asyncio.sleep(0.02)
    raise AssertionError(f"timed out after {deadline_s} s; the last value was {last!r}")


def cluster_parts(node: NodeLife) -> ClusterParts:
    """The parts that only a node in a cluster has."""
    assert node.node.cluster is not None
    return node.node.cluster


def cluster_admin(node: NodeLife) -> ClusterAdmin:
    """The admin API of a node in a cluster."""
    assert node.node.admin is not None
    return node.node.admin


class TestCluster:
    """The nodes of a cluster. Node 0 started it."""

    __test__ = False

    def __init__(
        self,
        folder: Path,
        *,
        clock: Callable[[], int] | None = None,
        raft_tick_s: float = 0.02,
        **changes: Any,
    ) -> None:
        """`clock` replaces the nodes' own clocks, which advance with every call."""
        self.folder = folder
        self.clock = clock
        self.raft_tick_s = raft_tick_s
        self.changes = changes
        self.nodes: list[NodeLife] = []
        self.ports: list[int] = []

    async def start(self, count: int) -> TestCluster:
        """Start `count` nodes, each with a voter of every shard."""
        for _ in range(count):
            await self.add()
        await self.fill()
        return self

    async def add(
        self, name: str | None = None, folder: str | None = None, machine: str = ""
    ) -> NodeLife:
        """Start another node, without replicas."""
        index = len(self.nodes)
        port = free_port()
        cluster = ClusterOptions(
            peer_port=port,
            cluster_secret=SECRET,
            machine=machine,
            join=tuple(f"127.0.0.1:{each}" for each in self.ports),
            raft_tick_s=self.raft_tick_s,
            report_s=0.05,
        )
        name = name or f"n{index}"
        node = life(
            self.folder / (folder or name),
            **{"node_name": name, "cluster": cluster, **self.changes},
        )
        node.clock = self.clock or node.clock
        self.nodes.append(node)
        self.ports.append(port)
        await node.start()
        return node

    @property
    def alive(self) -> list[NodeLife]:
        return [node for node in self.nodes if node.node.store.engine is not None]

    async def get_cluster(self) -> ClusterView:
        admin = self.alive[0].node.admin
        assert admin is not None
        return await admin.get_cluster()

    async def fill(self, factor: int | None = None) -> None:
        """Make the live nodes (with `factor` only the first ones) voters of every shard, through
        the admin interface."""
        admin = self.alive[0].node.admin
        assert admin is not None
        numbers = [
            node.node.cluster.members.number for node in self.alive if node.node.cluster is not None
        ][:factor]

        async def is_full() -> bool:
            view = await admin.get_cluster()
            done = True
            for shard in view.shards:
                there = {one.node for one in shard.replicas}
                for number in numbers:
                    if number not in there:
                        done = False
                        await admin.add_learner(shard.shard, number)
                ready = [
                    one.replica_id
                    for one in shard.replicas
                    if not one.is_voter and one.is_caught_up
                ]
                missing = sum(
                    number not in {one.node for one in shard.replicas if one.is_voter}
                    for number in numbers
                )
                if missing and len(ready) == missing:
                    await admin.change_members(shard.shard, tuple(ready), ())
                done &= not missing
            return done and await self.is_quiet()

        await until(is_full)

    async def is_quiet(self) -> bool:
        """Whether every shard has a leader, and all its members have all entries and have applied
        them."""
        view = await self.get_cluster()
        applied = {shard.shard: shard.applied for shard in view.shards}
        replicas = [replica for node in self.alive for replica in node.engine.replicas.values()]
        return all(replica.applied_index >= applied[replica.shard] for replica in replicas) and all(
            shard.leader is not None
            and not shard.is_joint
            and all(one.match_index >= shard.applied for one in shard.replicas if one.is_voter)
            for shard in view.shards
        )

    async def leader(self, shard: int) -> NodeLife:
        """Wait until a shard has a live leader, and return its node."""

        async def found() -> NodeLife | None:
            for node in self.alive:
                replica = node.engine.replicas.get(shard)
                if replica is not None and replica.failure is None and replica.group.is_leader:
                    return node
            return None

        leading: NodeLife = await until(found)
        return leading

    async def all_led(self) -> None:
        """Wait until every shard has a live leader."""
        for shard in (*range(self.nodes[0].options.shards), SYSTEM_SHARD):
            await self.leader(shard)

    async def append(self, context_id: str, text: str, index: int = 0) -> None:
        """Append a message as a client with retries does: through another living node after each
        error, with the text as the message's id. `index` is the first node to ask."""
        indexes = itertools.count(index)

        async def is_done() -> bool:
            node = self.alive[next(indexes) % len(self.alive)]
            await node.service.appends.append(
                context_id, Append([message(text, id=text[:100])], create=True)
            )
            return True

        await until(is_done)

    async def restart(self, node: NodeLife) -> None:
        """Start a node that was stopped or killed."""
        await node.start()

    def wipe(self, node: NodeLife, folder: str) -> None:
        """Give a dead node an empty data directory. At its next start it joins through the other
        nodes."""
        index = self.nodes.index(node)
        cluster = node.options.cluster
        others = tuple(
            f"127.0.0.1:{port}" for other, port in enumerate(self.ports) if other != index
        )
        node.options = replace(
            node.options, data_dir=self.folder / folder, cluster=replace(cluster, join=others)
        )

    def move(self, node: NodeLife, *, join: tuple[int, ...] = ()) -> None:
        """Give a dead node a new peer port. At its next start it knows only the current addresses
        of the nodes at the indexes `join`."""
        index = self.nodes.index(node)
        self.ports[index] = free_port()
        cluster = node.options.cluster
        others = tuple(f"127.0.0.1:{self.ports[other]}" for other in join)
        node.options = replace(
            node.options, cluster=replace(cluster, peer_port=self.ports[index], join=others)
        )

    async def stop(self) -> None:
        """Stop all live nodes."""
        for node in self.alive:
            await node.stop()


async def spread_leaders(cluster: TestCluster) -> None:
    """Let the nodes lead the shards in turn."""

    async def is_spread() -> bool:
        is_done = True
        for shard, node in zip(
            range(cluster.nodes[0].options.shards), itertools.cycle(cluster.nodes)
        ):
            if (leader := await cluster.leader(shard)) is not node:
                is_done = False
                with suppress(ApiError):
                    await cluster_admin(leader).transfer_leader(
                        shard, cluster_parts(node).members.number
                    )
        return is_done

    await until(is_spread)
