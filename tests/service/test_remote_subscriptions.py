"""A node without a replica of the shard gets streams, exports and policies from a node that has
one."""

import asyncio
import json
from collections.abc import AsyncIterator
from pathlib import Path
from random import Random
from typing import Any

import pytest

from context_node.cluster.transport.frames import TransportLimits
from context_node.control.placement.shard_ids import shard_for
from context_node.service.streams import streams
from context_node.service.streams.streams import RemoteSubscription
from context_node.state.api.errors import (
    ApiError,
    ContextNotFound,
    CursorAhead,
    PolicyNotFound,
    Unavailable,
)
from context_node.state.api.requests import Append, ChooseBranch, PutPolicy
from context_node.state.api.turns import Begin, Progress, TurnStatus
from context_node.state.api.views import Frame
from support.api.service_calls import append, message
from support.nodes.clusters import TestCluster, until
from support.nodes.in_process import SHARDS, NodeLife, run


async def with_an_empty_node(folder: Path) -> tuple[TestCluster, NodeLife]:
    """A cluster of three nodes with all replicas and a fourth without any."""
    cluster = TestCluster(folder)
    for _ in range(4):
        await cluster.add()
    await cluster.fill(3)
    empty = cluster.nodes[3]
    assert not empty.engine.replicas
    return cluster, empty


def served_by(node: NodeLife) -> dict[int, Any]:
    return node.service.streams._followed


async def take_frames(subscription: Any, count: int) -> list[Frame]:
    found: list[Frame] = []
    while len(found) < count:
        frame = await subscription.next(10.0)
        assert frame is not None, f"no frame after {found}"
        found.append(frame)
    return found


async def collected(chunks: AsyncIterator[bytes]) -> bytes:
    return b"".join([chunk async for chunk in chunks])


@pytest.mark.slow
def test_a_node_without_the_shard_serves_the_same_stream(tmp_path: Path) -> None:
    async def check() -> None:
        cluster, empty = await with_an_empty_node(tmp_path)
        for number in range(250):
            await append(cluster.nodes[number % 3].service, "c", f"text {number}")
        remote = await empty.service.streams.subscribe("c", 0)
        assert isinstance(remote, RemoteSubscription)
        leader = await cluster.leader(shard_for("c", SHARDS))
        local = await leader.service.streams.subscribe("c", 0)
        assert await take_frames(remote, 251) == await take_frames(local, 251)
        waiting = asyncio.create_task(remote.next(10.0))
        await append(empty.service, "c", "live")
        frame = await waiting
        assert frame is not None
        assert (frame.event, frame.seq) == ("message", 251)
        assert await remote.next(0.01) is None
        await empty.service.writes.purge_context("c")
        assert (await take_frames(remote, 1))[0].event == "purged"
        assert len(served_by(leader)) == 1
        remote.close()
        remote.close()

        async def is_closed() -> bool:
            return len(served_by(leader)) == 0

        await until(is_closed)
        with pytest.raises(ContextNotFound):
            await empty.service.streams.subscribe("missing", 0)
        await append(empty.service, "d", "text")
        with pytest.raises(CursorAhead):
            await empty.service.streams.subscribe("d", 9)
        local.close()
        await cluster.stop()

    run(check())


def test_h4_saves_pass_through_other_nodes_and_survive_their_leader(tmp_path: Path) -> None:
    async def check() -> None:
        cluster, empty = await with_an_empty_node(tmp_path)

        async def save(text: str, *, is_open: bool = True) -> object:
            form = message(text, "assistant", id="a", open=is_open)
            return await empty.service.appends.append("c", Append([form], create=True))

        await save("It is")
        remote = await empty.service.streams.subscribe("c", 0, "openai")
        await take_frames(remote, 2)
        result = await save("It is on")
        (frame,) = await take_frames(remote, 1)
        assert b'"It is on"' in frame.data
        remote.close()
        await (await cluster.leader(shard_for("c", SHARDS))).kill()
        assert await until(lambda: save("It is on")) == result
        await until(lambda: save("It is on time", is_open=False))
        assert b'"It is on time"' in (await empty.service.reads.tail("c", 0, 1)).messages[0]
        await cluster.stop()

    run(check())


