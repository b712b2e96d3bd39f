"""A worker of the user takes ranges, and responds with rewrites."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from context_node.compactors import scheduler
from context_node.contexts.api.requests import TakeRanges
from context_node.contexts.api.views import TakenRange
from support.compactors.compacting_node import CompactingNode, compacting_node
from support.media import png


async def take(node: CompactingNode, query: str = "") -> list[dict[str, Any]]:
    response = await node.api.get(f"/v1/compactions{query}")
    assert response.status == 200, response.body
    found: list[dict[str, Any]] = response.json["compactions"]
    return found


async def submit(node: CompactingNode, task: dict[str, Any], text: str) -> int:
    """Replace the range of a task, as a worker does. Returns the status."""
    body = {
        "covers": task["covers"],
        "if_version": task["if_version"],
        "if_incarnation": task["if_incarnation"],
        "replacement": [{"role": "user", "content": text}],
    }
    path = f"/v1/contexts/{task['context_id']}/compact"
    return (await node.api.call("POST", path, body)).status


async def test_a_worker_takes_a_range_once_and_replaces_it(tmp_path: Path) -> None:
    async with compacting_node(tmp_path) as node:
        await node.policy("worker", {})
        await node.context("c")
        await node.talk("c", 16)
        (task,) = await take(node, "?wait_s=20")
        assert task["context_id"] == "c" and task["covers"][0] == 1
        assert [message["seq"] for message in task["messages"]][-1] == task["covers"][1]
        assert await take(node) == [], "the range is reserved"
        assert (await node.shown("c"))["compaction"]["state"] == "running"
        await node.talk("c", 1)
        assert await submit(node, task, "They said words.") == 200
        (summary,) = await node.summaries("c")
        assert summary["covers"] == task["covers"]
        assert (await node.shown("c"))["compaction"] == {
            "state": "done",
            "covers": task["covers"],
            "failures": 0,
        }
        assert await submit(node, task, "Again.") == 409, "a second response changes nothing"


async def test_a_deleted_policy_gives_no_range_and_windows_stay_in_their_budget(
    tmp_path: Path,
) -> None:
    async with compacting_node(tmp_path) as node:
        await node.policy("worker", {})
        await node.context("c")
        await node.talk("c", 16)
        await node.delete_policy("c")
        assert await take(node) == []
        await node.talk("c", 20)
        assert await take(node) == []
        window = await node.window("c")
        assert window["used_tokens"] <= 1000 and not window["over_budget"]

        await node.policy("worker", {})
        while not await take(node):
            await node.talk("c", 1)


async def test_the_next_range_follows_a_response_at_once(tmp_path: Path) -> None:
    async with compacting_node(tmp_path) as node:
        await node.policy("worker", {"timeout_s": 3600})
        await node.context("c")
        await node.talk("c", 16)
        (first,) = await take(node, "?wait_s=20")
        assert await submit(node, first, "They said words.") == 200
        assert await take(node) == []
        await node.talk("c", 10)
        (second,) = await take(node, "?wait_s=20")
        assert second["covers"][0] == 1 and "covers" in second["messages"][0]


async def test_waiting_contexts_are_found_after_a_restart(tmp_path: Path) -> None:
    async with compacting_node(tmp_path) as node:
        await node.policy("worker", {})
        await node.context("c")
        await node.talk("c", 16)
    async with compacting_node(tmp_path) as node:
        (task,) = await take(node, "?wait_s=20")
        assert task["context_id"] == "c"


async def test_the_room_for_tools_counts_when_waiting_contexts_are_found(tmp_path: Path) -> None:
    async with compacting_node(tmp_path) as node:
        await node.policy("worker", {})
        await node.context("c")
        await node.talk("c", 10)
        used = (await node.window("c"))["used_tokens"]
        usage = {"usage": {"input_tokens": used + 400}, "used_tokens": used}
        for _ in range(2):
            assert (await node.api.call("POST", "/v1/contexts/c/usage", usage)).status == 200
    async with compacting_node(tmp_path) as node:
        (task,) = await take(node, "?wait_s=5")
        assert task["context_id"] == "c"


async def test_long_ranges_come_one_by_one(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Together they could exceed what one node may send to another."""
    monkeypatch.setattr(scheduler, "TAKEN_BYTES_MAX", 100)
    async with compacting_node(tmp_path) as node:
        await node.policy("worker", {})
        for name in ("c", "d"):
            await node.context(name)
            await node.talk(name, 16)
        taken = [await take(node, "?limit=2&wait_s=20") for _ in range(2)]
        assert [[task["context_id"] for task in tasks] for tasks in taken] == [["c"], ["d"]]


