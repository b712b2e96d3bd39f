"""Appends through a node that does not lead the context's shard."""

import asyncio
import itertools
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace

from context_node.cluster.replication.pending import outcome_unknown
from context_node.control.placement.shard_ids import shard_for
from context_node.state.api.errors import ContextNotFound, OutcomeUnknown
from context_node.state.api.requests import Append, PutContext
from context_node.state.api.results import CommandResult
from context_windows.preparation.new_messages import NewMessage
from support.api.service_calls import append, history, message_texts
from support.nodes.clusters import TestCluster, cluster_admin, cluster_parts, until
from support.nodes.in_process import SHARDS, NodeLife, run

CODE = "for (let i = 0; i < 10; i++) { console.log(`строка ${i}`); }"
"""Costs a different number of tokens in each tokenizer."""


def context_ids(shard: int, count: int) -> list[str]:
    """The first context ids of a shard."""
    names = (f"c{number}" for number in itertools.count())
    return list(
        itertools.islice((name for name in names if shard_for(name, SHARDS) == shard), count)
    )


@asynccontextmanager
async def leader_and_other(folder: Path) -> AsyncIterator[tuple[NodeLife, NodeLife]]:
    """Two nodes of a cluster. The first one leads shards 0 and 1."""
    cluster = await TestCluster(folder).start(2)
    leader, other = cluster.nodes
    for shard in (0, 1):

        async def leads(shard: int = shard) -> bool:
            if await cluster.leader(shard) is not leader:
                await cluster_admin(leader).transfer_leader(
                    shard, cluster_parts(leader).members.number
                )
            return bool(leader.engine.replicas[shard].leads)

        await until(leads)
    yield leader, other
    await cluster.stop()


@pytest.mark.slow
def test_an_append_has_the_same_effect_through_every_node(tmp_path: Path) -> None:
    async def check() -> None:
        async with leader_and_other(tmp_path) as (leader, other):
            here, there = context_ids(0, 2)
            for name, node in ((here, leader), (there, other)):
                with pytest.raises(ContextNotFound):
                    await append(node.service, name, "too early", create=False)
                await leader.service.writes.put_context(name, PutContext(tokenizer="cl100k_base"))
                node.forget_all()
                await other.flush_all()
                other.forget_all()
                calling = NewMessage(
                    "assistant",
                    [{"type": "tool_call", "tool_call_id": "1", "name": "look", "input": {}}],
                )
                result = NewMessage(
                    "tool", [{"type": "tool_result", "tool_call_id": "1", "output": CODE}]
                )
                results = [
                    await append(node.service, name, CODE, key="k"),
                    await append(node.service, name, CODE, key="k"),
                    await append(node.service, name, CODE, "second", if_seq=1),
                    await node.service.appends.append(name, Append([calling])),
                    await node.service.appends.append(name, Append([result])),
                ]
                results = [replace(result, incarnation=0) for result in results]
                if node is leader:
                    expected = results
            assert results == expected
            assert results[0].budget == (8192, "cl100k_base")
            assert [one.last_seq for one in results] == [1, 1, 3, 4, 5]
            for one, two in zip(
                await history(other.service, here), await history(other.service, there), strict=True
            ):
                assert (one["parts"], one["token_count"]) == (two["parts"], two["token_count"])

    run(check())


@pytest.mark.slow
def test_a_stuck_shard_delays_no_forwarded_append_of_another(tmp_path: Path) -> None:
    async def check() -> None:
        async with leader_and_other(tmp_path) as (leader, other):
            (stuck,), fluent = context_ids(0, 1), context_ids(1, 3)
            replica: Any = leader.engine.replicas[0]
            never: asyncio.Future[CommandResult] = asyncio.get_running_loop().create_future()
            replica.propose = lambda _command: never
            waiting = asyncio.create_task(append(other.service, stuck, "text"))
            await asyncio.gather(*(append(other.service, name, "text") for name in fluent))
            assert not waiting.done()
            never.set_exception(outcome_unknown())
            with pytest.raises(OutcomeUnknown):
                await waiting
            for name in fluent:
                assert message_texts(await history(other.service, name)) == ["text"]

    run(check())


def test_keywords_and_defaults_of_an_operation_reach_the_leader(tmp_path: Path) -> None:
    async def check() -> None:
        cluster = TestCluster(tmp_path)
        leader, empty = await cluster.add(), await cluster.add()
        await append(leader.service, "c", "first", "second")
        page = await empty.service.reads.tail(limit=1, context_id="c", offset=0)
        assert page == await leader.service.reads.tail("c", 0, 1)
        assert b"second" in page.messages[0]
        await cluster.stop()

    run(check())
