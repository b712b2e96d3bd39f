"""Appends go on while an endpoint misbehaves in every way."""

import asyncio
from collections import Counter
from pathlib import Path
from random import Random

import msgspec
import pytest
from aiohttp import web

from context_node.state.api.requests import Append, ReadWindow
from support.api.service_calls import message
from support.compactors.compacting_node import CompactingNode, compacting_node
from support.compactors.endpoints import Asked, chat, endpoint
from support.machine.effort import examples

CONTEXTS = 8
APPENDS = examples(100_000)
BUDGET = 600


class Moody:
    """An endpoint that is slow, wrong or correct by chance. It notes contexts that are asked for
    while an earlier request for them is open."""

    def __init__(self, seed: int) -> None:
        self.rng = Random(seed)
        self.open: Counter[str] = Counter()
        self.twice: list[str] = []
        self.names: Counter[str] = Counter()

    async def respond(self, asked: Asked) -> web.StreamResponse:
        self.names[asked.headers["webhook-id"]] += 1
        context_id = asked.body["data"]["context_id"]
        if self.open[context_id]:
            self.twice.append(context_id)
        self.open[context_id] += 1
        try:
            return await self._respond()
        finally:
            self.open[context_id] -= 1

    async def _respond(self) -> web.StreamResponse:
        mood = self.rng.randrange(8)
        if mood == 0:
            await asyncio.sleep(0.2)
        if mood == 1:
            return web.Response(text="<html>")
        if mood == 2:
            return web.json_response(chat("not a replacement"), status=500)
        if mood == 3:
            return web.json_response({"replacement": [{"role": "user", "content": " a" * 900}]})
        if mood == 4:
            await asyncio.sleep(0.02)
        return web.json_response({"replacement": [{"role": "user", "content": "They talked."}]})


async def write(node: CompactingNode, context_id: str, count: int, seed: int) -> None:
    """Append messages one after the other, and check every tenth window."""
    rng = Random(seed)
    for number in range(1, count + 1):
        sent = message(f"{number}" + " word" * rng.randrange(40), rng.choice(("user", "assistant")))
        assert (
            await node.node.service.appends.append(context_id, Append([sent]))
        ).last_seq == number
        if number % 10 == 0:
            body = (await node.node.service.windows.window(context_id, ReadWindow())).body
            window = msgspec.json.decode(body or b"")
            assert window["used_tokens"] <= BUDGET or window["over_budget"]


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.generated
async def test_w1_w6_h1_nothing_is_lost_and_no_range_is_begun_twice(tmp_path: Path) -> None:
    moody = Moody(1)
    async with endpoint(moody.respond) as hook, compacting_node(tmp_path) as node:
        config = {"url": hook.url, "timeout_s": 30, "runs_per_hour": 10_000}
        await node.policy("webhook", config)
        each = APPENDS // CONTEXTS
        names = [f"c{number}" for number in range(CONTEXTS)]
        for name in names:
            await node.context(name, BUDGET)
        async with asyncio.TaskGroup() as group:
            for seed, name in enumerate(names):
                group.create_task(write(node, name, each, seed))
        for name in names:
            lines = [line async for line in node.node.service.reads.export(name)]
            texts = [
                msgspec.json.decode(line)["parts"][0]["text"]
                for line in b"".join(lines).splitlines()
            ]
            assert [int(text.split()[0]) for text in texts] == [*range(1, each + 1)]
        counters = node.compactors.counters
        assert counters.done and len(node.compactors.health.failures) > 2
        assert moody.twice == [] and set(moody.names.values()) == {1}