@pytest.mark.slow
def test_live_text_reaches_every_node_also_under_a_new_leader(tmp_path: Path) -> None:
    async def check() -> None:
        cluster, empty = await with_an_empty_node(tmp_path)
        question = Append([message("Well?", id="q")], create=True)
        await empty.service.turns.begin_turn("c", Begin("t", question), None, 10)

        async def report(text: str = "") -> TurnStatus:
            progress = Progress("c", "t", text, offset=0)
            return await empty.service.drafts.report_progress("c", progress, 1_000)

        async def is_followed() -> bool:
            return (await report()).followed

        leader = await cluster.leader(shard_for("c", SHARDS))
        others = [node for node in cluster.nodes[:3] if node is not leader]
        followers = [await node.service.streams.subscribe("c", 1) for node in others]
        await until(is_followed)
        remote = await empty.service.streams.subscribe("c", 1)
        for each in *followers, remote:
            await take_frames(each, 2)

        await report("It is")
        for each in *followers, remote:
            assert b'"text":"It is"' in (await take_frames(each, 1))[0].data
        remote.close()
        await leader.kill()
        await until(is_followed)
        await report("It is on")
        for each in followers:
            assert b'"text":" on"' in (await take_frames(each, 1))[0].data
            each.close()
        await cluster.stop()

    run(check())


@pytest.mark.slow
def test_a_stream_ends_when_its_node_dies_and_continues_from_the_cursor(tmp_path: Path) -> None:
    async def check() -> None:
        cluster, empty = await with_an_empty_node(tmp_path)
        await append(empty.service, "c", "first")
        remote = await empty.service.streams.subscribe("c", 0)
        assert [frame.event for frame in await take_frames(remote, 2)] == ["message", "context"]
        leader = await cluster.leader(shard_for("c", SHARDS))
        waiting = asyncio.create_task(remote.next(10.0))
        await asyncio.sleep(0)
        await leader.kill()
        with pytest.raises(Unavailable):
            await waiting
        remote.close()

        async def appended() -> bool:
            await append(empty.service, "c", "second")
            return True

        await until(appended)
        again = await until(lambda: empty.service.streams.subscribe("c", 1))
        assert (await take_frames(again, 1))[0].seq == 2
        again.close()
        await cluster.stop()

    run(check())


@pytest.mark.slow
def test_waiting_fetches_nothing_and_the_leader_counts_an_open_message(tmp_path: Path) -> None:
    async def check() -> None:
        cluster, empty = await with_an_empty_node(tmp_path)
        await append(empty.service, "c", "first")
        leader = await cluster.leader(shard_for("c", SHARDS))
        remote = await empty.service.streams.subscribe("c", 0)
        await take_frames(remote, 2)
        assert not await remote.wait(0.01) and leader.service.streams.budget.kept_bytes == 0

        opened = message("word " * 10_000, id="m", open=True)
        await empty.service.appends.append("c", Append([opened]))
        assert await remote.wait(10.0) and remote.held_bytes == 0
        await take_frames(remote, 1)
        assert leader.service.streams.budget.kept_bytes > 50_000

        remote.close()

        async def is_released() -> bool:
            return leader.service.streams.budget.kept_bytes == 0

        await until(is_released)
        await cluster.stop()

    run(check())


