"""The cache of rendered windows: what a read costs, and what stays in memory."""

import asyncio
import json
from pathlib import Path
from random import Random
from typing import Any

import pytest

from context_node.service import preparation
from context_node.service.windows import rendering
from context_node.service.windows.rendering import Variant
from context_node.service.windows.window_cache import WindowCache
from context_node.state.api.requests import Append, PutContext, ReadWindow
from support.api.service_calls import message
from support.nodes.clusters import TestCluster, until
from support.nodes.in_process import NodeLife, life, run

OPENAI = ReadWindow("openai")


async def talk(node: NodeLife, context_id: str, count: int) -> None:
    """Append questions and answers of 500 bytes, which compress to about a third."""
    random = Random(f"{context_id} {count}")
    words = ("order", "flight", "seat", "bag", "refund", "Monday", "gate", "delay")
    texts = (" ".join(random.choices(words, k=80)) for _ in range(count))
    batch = [message(text, ("user", "assistant")[n % 2]) for n, text in enumerate(texts)]
    await node.service.appends.append(context_id, Append(batch, batch=True, create=True))


def calls_of(monkeypatch: pytest.MonkeyPatch, module: object, name: str) -> list[tuple[Any, ...]]:
    """The arguments of each call of a function from now on."""
    calls, function = [], getattr(module, name)

    def noted(*arguments: Any) -> Any:
        calls.append(arguments)
        return function(*arguments)

    monkeypatch.setattr(module, name, noted)
    return calls


@pytest.mark.sampled
@pytest.mark.parametrize(
    "read",
    [
        OPENAI,
        ReadWindow("anthropic", "claude-opus-4-5"),
        ReadWindow("gemini", budget_tokens=20_000),
        ReadWindow("openai", "gpt-4"),
    ],
    ids=["own", "other model", "budget", "smaller model"],
)
def test_a_step_writes_and_counts_only_new_messages(
    read: ReadWindow, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def check() -> None:
        node = await life(tmp_path, shards=1).start()
        await node.service.writes.put_context(
            "c", PutContext(token_budget=50_000, instructions=b'"Hi"')
        )
        await talk(node, "c", 200)
        await node.service.windows.window("c", read)
        writes = calls_of(monkeypatch, rendering, "_write")
        recounts = calls_of(monkeypatch, preparation, "_recount")
        settings = calls_of(monkeypatch, preparation, "preamble_sizes")

        await talk(node, "c", 2)
        window = await node.service.windows.window("c", read)
        assert (await node.service.windows.window("c", read)).body == window.body

        assert [len(json.loads(messages)) <= 6 for _, messages, _ in writes] == [True]
        assert len(recounts) <= 2 and not settings
        await node.stop()

    run(check())


@pytest.mark.slow
def test_a_window_is_written_once_for_many_reads_and_in_slices(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def check() -> None:
        node = await life(tmp_path, shards=1).start()
        await node.service.writes.put_context("c", PutContext(token_budget=100_000))
        await talk(node, "c", 500)
        writes = calls_of(monkeypatch, rendering, "_write")
        first, *others = (
            asyncio.create_task(node.service.windows.window("c", OPENAI)) for _ in range(9)
        )
        while not writes:  # noqa: ASYNC110 - to cancel between two slices
            await asyncio.sleep(0)
        first.cancel()

        windows = await asyncio.gather(*others)

        assert first.cancelled() and len({each.body for each in windows}) == 1
        assert len(json.loads(windows[0].body or b"")["messages"]) == 500
        assert max(len(messages) for _, messages, _ in writes) < 2 * rendering.SLICE_BYTES
        assert sum(len(json.loads(messages)) for _, messages, _ in writes) < 550
        await node.stop()

    run(check())


@pytest.mark.slow
def test_windows_that_fit_only_compressed_stay_and_are_patched_as_they_are(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def check() -> None:
        node = await life(tmp_path, shards=1, window_cache_bytes=250_000).start()
        bases = {}
        for name in "abcdef":
            await node.service.writes.put_context(name, PutContext(token_budget=100_000))
            await talk(node, name, 150)
            window = await node.service.windows.window(name, ReadWindow("openai", base="none"))
            assert len(window.body or b"") > 250_000 / 4
            bases[name] = json.loads(window.body or b"")["base"]
        unpacked = calls_of(monkeypatch, rendering, "_decompress")

        for name, base in bases.items():
            await talk(node, name, 2)
            patch = await node.service.windows.window(name, ReadWindow("openai", base=base))
            assert len(json.loads(patch.body or b"")["messages"]) == 2

        cache = node.node.windows
        assert not unpacked and cache.size_bytes <= 250_000
        assert (cache.counts.hits, cache.counts.patches, cache.counts.evictions) == (6, 6, 0)
        whole = await node.service.windows.window("a", OPENAI)
        assert unpacked and len(json.loads(whole.body or b"")["messages"]) == 152
        await node.stop()

    run(check())


@pytest.mark.slow
@pytest.mark.parametrize(
    "read",
    [ReadWindow("openai", budget_tokens=6_000), ReadWindow("openai", "gpt-4")],
    ids=["budget", "smaller model"],
)
def test_h8_the_items_of_a_fitted_window_count_as_cache_and_leave_with_an_erasure(
    read: ReadWindow, tmp_path: Path
) -> None:
    async def check() -> None:
        node = await life(tmp_path, shards=1).start()
        await node.service.writes.put_context("c", PutContext(token_budget=50_000))
        await talk(node, "c", 200)

        window = await node.service.windows.window("c", read)

        assert len(window.body or b"") < 100 * 500 and node.node.windows.size_bytes > 200 * 500
        await node.service.erasures.erase_message("c", 1)
        assert node.node.windows.size_bytes == 0
        await node.stop()

    run(check())


def test_most_reads_hit_if_contexts_take_turns_and_a_tenth_does_not_fit() -> None:
    cache, hits = WindowCache(100 * 4_000), 0
    for number in range(110 * 20):
        entry = cache.entry(0, f"c{number % 110}", Variant("parts"))
        hits += entry.size_bytes > 0
        cache.account(entry)
        assert cache.size_bytes <= 100 * 4_000

    assert hits > 0.6 * 110 * 20 and cache.counts.evictions


@pytest.mark.slow
def test_a_purge_drops_the_windows_on_every_replica_and_a_step_takes_one_hop(
    tmp_path: Path,
) -> None:
    async def check() -> None:
        cluster = await TestCluster(tmp_path, shards=1).start(2)
        leader = await cluster.leader(0)
        (other,) = (node for node in cluster.nodes if node is not leader)
        stepped = await other.service.appends.step(
            "c", Append([message()], create=True), OPENAI, 60
        )
        assert stepped.window is not None
        assert leader.node.windows.size_bytes and not other.node.windows.size_bytes
        assert (await other.service.windows.window("c", OPENAI)).body == stepped.window.body
        assert other.node.windows.size_bytes

        await leader.service.writes.purge_context("c")

        async def are_empty() -> bool:
            return not any(node.node.windows.size_bytes for node in cluster.nodes)

        await until(are_empty)
        await cluster.stop()

    run(check())
