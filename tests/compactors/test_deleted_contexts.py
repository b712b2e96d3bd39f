"""A context may be deleted or purged, or lose a message, while a compactor works on it."""

import asyncio
import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
from aiohttp import web

from support.compactors.compacting_node import CompactingNode, compacting_node
from support.compactors.endpoints import Asked, chat, endpoint
from support.machine.waiting import until


@asynccontextmanager
async def slow_summaries(
    data_dir: Path, contexts: int
) -> AsyncIterator[tuple[CompactingNode, asyncio.Event]]:
    """A node with contexts c0, c1, … whose summaries arrive when the event is set."""
    go = asyncio.Event()

    async def summary(_: Asked) -> web.StreamResponse:
        await go.wait()
        return web.json_response(chat("They talked."))

    async with endpoint(summary) as model, compacting_node(data_dir) as node:
        await node.policy("summarize", {"endpoint": model.url, "model": "m"})
        for number in range(contexts):
            await node.context(f"c{number}")
            await node.talk(f"c{number}", 16)
        await until(lambda: len(model.asked) == contexts, "all runs")
        yield node, go


@pytest.mark.slow
async def test_a_summary_of_a_purged_context_never_reaches_the_next_one_with_its_id(
    tmp_path: Path,
) -> None:
    async with slow_summaries(tmp_path, 1) as (node, go):
        await node.api.call("DELETE", "/v1/contexts/c0?purge=true")
        await node.context("c0", 8000)
        await node.talk("c0", 20)
        go.set()
        counters = node.compactors.counters
        await until(lambda: counters.done or node.compactors.health.failures, "the end of the run")
        assert await node.summaries("c0") == []
        assert "compaction" not in await node.shown("c0")


async def test_a_replacement_by_hand_is_for_one_incarnation_only(tmp_path: Path) -> None:
    async with compacting_node(tmp_path) as node:
        await node.policy("manual", {})
        await node.context("c")
        incarnation = (await node.shown("c"))["incarnation"]
        await node.api.call("DELETE", "/v1/contexts/c?purge=true")
        await node.context("c")
        await node.talk("c", 2)
        body = {"covers": [1, 2], "replacement": [], "if_incarnation": incarnation}
        assert (await node.api.call("POST", "/v1/contexts/c/compact", body)).status == 409


@pytest.mark.slow
async def test_deleted_contexts_say_nothing_about_the_endpoint(tmp_path: Path) -> None:
    async with slow_summaries(tmp_path, 6) as (node, go):
        for number in range(6):
            await node.api.call("DELETE", f"/v1/contexts/c{number}")
        go.set()
        compactors = node.compactors
        await until(lambda: not compactors.counters.running, "the end of all runs")
        assert compactors.health.failures == {"conflict": 6}
        assert not compactors.paused_count() and not node.node.runs.errors()


@pytest.mark.slow
async def test_a_summary_is_written_again_without_an_erased_message(tmp_path: Path) -> None:
    go = asyncio.Event()

    async def summary(asked: Asked) -> web.StreamResponse:
        await go.wait()
        return web.json_response(
            chat(" and ".join(re.findall("secret-.", asked.raw.decode())) or "-")
        )

    async with endpoint(summary) as model, compacting_node(tmp_path) as node:
        await node.policy("summarize", {"endpoint": model.url, "model": "m"})
        await node.context("c")
        for text in ("Hello", "Hi", "Well?", "Well.", "secret-a", "secret-b"):
            role = "user" if text in ("Hello", "Well?", "secret-a") else "assistant"
            message = {"role": role, "content": text}
            await node.api.call("POST", "/v1/contexts/c/messages", {"message": message})
        await node.talk("c", 15)
        await until(lambda: bool(model.asked), "a run")

        await node.api.call("DELETE", "/v1/contexts/c/messages/5")  # while it is summarized
        go.set()
        assert re.findall("secret-.", str(await node.summarised("c"))) == ["secret-b"]
        await node.api.call("DELETE", "/v1/contexts/c/messages/6")  # after that
        assert "secret" not in str(await node.summarised("c"))
