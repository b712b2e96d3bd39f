"""Limits hold across the nodes of a cluster."""

import asyncio
from pathlib import Path

import pytest

from context_node.control.placement.shard_ids import shard_for
from context_node.storage.databases.rows import StateDigest
from support.api.limit_bursts import ALLOWED, burst, counted, kill_gate
from support.api.memory_http import MemoryHttp
from support.nodes.clusters import TestCluster, spread_leaders, until
from support.nodes.in_process import Clock

pytestmark = [pytest.mark.slow, pytest.mark.full]

SHARDS = 6


async def test_exactly_five_of_twenty_pass_on_three_nodes_in_each_of_twenty_rounds(
    tmp_path: Path,
) -> None:
    cluster = await TestCluster(tmp_path, clock=Clock(), raft_tick_s=0.1, shards=SHARDS).start(3)
    await spread_leaders(cluster)
    nodes = [MemoryHttp(node.service) for node in cluster.nodes]

    accounts = [f"org{number}" for number in range(20)]
    passed = [await burst(nodes, name, shared=bool(n % 2)) for n, name in enumerate(accounts)]

    assert passed == [await counted(nodes[0], name) for name in accounts] == [ALLOWED] * 20

    async def digests() -> set[StateDigest]:
        for node in cluster.nodes:
            await node.flush_all()
        found = {node.engine.replicas[0].store.digest() for node in cluster.nodes}
        return found if len({index for index, _ in found}) == 1 else set()

    assert len(await until(digests)) == 1
    await cluster.stop()


@pytest.mark.crash
async def test_after_the_death_of_the_gate_each_answer_is_counted_and_the_limit_holds_again(
    tmp_path: Path,
) -> None:
    cluster = await TestCluster(tmp_path, clock=Clock(), shards=SHARDS).start(3)
    await spread_leaders(cluster)
    victim = await cluster.leader(shard_for(" acme", SHARDS))
    nodes = [MemoryHttp(node.service) for node in cluster.nodes if node is not victim]

    asking = asyncio.create_task(burst(nodes, "acme"))
    await kill_gate(victim, asking)
    passed = await asking

    assert ALLOWED <= passed <= 2 * ALLOWED
    assert await counted(nodes[0], "acme") == passed
    assert await burst(nodes, "acme") == passed, "Only the stored questions pass again."
    await cluster.stop()
