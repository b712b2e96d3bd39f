"""A subscription returns the replay, one `context` frame and then live messages, each once and in
order, at any speed of the consumer."""

import asyncio
import json
from pathlib import Path

import pytest

from context_node.service.service import Service
from context_node.service.streams.subscriptions import BYTES_PER_PULL, NOTICES_MAX, Subscription
from context_node.state.api.errors import CursorAhead, Unavailable
from context_node.state.api.requests import Append, Compact, PutContext
from context_node.state.api.views import Frame
from context_windows.preparation.new_messages import NewMessage
from support.api.service_calls import append, message
from support.machine.waiting import until
from support.nodes.in_process import BY_HAND, EAGER, life, run


async def take(subscription: Subscription, count: int) -> list[Frame]:
    """The next `count` frames."""
    frames = []
    for _ in range(count):
        frame = await subscription.next(30.0)
        assert frame is not None, f"no frame after {frames}"
        frames.append(frame)
    return frames


async def all_now(subscription: Subscription) -> list[Frame]:
    """All frames that are ready."""
    frames = []
    while (frame := await subscription.next(0.0)) is not None:
        frames.append(frame)
    return frames


def shape(frames: list[Frame]) -> list[str | int]:
    """The seqs of messages and the event names of all other frames."""
    return [frame.event if frame.seq is None else frame.seq for frame in frames]


@pytest.mark.sampled
@pytest.mark.parametrize("stored", [False, True])
@pytest.mark.parametrize("cursor", [0, 1, 249, 250, -1])
def test_a_subscription_returns_replay_then_state_then_live_messages(
    tmp_path: Path, cursor: int, stored: bool
) -> None:
    async def check() -> None:
        node = await life(tmp_path, maintenance=BY_HAND).start()
        await append(node.service, "c", *[f"m{number}" for number in range(1, 251)])
        if stored:
            await node.flush_all()
            node.forget_all()
        subscription = await node.service.streams.subscribe("c", cursor)
        first = [*range(cursor + 1 if cursor >= 0 else 251, 251), "context"]
        assert shape(await all_now(subscription)) == first
        await append(node.service, "c", "live")
        live = await take(subscription, 1)
        assert shape(live) == [251] and json.loads(live[0].data)["parts"][0]["text"] == "live"
        assert await subscription.next(0.0) is None
        subscription.close()
        subscription.close()
        assert not any(replica.followed for replica in node.replicas)
        await node.stop()

    run(check())


def test_the_context_frame_contains_the_current_state(tmp_path: Path) -> None:
    async def check() -> None:
        node = await life(tmp_path).start()
        await append(node.service, "c", "one", "two")
        view = await node.service.reads.get_context("c")
        subscription = await node.service.streams.subscribe("c", 2)
        state = json.loads((await take(subscription, 1))[0].data)
        assert (state["incarnation"], state["version"], state["last_seq"]) == (
            view.incarnation,
            view.version,
            2,
        )
        assert state["used_tokens"] == view.used_tokens
        subscription.close()
        await node.stop()

    run(check())


def test_a_cursor_beyond_the_end_is_refused(tmp_path: Path) -> None:
    async def check() -> None:
        node = await life(tmp_path).start()
        await append(node.service, "c", "one")
        with pytest.raises(CursorAhead) as refused:
            await node.service.streams.subscribe("c", 2)
        assert refused.value.details == {"cursor": 2, "last_seq": 1}
        await node.stop()

    run(check())


def test_a_slow_consumer_gets_one_gap_and_continues_after_it(tmp_path: Path) -> None:
    """One gap covers all skipped messages."""

    async def check() -> None:
        node = await life(tmp_path, stream_lag_messages_max=10).start()
        await append(node.service, "c", "one")
        subscription = await node.service.streams.subscribe("c", 0)
        assert shape(await all_now(subscription)) == [1, "context"]
        for _ in range(10):
            await append(node.service, "c")
        assert shape(await all_now(subscription)) == [*range(2, 12)], "within the allowed lag"
        for _ in range(25):
            await append(node.service, "c")
        frames = await all_now(subscription)
        assert shape(frames) == ["gap"]
        assert json.loads(frames[0].data) == {"from_seq": 12, "to_seq": 36}
        await append(node.service, "c")
        assert shape(await all_now(subscription)) == [37]
        subscription.close()
        await node.stop()

    run(check())