async def test_a_range_returns_to_the_workers_after_its_time(tmp_path: Path) -> None:
    async with compacting_node(tmp_path) as node:
        await node.policy("worker", {"timeout_s": 0.1})
        await node.context("c")
        await node.talk("c", 16)
        (first,) = await take(node, "?wait_s=20")
        (second,) = await take(node, "?wait_s=20")
        assert second["covers"] == first["covers"]
        compaction = (await node.shown("c"))["compaction"]
        assert (compaction["failures"], compaction["last_error"]) == (
            1,
            "There was no response in time.",
        )
        assert await submit(node, second, "New.") == 200
        assert await submit(node, first, "Old.") == 409


async def test_a_waiting_worker_gets_a_range_as_soon_as_there_is_one(tmp_path: Path) -> None:
    async with compacting_node(tmp_path) as node:
        await node.policy("worker", {}, "mine")
        await node.policy("worker", {}, "theirs")
        await node.context("c", policy="theirs")
        await node.context("d", policy="mine")
        waiting = asyncio.create_task(take(node, "?wait_s=20&policy=mine&format=openai"))
        await node.talk("c", 16)
        await node.talk("d", 16)
        (task,) = await waiting
        assert (task["context_id"], task["policy"]) == ("d", "mine")
        assert task["messages"][0] == {"role": "user", "content": " word" * 20}


async def test_a_worker_that_disconnects_while_it_waits_gets_no_range(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Other workers would get the range only after its deadline."""
    async with compacting_node(tmp_path) as node:
        take_ranges = node.node.service.compactions.take_ranges
        begun, ended = asyncio.Event(), asyncio.Event()

        async def watched(request: TakeRanges) -> list[TakenRange]:
            begun.set()
            try:
                return await take_ranges(request)
            finally:
                ended.set()

        monkeypatch.setattr(node.node.service.compactions, "take_ranges", watched)
        stopped = asyncio.create_task(take(node, "?wait_s=20"))
        await begun.wait()
        stopped.cancel()
        async with asyncio.timeout(10):
            await ended.wait()
        await node.policy("worker", {})
        await node.context("c")
        await node.talk("c", 16)
        assert len(await take(node, "?wait_s=20")) == 1


async def test_a_worker_for_a_policy_without_ranges_is_told_so(tmp_path: Path) -> None:
    async with compacting_node(tmp_path) as node:
        await node.policy("webhook", {"url": "http://127.0.0.1:1/"}, "hook")
        for policy, status in (("latr", 404), ("hook", 400)):
            refused = await node.api.get(f"/v1/compactions?wait_s=20&policy={policy}")
            assert refused.status == status and policy in refused.json["message"]


async def test_strategies_that_run_outside_need_a_named_policy(tmp_path: Path) -> None:
    async with compacting_node(tmp_path) as node:
        for strategy, config in (
            ("webhook", {"url": "http://127.0.0.1:1/"}),
            ("summarize", {"endpoint": "http://127.0.0.1:1/", "model": "m"}),
            ("worker", {}),
        ):
            policy = {"strategy": strategy, "config": config}
            refused = await node.api.call("PUT", "/v1/contexts/c", {"policy": policy})
            assert (refused.status, refused.error, refused.field) == (
                422,
                "invalid_policy",
                "policy.strategy",
            )


async def test_a_worker_gets_the_files_of_its_range(tmp_path: Path) -> None:
    url = f"data:image/png;base64,{png(8, 8, padding=20_000)}"
    message = {"role": "user", "content": [{"type": "image_url", "image_url": {"url": url}}]}
    async with compacting_node(tmp_path) as node:
        await node.policy("worker", {})
        await node.context("c")
        body = {"message": {**message, "token_count": 10}}
        await node.api.call("POST", "/v1/contexts/c/messages", body)
        await node.talk("c", 16)

        (task,) = await take(node, "?wait_s=20&format=openai")

    assert task["messages"][0] == message
