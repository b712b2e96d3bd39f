"""Limits hold across the nodes of a cluster."""

import asyncio
from contextlib import suppress
from pathlib import Path

import pytest

from context_node.control.placement.shard_ids import shard_for
from context_node.service.accounts.gate import LimitGate
from context_node.state.api.errors import ApiError
from context_node.storage.databases.rows import StateDigest
from support.api.account_calls import limit, question
from support.api.limit_bursts import ALLOWED, burst, counted, kill_gate
from support.api.memory_http import MemoryHttp
from support.nodes.clusters import TestCluster, cluster_admin, cluster_parts, spread_leaders, until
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
async def test_after_the_death_of_the_gate_each_answer_is_counted_and_the_limit_holds(
    tmp_path: Path,
) -> None:
    cluster = await TestCluster(tmp_path, clock=Clock(), shards=SHARDS).start(3)
    await spread_leaders(cluster)
    victim = await cluster.leader(shard_for(" acme", SHARDS))
    nodes = [MemoryHttp(node.service) for node in cluster.nodes if node is not victim]

    asking = asyncio.create_task(burst(nodes, "acme"))
    await kill_gate(victim, asking)
    passed = await asking

    assert passed == ALLOWED
    assert await counted(nodes[0], "acme") == passed
    assert await burst(nodes, "acme") == passed, "Only the stored questions pass again."
    await cluster.stop()


@pytest.mark.parametrize("holder", ["the old gate", "the new gate", "another node"])
@pytest.mark.parametrize("delayed", ["admit", "take_permit"])
async def test_a_question_that_is_under_way_when_the_gate_moves_keeps_the_last_answer(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, holder: str, delayed: str
) -> None:
    """The first question stops with its permit, or while the permit is on its way to it."""
    cluster = await TestCluster(tmp_path, clock=Clock(), raft_tick_s=0.1, shards=SHARDS).start(3)
    await spread_leaders(cluster)
    shard = shard_for(" acme", SHARDS)
    old = await cluster.leader(shard)
    new, third = [node for node in cluster.nodes if node is not old]
    owner = {"the old gate": old, "the new gate": new, "another node": third}[holder]
    chats = [f"chat-{number}" for number in range(100)]
    first_chat, second_chat, *_ = [
        chat
        for chat in chats
        if shard_for(chat, SHARDS) != shard
        and await cluster.leader(shard_for(chat, SHARDS)) is owner
    ]
    stopped, resumed, method = asyncio.Event(), asyncio.Event(), getattr(LimitGate, delayed)

    async def stop_once(*arguments):
        result = await method(*arguments)
        if not stopped.is_set():
            stopped.set()
            await resumed.wait()
        return result

    async def ask(chat: str) -> int:
        body = {"token": "t", "message": question("q"), "account": "acme"}
        path = f"/v1/contexts/{chat}/turns?create=true&user=ann"
        http = MemoryHttp(owner.service)
        return (await http.send("POST", path, body | {"limits": [limit(answers=1)]}, None))[0]

    async def is_moved() -> bool:
        with suppress(ApiError):
            await cluster_admin(old).transfer_leader(shard, cluster_parts(new).members.number)
        return await cluster.leader(shard) is new

    await old.service.limit_gate._collect(shard)  # Otherwise the first permit is always void.
    monkeypatch.setattr(LimitGate, delayed, stop_once)
    first = asyncio.create_task(ask(first_chat))
    await stopped.wait()
    await until(is_moved)
    second = asyncio.create_task(ask(second_chat))
    await asyncio.wait([second], timeout=1)  # It has to wait if the first one holds a permit.
    resumed.set()

    assert sorted([await first, await second]) == [200, 403]
    assert await counted(MemoryHttp(owner.service), "acme") == 1
    assert not any(node.service.limit_gate.unchecked for node in cluster.nodes)
    await cluster.stop()