def test_a_slow_consumer_gets_only_the_last_form_of_a_growing_message(tmp_path: Path) -> None:
    async def check() -> None:
        node = await life(tmp_path).start()
        subscription = await node.service.streams.subscribe(await _grown(node.service, 1), 0)
        assert shape(await all_now(subscription)) == [1, "context"]
        await _grown(node.service, 5)
        frames = await all_now(subscription)
        assert [json.loads(frame.data)["revision"] for frame in frames] == [5]
        await _grown(node.service, 1)
        await append(node.service, "c", "next")
        frames = await all_now(subscription)
        assert [json.loads(frame.data).get("revision") for frame in frames] == [6, None]
        subscription.close()
        await node.stop()

    run(check())


@pytest.mark.parametrize("stored", [False, True])
def test_a_replay_begins_with_the_message_at_the_cursor_if_it_has_grown(
    tmp_path: Path, stored: bool
) -> None:
    async def check() -> None:
        node = await life(tmp_path, maintenance=BY_HAND).start()
        await append(node.service, "c", "one")
        await _grown(node.service, 2)
        await append(node.service, "c", "three")
        if stored:
            await node.flush_all()
            node.forget_all()
        for cursor, first in ((1, 2), (2, 2), (3, "context")):
            subscription = await node.service.streams.subscribe("c", cursor)
            assert shape(await all_now(subscription))[0] == first
            subscription.close()
        await node.stop()

    run(check())


async def _grown(service: Service, times: int) -> str:
    """Save further forms of the open message in context `c`. Returns the context's id."""
    for _ in range(times):
        await service.appends.append("c", Append([message(id="open", open=True)], create=True))
    return "c"


@pytest.mark.slow
def test_a_replay_of_any_length_has_no_gap(tmp_path: Path) -> None:
    async def check() -> None:
        node = await life(tmp_path, stream_lag_messages_max=10).start()
        for _ in range(5):
            await append(node.service, "c", *["x"] * 500)
        subscription = await node.service.streams.subscribe("c", 0)
        assert shape(await all_now(subscription)) == [*range(1, 2501), "context"]
        subscription.close()
        await node.stop()

    run(check())


def test_frames_about_the_window_come_after_the_messages_that_caused_them(tmp_path: Path) -> None:
    async def check() -> None:
        node = await life(tmp_path).start()
        await node.service.writes.put_context("c", PutContext(token_budget=120))
        subscription = await node.service.streams.subscribe("c", 0)
        assert shape(await all_now(subscription)) == ["context"]
        versions: dict[int, int] = {}
        for number in range(30):
            result = await append(node.service, "c", f"some words to fill the window {number}")
            versions[result.last_seq] = result.version
        await node.service.compactions.compact(
            "c", Compact([message("in short", "assistant")], covers=(28, 29))
        )
        await node.service.writes.delete_context("c")
        frames = await all_now(subscription)
        names = shape(frames)
        assert [seq for seq in names if isinstance(seq, int)] == [*range(1, 31)]
        assert names[-2:] == ["compaction", "tombstoned"] and names.count("compaction") > 1
        seen = 0
        for frame in frames:
            if frame.seq is not None:
                seen = frame.seq
            elif frame.event == "compaction":
                state = json.loads(frame.data)
                assert state["last_seq"] == seen, "the state includes exactly the earlier messages"
                assert state["version"] == versions[seen] or seen == 30
        await node.service.writes.put_context("c", PutContext())
        await node.service.writes.purge_context("c")
        assert shape(await all_now(subscription))[-1] == "purged"
        subscription.close()
        await node.stop()

    run(check())


@pytest.mark.slow
def test_after_purged_no_frame_of_a_new_context_with_the_same_id_follows(tmp_path: Path) -> None:
    async def check() -> None:
        node = await life(tmp_path).start()
        await append(node.service, "c", "old one", "old two")
        fast, slow = (
            await node.service.streams.subscribe("c", 0),
            await node.service.streams.subscribe("c", 0),
        )
        assert shape(await all_now(fast)) == [1, 2, "context"]
        await append(node.service, "c", "old three")
        await node.service.writes.purge_context("c")
        for number in range(NOTICES_MAX * 2):
            await append(node.service, "c", f"new {number} " + "word " * 20)
            await node.service.compactions.compact(
                "c", Compact([message("short")], if_version=None)
            )
        for subscription in (fast, slow):
            frames = await all_now(subscription)
            assert shape(frames)[-1] == "purged"
            assert b"new" not in b"".join(frame.data for frame in frames)
            assert await subscription.next(0.0) is None
            subscription.close()
        await node.stop()

    run(check())


