"""Recall on three nodes."""

from pathlib import Path
from typing import Any

import pytest

from context_node.state.api.requests import PolicyChoice, PutContext
from context_node.state.api.searches import Recall
from support.api.service_calls import append, everything
from support.nodes.clusters import TestCluster, until
from support.nodes.in_process import NodeLife

pytestmark = pytest.mark.slow

RAIN = ["Rain again. " * 9] * 20


async def test_a_new_leader_keeps_the_block_and_recalls_as_the_old_one(tmp_path: Path) -> None:
    async def ask(node: NodeLife, context_id: str) -> Any:
        text = "Which code has my locker?"
        return (await until(lambda: append(node.service, context_id, text, key="q"))).recall

    cluster = TestCluster(tmp_path, shards=1)
    policy = PolicyChoice("last_n", {"identifiers": True}, recall=Recall("always"))
    try:
        await cluster.start(3)
        leader = await cluster.leader(0)
        others = [node for node in cluster.nodes if node is not leader]
        for name in "ab":
            await leader.service.writes.put_context(
                name, PutContext(token_budget=400, policy=policy)
            )
            await append(leader.service, name, "My locker has the code Z-4711.", *RAIN)
        await others[0].flush_all()  # The replicas differ in what their indexes have.
        recalled = await ask(others[0], "a")
        before = await everything(leader.service, "a")
        assert 1 in recalled.seqs and "<recalled>" in str(before)

        await leader.kill()
        await cluster.leader(0)

        assert await ask(others[1], "a") == recalled, "a retry gets its first result"
        assert await ask(others[1], "b") == recalled
        assert await everything(others[0].service, "a") == before
        await others[0].service.erasures.erase_message("a", 1)
        await cluster.restart(leader)
        await until(cluster.is_quiet)
        for node in cluster.nodes:
            for name in "ab":
                context = node.node.shards.replica_for(name).context(name)
                assert context is not None
                window = b"".join(item.body for item in context.window.items)
                assert (b"Z-4711" in window) == (name == "b")
    finally:
        await cluster.stop()
