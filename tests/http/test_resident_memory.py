"""S1: streams and vocabularies stay within the memory budget of a real process.

With `-s` the tests print their figures. TEST_EFFORT=1 has the full sizes."""

import asyncio
import base64
import tracemalloc
from contextlib import AsyncExitStack
from pathlib import Path
from random import Random
from typing import Any

import aiohttp
import pytest

from support.machine.effort import EFFORT
from support.media import b64, png
from support.nodes.in_process import served
from support.nodes.measured import measured_node, needs_proc

pytestmark = [pytest.mark.slow, needs_proc]

MODELS = (
    *("gpt-5.2", "gemini-2.5-pro", "qwen3.5-27b", "qwen3-32b"),
    *("mistral-large-latest", "deepseek-chat", "gpt-4", "claude-opus-4-7"),
)
"""One for each vocabulary."""
SSE = {"Accept": "text/event-stream"}


def photo(seed: int) -> list[dict[str, Any]]:
    data = b64(base64.b64decode(png(1500, 900)) + Random(seed).randbytes(3_000_000))
    return [{"type": "image_url", "image_url": {"url": f"data:image/png;base64,{data}"}}]


async def receive(stream: aiohttp.ClientResponse, size: int) -> None:
    while size > 0:
        piece = await stream.content.readany()
        assert piece, "the stream has ended"
        size -= len(piece)
    stream.close()


@pytest.mark.parametrize(
    ("streams", "count", "is_live", "is_text"),
    [(40, 5, False, False), (200, 1, True, False), (200, 2, False, True)],
    ids=["replayed photos", "a live photo", "replayed long texts"],
)
@pytest.mark.full
async def test_s1_streams_hold_no_copies_of_their_messages(
    tmp_path: Path, streams: int, count: int, is_live: bool, is_text: bool
) -> None:
    streams = round(streams * max(0.5, EFFORT))
    size = count * (1_000_000 if is_text else 4_000_000)
    async with measured_node(tmp_path, "512MiB") as node:

        async def write() -> None:
            for seed in range(count):
                await node.append("c", "word " * 200_000 if is_text else photo(seed))

        await node.append("c", "hello")
        if not is_live:
            await write()
        before = node.reset_peak()
        url = "c/stream?format=openai"
        opened = await asyncio.gather(*[node.session.get(url, headers=SSE) for _ in range(streams)])
        if is_live:
            await write()
        await asyncio.gather(*[receive(stream, size) for stream in opened])
        peak = node.mib("VmHWM")

    print(f"{streams} streams: from {before} to {peak} MiB")
    assert peak - before < 64, "the default of in_flight_bytes_max"


@pytest.mark.full
async def test_s1_a_small_node_serves_all_models_in_turn(tmp_path: Path) -> None:
    async with measured_node(tmp_path, "256MiB") as node:
        before = node.reset_peak()
        for model in reversed(MODELS):  # The largest is built when all others are loaded.
            assert (await node.session.put(model, json={"model": model})).status == 201
            await node.append(model, "hello")
        after = node.mib("VmRSS")
        for model in MODELS:  # A large request still finds room.
            await node.append(model, "word " * 200_000)
        peak = node.mib("VmHWM")

    print(f"vocabularies: from {before} to {after} MiB, at most {peak}")
    assert after - before < 100 and peak < 256


async def test_s1_an_idle_connection_does_not_hold_its_last_response(tmp_path: Path) -> None:
    async with served(tmp_path, shards=1) as one, AsyncExitStack() as sessions:
        await one.chat("chat", "word " * 100_000, token_budget=200_000)
        await one.ask("GET", "/contexts/chat/messages")
        tracemalloc.start()
        sessions.callback(tracemalloc.stop)

        for _ in range(10):
            session = aiohttp.ClientSession(headers={"Accept-Encoding": "identity"})
            await sessions.enter_async_context(session)
            async with session.get(f"{one.url}/v1/contexts/chat/messages") as response:
                assert sum([len(piece) async for piece in response.content.iter_any()]) > 500_000

        assert tracemalloc.get_traced_memory()[0] < 5 * 500_000


@pytest.mark.full
async def test_the_first_write_finds_its_vocabulary_loaded(tmp_path: Path) -> None:
    async with measured_node(tmp_path, "512MiB") as node:
        before = node.reset_peak()
        await node.append("c", "hello")
        assert node.mib("VmHWM") - before < 16, "loading it takes over 50 MiB"