@pytest.mark.slow
def test_relayed_streams_leave_room_for_other_calls(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert TransportLimits().requests_max >= 2 * streams.RELAYED_MAX
    monkeypatch.setattr(streams, "RELAYED_MAX", 1)

    async def check() -> None:
        cluster, empty = await with_an_empty_node(tmp_path)
        await append(empty.service, "c", "first")
        first = await empty.service.streams.subscribe("c", 0)
        with pytest.raises(ApiError, match="connect to the chat's leader"):
            await empty.service.streams.subscribe("c", 0)
        first.close()
        (await empty.service.streams.subscribe("c", 0)).close()
        await cluster.stop()

    run(check())


@pytest.mark.slow
def test_an_abandoned_stream_is_closed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def check() -> None:
        cluster, empty = await with_an_empty_node(tmp_path)
        await append(empty.service, "c", "first")
        lost = await empty.service.streams.subscribe("c", 0)
        monkeypatch.setattr(streams, "FORGOTTEN_S", -1.0)
        other = await empty.service.streams.subscribe("c", 0)
        leader = await cluster.leader(shard_for("c", SHARDS))
        assert len(served_by(leader)) == 1
        with pytest.raises(Unavailable, match="connect again"):
            await lost.next(1.0)
        monkeypatch.setattr(streams, "FOLLOWED_MAX", 0)
        with pytest.raises(ApiError, match="too many streams"):
            await empty.service.streams.subscribe("c", 0)
        lost.close()
        other.close()
        await cluster.stop()

    run(check())


@pytest.mark.slow
def test_a_node_without_the_shard_exports_the_same_bytes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("context_node.service.reads.reads.EXPORT_BYTES", 1000)

    async def check() -> None:
        cluster, empty = await with_an_empty_node(tmp_path)
        for number in range(30):
            await append(empty.service, "c", f"text {number}")
        leader = await cluster.leader(shard_for("c", SHARDS))
        expected = await collected(leader.service.reads.export("c"))
        assert expected.count(b"\n") == 30
        assert await collected(empty.service.reads.export("c")) == expected
        with pytest.raises(ContextNotFound):
            await collected(empty.service.reads.export("missing"))
        # A purge ends the export, even if a new context gets the same id.
        chunks = empty.service.reads.export("c")
        assert 0 < (await anext(chunks)).count(b"\n") < 30
        await empty.service.writes.purge_context("c")
        for number in range(30):
            await append(empty.service, "c", f"other {number}")
        assert await collected(chunks) == b""
        await cluster.stop()

    run(check())


@pytest.mark.slow
def test_a_node_without_the_system_group_serves_policies(tmp_path: Path) -> None:
    async def check() -> None:
        cluster, empty = await with_an_empty_node(tmp_path)
        await empty.service.policies.put_policy("p", PutPolicy("last_n", {"limit": 3}))
        assert (await empty.service.policies.get_policy("p")).config == {"limit": 3}
        assert [policy.name for policy in await empty.service.policies.list_policies()] == ["p"]
        await empty.service.policies.delete_policy("p")
        with pytest.raises(PolicyNotFound):
            await empty.service.policies.get_policy("p")
        assert await empty.service.policies.list_policies() == []
        await cluster.stop()

    run(check())


@pytest.mark.slow
def test_a_slow_stream_on_another_node_ends_with_the_active_branch(tmp_path: Path) -> None:
    async def check() -> None:
        cluster, empty = await with_an_empty_node(tmp_path)
        service, rng = empty.service, Random(1)
        last_seq = (await append(service, "c", "first")).last_seq
        remote = await service.streams.subscribe("c", 0)
        shown: dict[int, Any] = {}
        for step in range(40):
            seq = rng.randint(1, last_seq)
            if rng.random() < 0.3:
                await service.writes.switch_branch("c", ChooseBranch("through", seq))
            else:
                for text in ("It is", "It is late"):
                    form = message(text, id=f"m{step}", open=True)
                    request = Append([form], replaces=rng.choice((None, seq)))
                    last_seq = (await service.appends.append("c", request)).last_seq
            if rng.random() < 0.3:
                remote.close()
                remote = await service.streams.subscribe("c", max(shown, default=0))
            if rng.random() < 0.6:
                continue
            wanted = list(map(json.loads, (await service.reads.tail("c", 0, 100)).messages))
            while list(shown.values()) != wanted:
                (frame,) = await take_frames(remote, 1)
                if frame.event == "branch":
                    shown = {at: each for at, each in shown.items() if at <= (frame.seq or 0)}
                elif frame.event == "message":
                    shown[frame.seq or 0] = json.loads(frame.data)
        assert (await service.reads.tail("c", 0, 100, None, 1)).siblings
        remote.close()
        await cluster.stop()

    run(check())