def test_many_compactions_do_not_displace_a_tombstone(tmp_path: Path) -> None:
    async def check() -> None:
        node = await life(tmp_path).start()
        await append(node.service, "c", "one")
        subscription = await node.service.streams.subscribe("c", -1)
        await all_now(subscription)
        await node.service.writes.delete_context("c")
        await node.service.writes.put_context("c", PutContext())
        for _ in range(NOTICES_MAX + 5):
            await node.service.compactions.compact("c", Compact([message("short")]))
        names = shape(await all_now(subscription))
        assert names.count("tombstoned") == 1 and names[0] == "tombstoned"
        assert len(names) <= NOTICES_MAX + 1, "the number of waiting frames is bounded"
        subscription.close()
        await node.stop()

    run(check())


@pytest.mark.slow
def test_a_subscription_holds_few_large_messages_in_memory(tmp_path: Path) -> None:
    async def check() -> None:
        node = await life(tmp_path).start()
        text = "x" * 400_000
        for _ in range(8):
            await node.service.appends.append(
                "c", Append([message(text, token_count=10)], create=True)
            )
        subscription = await node.service.streams.subscribe("c", 0)
        seqs = []
        for _ in range(8):
            seqs += shape(await take(subscription, 1))
            assert (
                sum(len(frame.data) for frame in subscription._ready)
                <= BYTES_PER_PULL + len(text) + 200
            )
        assert seqs == [*range(1, 9)]
        subscription.close()
        await node.stop()

    run(check())


@pytest.mark.slow
def test_h2_subscriptions_under_load_get_every_message_once(tmp_path: Path) -> None:
    """H2: with concurrent writers, consumers that reconnect, flushes, evictions and truncation."""

    async def check() -> None:
        node = await life(tmp_path, maintenance=EAGER, stream_lag_messages_max=100_000).start()
        contexts, appends = ("a", "b", "c"), 120
        for context_id in contexts:
            await node.service.writes.put_context(context_id, PutContext(token_budget=300))
        total = appends * 4
        written: dict[str, dict[int, str]] = {context_id: {} for context_id in contexts}

        async def write(context_id: str, writer: int) -> None:
            for number in range(appends):
                text = f"{context_id} {writer} {number}"
                result = await append(node.service, context_id, text)
                written[context_id][result.last_seq] = text

        async def follow(context_id: str, pace: int) -> dict[int, str]:
            received: dict[int, str] = {}
            cursor, subscription, contexts_seen = (
                0,
                await node.service.streams.subscribe(context_id, 0),
                0,
            )
            while cursor < total:
                frame = await subscription.next(30.0)
                assert frame is not None
                contexts_seen += frame.event == "context"
                if frame.seq is None:
                    assert frame.event in ("context", "compaction")
                    continue
                assert frame.seq == cursor + 1, "messages come in order, without holes and once"
                cursor = frame.seq
                received[cursor] = json.loads(frame.data)["parts"][0]["text"]
                if pace and cursor % pace == 0:
                    # Disconnect, let others write, and connect again with the cursor.
                    subscription.close()
                    await asyncio.sleep(0)
                    subscription = await node.service.streams.subscribe(context_id, cursor)
            subscription.close()
            return received

        async with asyncio.TaskGroup() as tasks:
            consumers = {
                (one, pace): tasks.create_task(follow(one, pace))
                for one in contexts
                for pace in (0, 7, 50)
            }
            for one in contexts:
                for writer in range(4):
                    tasks.create_task(write(one, writer))
        for (context_id, _), consumer in consumers.items():
            assert consumer.result() == written[context_id]
        assert node.maintenance.flushes > 10
        await node.stop()

    run(check())


def test_a_waiting_consumer_gets_an_error_when_the_node_stops(tmp_path: Path) -> None:
    async def check() -> None:
        node = await life(tmp_path).start()
        await append(node.service, "c", "one")
        subscription = await node.service.streams.subscribe("c", -1)
        await all_now(subscription)
        waiting = asyncio.create_task(subscription.next(60.0))
        await until(lambda: not subscription._wake.is_set(), "the consumer to wait")
        await node.stop()
        with pytest.raises(Unavailable):
            await asyncio.wait_for(waiting, 5)

    run(check())


@pytest.mark.slow
def test_s1_a_stalled_consumer_does_not_harm_the_shard(tmp_path: Path) -> None:
    """S1: the context is deleted and restored more often than a subscription can hold frames."""

    async def check() -> None:
        node = await life(tmp_path).start()
        await node.service.appends.append(
            "a", Append([NewMessage("user", [{"type": "text", "text": "hello"}])], create=True)
        )
        subscription = await node.service.streams.subscribe("a", 0)
        for _ in range(70):
            await node.service.writes.delete_context("a")
            await node.service.writes.put_context("a", PutContext())
        result = await node.service.appends.append(
            "a", Append([NewMessage("user", [{"type": "text", "text": "still here"}])])
        )
        assert result.last_seq == 2
        subscription.close()
        await node.stop()

    run(check())
