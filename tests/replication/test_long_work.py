"""S1: work on a long window or a large batch leaves the event loop to other requests."""

import asyncio
import threading
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from context_node.cluster.replication import replica
from context_node.cluster.replication.maintenance.context_cache import context_bytes
from context_node.state.apply import rewrites
from context_node.state.shard.commands import Compare
from context_node.state.shard.context import LONG_BYTES, LONG_ITEMS
from context_node.storage.databases import prepared_rows
from context_windows.window import extents
from support.api.service_calls import append
from support.machine.waiting import until
from support.nodes.in_process import BY_HAND, served
from support.raft.entry_tape import EntryTape

COUNT = 2 * LONG_ITEMS
STEP = {"message": {"role": "user", "content": "word " * 30_000}}


@pytest.mark.sampled
@pytest.mark.full
@pytest.mark.parametrize(
    ("method", "path", "body"),
    [
        ("GET", "/context", None),
        ("PUT", "", {"tokenizer": "cl100k_base"}),
        ("PUT", "/messages/5/pin", None),
        ("DELETE", "/messages/5", None),
        ("PUT", "/branch", {"head": COUNT - 2}),
        ("POST", "/compact", {"rebuild": True}),
        ("POST", "/fork", {}),
        ("POST", "/messages", STEP),
    ],
    ids=["read", "recount", "pin", "erase", "switch", "rebuild", "fork", "evict"],
)
async def test_s1_no_turn_of_the_event_loop_restores_a_long_window(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, method: str, path: str, body: Any
) -> None:
    turn, by_turn, live_item = 0, Counter[int | None](), extents.live_item

    def counted(*arguments: Any) -> Any:
        by_turn[turn if threading.current_thread() is threading.main_thread() else None] += 1
        return live_item(*arguments)

    async with served(tmp_path, shards=1) as one:
        await one.chat("chat", token_budget=40_000)
        for _ in range(COUNT // 500):
            await append(one.node.service, "chat", *["Hello."] * 500)
        await one.node.flush_all()
        one.node.forget_all()
        monkeypatch.setattr(extents, "live_item", counted)

        request = asyncio.create_task(one.ask(method, f"/contexts/chat{path}", body))
        while not request.done():
            await asyncio.sleep(0)
            turn += 1
        await request

    assert by_turn.total() >= COUNT
    assert all(count <= LONG_ITEMS for turn, count in by_turn.items() if turn is not None)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("method", "path"), [("DELETE", "/messages/5"), ("POST", "/fork")], ids=["erase", "fork"]
)
async def test_s1_the_cache_counts_the_window_of_an_adopted_copy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, method: str, path: str
) -> None:
    """It is measured at once, because on a follower no request uses the context afterwards."""
    async with served(tmp_path, shards=1, maintenance=BY_HAND) as one:
        await one.chat("chat", token_budget=40_000)
        for _ in range(COUNT // 500):
            await append(one.node.service, "chat", *["Hello."] * 500)
        await one.node.flush_all()
        one.node.forget_all()
        cache, held = one.node.maintenance.cache, one.node.node.shards.replica_for("chat")
        adopt, uncounted = replica.adopt, list[int]()

        def measure() -> None:
            cache.shrink()
            uncounted.append(sum(map(context_bytes, held.machine.contexts.values())) - cache.bytes)

        def adopt_after_a_round(*machines: Any) -> None:
            cache.shrink()
            adopt(*machines)
            asyncio.get_running_loop().call_soon(measure)

        monkeypatch.setattr(replica, "adopt", adopt_after_a_round)

        await one.ask(method, f"/contexts/chat{path}", {} if method == "POST" else None)

    assert uncounted == [0]


@pytest.mark.slow
async def test_s1_a_write_waits_for_one_long_command_and_not_for_all(tmp_path: Path) -> None:
    async with served(tmp_path, shards=1) as one:
        await one.chat("chat", token_budget=40_000)
        await one.chat("small")
        for _ in range(COUNT // 500):
            await append(one.node.service, "chat", *["Hello."] * 500)
        writes, held = one.node.service.writes, one.node.node.shards.replica_for("chat")
        pins = [asyncio.create_task(writes.pin("chat", seq, True)) for seq in range(1, 6)]
        await until(lambda: held.in_flight, "the first pin")

        await append(one.node.service, "small", "Hello.")

        assert sum(pin.done() for pin in pins) <= 2
        await asyncio.gather(*pins)


@pytest.mark.slow
@pytest.mark.parametrize("is_compared", [False, True], ids=["flush", "comparison"])
@pytest.mark.parametrize(
    "hay", [["hay " * 20_000], ["hay " * 2_000], ["hay"] * 256], ids=["large", "many", "parts"]
)
async def test_s1_no_turn_of_the_event_loop_hashes_the_words_of_a_large_batch(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, hay: list[str], is_compared: bool
) -> None:
    turn, by_turn, words_of = 0, Counter[int | None](), prepared_rows.words_of

    def counted(body: bytes) -> prepared_rows.Words:
        by_turn[turn if threading.current_thread() is threading.main_thread() else None] += len(
            body
        )
        return words_of(body)

    monkeypatch.setattr(prepared_rows, "words_of", counted)
    async with served(tmp_path, shards=1, maintenance=BY_HAND) as one:
        await one.chat("chat")
        batch = [
            {"role": "user", "parts": [{"type": "text", "text": text} for text in texts]}
            for texts in (hay, ["needle"], *[hay] * 15)
        ]
        await one.ask("POST", "/contexts/chat/messages", {"messages": batch})
        held = one.node.node.shards.replica_for("chat")

        async def store() -> None:
            if is_compared:
                await held.propose(Compare(0, "mark"))
            await one.node.flush_all()

        storing = asyncio.create_task(store())
        while not storing.done():
            await asyncio.sleep(0)
            turn += 1
        await storing

        assert by_turn.total() > 100_000
        assert all(size < 20_000 for turn, size in by_turn.items() if turn is not None)
        found = await one.ask("GET", "/contexts/chat/search?q=needle")
        assert [hit["seq"] for hit in found["results"]] == [2]


@pytest.mark.slow
async def test_s1_a_window_of_few_large_messages_is_rebuilt_in_a_thread(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    threads, rebuilt = set[threading.Thread](), rewrites.rebuilt

    def watched(*arguments: Any) -> Any:
        threads.add(threading.current_thread())
        return rebuilt(*arguments)

    monkeypatch.setattr(rewrites, "rebuilt", watched)
    async with served(tmp_path, shards=1) as one:
        await one.chat("chat", token_budget=2_000_000)
        for _ in range(6):
            await append(one.node.service, "chat", "haystack " * (LONG_BYTES // 45))
        await one.node.flush_all()

        await one.ask("POST", "/contexts/chat/compact", {"rebuild": True})

    assert threads and threading.main_thread() not in threads


@pytest.mark.slow
async def test_s1_the_entry_of_a_switch_only_names_large_messages(tmp_path: Path) -> None:
    texts, tape = [f"{number} " + "hay " * 100_000 for number in range(4)], EntryTape()
    with tape.running():
        async with served(tmp_path, shards=1) as one:
            await one.chat("chat", "Hello.", token_budget=1_000_000)
            await append(one.node.service, "chat", *texts)
            await one.ask("PUT", "/contexts/chat/branch", {"head": 1})

            await one.ask("PUT", "/contexts/chat/branch", {"head": 4})

            window = await one.ask("GET", "/contexts/chat/context")
    assert [message["parts"][0]["text"] for message in window["messages"]][1:] == texts[:3]
    assert len(tape.entries[0][max(tape.entries[0])][3]) < 1_000


@pytest.mark.slow
@pytest.mark.parametrize("shards", [1, 4])
async def test_s1_no_turn_of_the_event_loop_applies_two_large_batches(
    tmp_path: Path, shards: int
) -> None:
    size, names = replica.APPENDED_MAX + 1, [f"chat-{number}" for number in range(4)]
    async with served(tmp_path, shards=shards) as one:
        for name in names:
            await one.chat(name, token_budget=40_000)
        held = {name: one.node.node.shards.replica_for(name) for name in names}
        disk = threading.Event()  # All entries are then committed at once.
        job = asyncio.create_task(one.node.engine.log_job(lambda _: disk.wait()))
        appends = asyncio.gather(*[append(one.node.service, at, *["Hi"] * size) for at in names])
        try:
            await until(lambda: sum(at.in_flight for at in {*held.values()}) == 4, "the proposals")
        finally:
            disk.set()
        totals = {0}
        while not appends.done():
            await asyncio.sleep(0)
            totals.add(sum(held[at].machine.contexts[at].meta.last_seq for at in names))
        await asyncio.gather(job, appends)

    assert sorted(totals) == [number * size for number in range(5)]
