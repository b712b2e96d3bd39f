"""Runs in a cluster: one at a time for a range, also while the leader changes."""

import asyncio
import time
from pathlib import Path
from typing import Any

import msgspec
import pytest
from aiohttp import web

from context_node.base.config.settings import CompactorOptions
from context_node.control.placement.shard_ids import shard_for
from context_node.jobs.summaries.runner import Compactors
from context_node.state.api.requests import (
    PolicyChoice,
    PutContext,
    PutPolicy,
    ReadWindow,
)
from support.api.service_calls import append
from support.compactors.endpoints import Asked, endpoint, json_responder, silence
from support.nodes.clusters import TestCluster, cluster_admin, until
from support.nodes.in_process import SHARDS, NodeLife, run


def now_ms() -> int:
    return time.time_ns() // 10**6


def compacting(node: NodeLife) -> asyncio.Task[None]:
    compactors = Compactors(
        node.node.runs,
        node.service.compactions.compact,
        node.service.files.with_files,
        CompactorOptions(backoff_s=0.02),
        now_ms=node.clock,
        jitter=lambda: 0.5,
    )
    return asyncio.create_task(compactors.run())


async def summaries(node: NodeLife, context_id: str) -> list[Any]:
    body = (await node.service.windows.window(context_id, ReadWindow())).body
    assert body is not None
    return [one for one in msgspec.json.decode(body)["messages"] if "covers" in one]


async def fill(node: NodeLife, context_id: str) -> None:
    await node.service.writes.put_context(
        context_id, PutContext(token_budget=1000, policy=PolicyChoice(ref="p"))
    )
    for _ in range(16):
        await append(node.service, context_id, " word" * 20, " word" * 20)


@pytest.mark.slow
def test_a_new_leader_waits_for_the_deadline_of_a_run(tmp_path: Path) -> None:
    async def check() -> None:
        cluster = await TestCluster(tmp_path, clock=now_ms).start(3)
        go = asyncio.Event()

        async def respond(_: Asked) -> web.StreamResponse:
            await go.wait()
            return web.json_response({"replacement": [{"role": "user", "content": "Before."}]})

        async with endpoint(respond) as hook:
            leader = await cluster.leader(shard_for("c", SHARDS))
            tasks = {id(node): compacting(node) for node in cluster.nodes}
            config = {"url": hook.url, "timeout_s": 1.0}
            await leader.service.policies.put_policy("p", PutPolicy("webhook", config))
            await fill(leader, "c")
            await until(lambda: _true(len(hook.asked) == 1))
            tasks[id(leader)].cancel()
            await leader.kill()
            rest = cluster.alive
            await until(lambda: _true(len(hook.asked) == 2))
            started = [int(asked.headers["webhook-timestamp"]) for asked in hook.asked]
            assert started[1] - started[0] >= 5, "the first run had its whole time"
            go.set()
            (summary,) = await until(lambda: summaries(rest[0], "c"))
            assert summary["covers"] == hook.asked[1].body["data"]["covers"]
            for task in tasks.values():
                task.cancel()
            await asyncio.gather(*tasks.values(), return_exceptions=True)
        await cluster.stop()

    run(check())


async def _true(value: bool) -> bool:
    return value


@pytest.mark.slow
def test_a_result_reaches_the_new_leader_after_a_transfer(tmp_path: Path) -> None:
    async def check() -> None:
        cluster = await TestCluster(tmp_path, clock=now_ms).start(3)
        go = asyncio.Event()

        async def respond(_: Asked) -> web.StreamResponse:
            await go.wait()
            return web.json_response({"replacement": [{"role": "user", "content": "Before."}]})

        async with endpoint(respond) as hook:
            shard = shard_for("c", SHARDS)
            leader = await cluster.leader(shard)
            tasks = [compacting(node) for node in cluster.nodes]
            await leader.service.policies.put_policy("p", PutPolicy("webhook", {"url": hook.url}))
            await fill(leader, "c")
            await until(lambda: _true(len(hook.asked) == 1))
            other = next(node for node in cluster.nodes if node is not leader)
            assert other.node.cluster is not None and leader.node.admin is not None
            await leader.node.admin.transfer_leader(shard, other.node.cluster.members.number)
            await until(lambda: _true(other.engine.replicas[shard].leads))
            go.set()
            await until(lambda: summaries(other, "c"))
            assert len(hook.asked) == 1, "nobody began the range again"
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)
        await cluster.stop()

    run(check())


def test_the_cluster_reports_why_the_runs_of_a_policy_fail(tmp_path: Path) -> None:
    async def check() -> None:
        cluster = await TestCluster(tmp_path, clock=now_ms).start(1)
        (node,) = cluster.nodes
        task = compacting(node)

        async def errors() -> dict[str, str]:
            (one,) = await cluster_admin(node).policies()
            return one.errors

        async with endpoint(json_responder({}, 500)) as hook:
            await node.service.policies.put_policy("p", PutPolicy("webhook", {"url": hook.url}))
            await fill(node, "c")
            assert await until(errors) == {"p": "The endpoint responded with status 500."}
            hook.respond = json_responder({"replacement": [{"role": "user", "content": "Before."}]})
            await until(lambda: summaries(node, "c"))
            await until(lambda: _true(not node.node.runs.errors()))
            hook.respond = json_responder({}, 500)
            await fill(node, "another")
            await until(errors)
            hook.respond = silence
            assert await errors()
            await node.service.policies.put_policy(
                "p", PutPolicy("webhook", {"url": f"{hook.url}/right"})
            )
            assert not await errors(), "the failure was one of the old address"
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
        await cluster.stop()

    run(check())
