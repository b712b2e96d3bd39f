"""A node responds the same before and after every kind of restart."""

import asyncio
import json
from pathlib import Path
from typing import Any

import msgspec
import pytest

from context_node.cluster.replication.shards import SYSTEM_SHARD
from context_node.service.service import Service
from context_node.state.api.errors import (
    ContextNotFound,
    IdempotencyConflict,
    PolicyNotFound,
    Unavailable,
)
from context_node.state.api.requests import (
    Append,
    Compact,
    PatchMetadata,
    PolicyChoice,
    PutContext,
    PutPolicy,
    ReadWindow,
)
from context_node.state.shard.commands import PutPolicyCommand
from context_windows.preparation.new_messages import NewMessage
from support.api.service_calls import append, everything, history, list_ids, message, message_texts
from support.nodes.in_process import BY_HAND, EAGER, life, run

CALL: dict[str, Any] = {
    "type": "tool_call",
    "tool_call_id": "t1",
    "name": "look",
    "input": {"q": "x"},
}
RESULT: dict[str, Any] = {"type": "tool_result", "tool_call_id": "t1", "output": "found " * 10}


async def write_all_kinds(service: Service) -> None:
    """Write contexts of every kind: long, short, compacted, rewritten, pinned, tombstoned, with
    tool calls, with a named policy."""
    await service.policies.put_policy("short", PutPolicy("last_n", {"limit": 5}))
    await service.writes.put_context("small", PutContext(token_budget=200, metadata={"a": 1}))
    await service.writes.put_context(
        "named", PutContext(token_budget=400, policy=PolicyChoice(ref="short"))
    )
    await service.writes.put_context("empty", PutContext())
    for number in range(60):
        role = "assistant" if number % 2 else "user"
        for context_id in ("small", "named", "plain"):
            await service.appends.append(
                context_id, Append([message(f"{context_id} says {number} " * 3, role)], create=True)
            )
    await service.appends.append(
        "tools",
        Append([message("look it up"), message("on it", "assistant")], batch=True, create=True),
    )
    for role, part in (("assistant", CALL), ("tool", RESULT)):
        await service.appends.append("tools", Append([NewMessage(role, [part])]))
    await service.appends.append("plain", Append([message("keep me", pinned=True)], key="k1"))
    await service.compactions.compact(
        "plain", Compact([message("so far", "assistant")], covers=(3, 10))
    )
    await service.writes.pin("small", 2, True)
    await service.writes.patch_metadata("small", PatchMetadata({"b": [1, 2], "a": None}))
    await append(service, "gone")
    await service.writes.delete_context("gone")


@pytest.mark.slow
def test_w5_all_reads_are_the_same_after_a_restart(tmp_path: Path) -> None:
    """W5, H1: windows, ETags, pages and exports have the same bytes."""

    async def check() -> None:
        node = await life(tmp_path).start()
        await write_all_kinds(node.service)
        before = await everything(node.service)
        assert set(before) == {"small", "named", "empty", "plain", "tools", "gone"}
        await node.restart()
        assert await everything(node.service) == before
        await node.stop()

    run(check())


def test_w5_all_reads_are_the_same_after_a_replay_of_the_log(tmp_path: Path) -> None:
    """H3, W5: the node dies before it writes anything to its databases. The log restores it, also
    repeatedly."""

    async def check() -> None:
        node = await life(tmp_path, maintenance=BY_HAND).start()
        await write_all_kinds(node.service)
        assert all(
            replica.flusher.stored_index < replica.applied_index for replica in node.replicas
        ), "the databases already have the changes"
        ids = ["small", "named", "empty", "plain", "tools", "gone"]  # a list would flush
        before = await everything(node.service, ids)
        for _ in range(3):
            await node.restart(hard=True)
            assert await everything(node.service, ids) == before
        await node.stop()

    run(check())


@pytest.mark.slow
def test_w5_all_reads_are_the_same_after_an_eviction_from_memory(tmp_path: Path) -> None:
    """W5: later appends have the same effect on an evicted context as on one that stayed in
    memory."""

    async def check() -> None:
        node, twin = (life(tmp_path / name, maintenance=BY_HAND) for name in "ab")
        for one in (node, twin):
            # The usual clock advances at each read, so one more read would shift a node's times.
            one.clock = lambda: 1_700_000_000_000
            await one.start()
            await write_all_kinds(one.service)
        before = await everything(node.service)
        await node.flush_all()
        for _ in range(3):
            node.forget_all()
            assert not any(replica.machine.contexts for replica in node.replicas)
            assert await everything(node.service) == before
        for number in range(40):
            for one in (node, twin):
                await one.service.appends.append("small", Append([message(f"later {number}")]))
            await node.flush_all()
            node.forget_all()
        windows = [
            (await one.service.windows.window("small", ReadWindow())).body for one in (node, twin)
        ]
        assert windows[0] == windows[1]
        await node.stop()
        await twin.stop()

    run(check())


@pytest.mark.sampled
@pytest.mark.parametrize("hard", [False, True])
def test_h4_keys_and_message_ids_survive_restarts(tmp_path: Path, hard: bool) -> None:
    """H4: a retry after a restart appends nothing and gets the first response. With another content
    it is a conflict."""

    async def check() -> None:
        node = await life(tmp_path, maintenance=EAGER if hard else BY_HAND).start()
        by_key = Append([message("one")], create=True, key="k")
        by_id = Append([message("two", id="m")], create=True)
        batch = Append([message("three", id="a"), message("four", id="b")], create=True, batch=True)
        first = [
            await node.service.appends.append("c", request) for request in (by_key, by_id, batch)
        ]
        await append(node.service, "c", "newer")
        for _ in range(2):
            await node.restart(hard=hard)
            assert [
                await node.service.appends.append("c", request)
                for request in (by_key, by_id, batch)
            ] == first
            for other in (Append([message("other")], key="k"), Append([message("other", id="m")])):
                with pytest.raises(IdempotencyConflict):
                    await node.service.appends.append("c", other)
        assert message_texts(await history(node.service, "c")) == [
            "one",
            "two",
            "three",
            "four",
            "newer",
        ]
        await node.stop()

    run(check())


def test_h4_a_repeated_create_with_a_key_returns_the_same_context(tmp_path: Path) -> None:
    """H4: also after a restart."""

    async def check() -> None:
        node = await life(tmp_path).start()
        request = PutContext(metadata={"a": 1}, key="new")
        context_id = node.service.writes.new_id("", "owner", request.key)
        first = (await node.service.writes.put_context(context_id, request)).view
        await node.restart()
        context_id = node.service.writes.new_id("", "owner", request.key)
        again = (await node.service.writes.put_context(context_id, request)).view
        assert (again.id, again.revision) == (first.id, first.revision)
        assert await list_ids(node.service) == [first.id]
        await node.stop()

    run(check())


def test_named_policies_survive_restarts_and_reach_every_shard(tmp_path: Path) -> None:
    """If the node dies before it has copied a policy to all shards, the next start copies it."""

    async def check() -> None:
        node = await life(tmp_path, maintenance=BY_HAND).start()
        put = await node.service.policies.put_policy("p", PutPolicy("last_n", {"limit": 9}))
        system = node.engine.replicas[SYSTEM_SHARD]
        record = system.machine.policies["p"].record
        await node.service.policies.put_policy("gone", PutPolicy("manual"))
        await node.service.policies.delete_policy("gone")
        # As if the node had died between the entry in the system group and the copies.
        changed = msgspec.structs.replace(record, strategy="manual", config=b"{}")
        await system.propose(PutPolicyCommand(node.clock(), changed))
        await node.restart(hard=True)
        view = await node.service.policies.get_policy("p")
        assert (view.generation, view.strategy) == (put.generation + 1, "manual")
        for shard, replica in node.engine.replicas.items():
            if shard != SYSTEM_SHARD:
                assert replica.machine.policies["p"].record.generation == put.generation + 1
                assert replica.machine.policies["gone"].record.deleted
        with pytest.raises(PolicyNotFound):
            await node.service.policies.get_policy("gone")
        assert [policy.name for policy in await node.service.policies.list_policies()] == ["p"]
        await node.restart()
        assert await node.service.policies.get_policy("p") == view
        await node.stop()

    run(check())


def test_a_start_after_a_normal_stop_replays_no_entries(tmp_path: Path) -> None:
    """The databases have all entries of the log. The start applies only the empty entry of each
    group's new term."""

    async def check() -> None:
        node = await life(tmp_path, maintenance=BY_HAND).start()
        for number in range(50):
            await append(node.service, f"c{number % 9}")
        applied = {shard: replica.applied_index for shard, replica in node.engine.replicas.items()}
        await node.stop()
        await node.start()
        replayed = node.engine.applied
        assert replayed == len(applied), "a group applied more than the entry of its new term"
        assert {
            shard: replica.applied_index for shard, replica in node.engine.replicas.items()
        } == {shard: index + 1 for shard, index in applied.items()}
        await node.stop()

    run(check())


def test_a_stopped_node_refuses_requests(tmp_path: Path) -> None:
    async def check() -> None:
        node = await life(tmp_path).start()
        await append(node.service, "c")
        assert node.service.ready() == (True, "")
        await node.stop()
        assert node.service.ready()[0] is False
        with pytest.raises(Unavailable):
            await append(node.service, "c")
        with pytest.raises(Unavailable):
            await node.service.windows.window("c", ReadWindow())

    run(check())


def test_a_purged_context_is_gone_at_once_and_its_id_can_be_used_again(tmp_path: Path) -> None:
    async def check() -> None:
        node = await life(tmp_path, maintenance=BY_HAND).start()
        for stored in (False, True):
            await node.service.appends.append(
                "c", Append([message("secret", id="m")], create=True, key="k")
            )
            old = await node.service.reads.get_context("c")
            if stored:
                await node.flush_all()
                node.forget_all()
            await node.service.writes.purge_context("c")
            for ask in (
                node.service.reads.get_context("c"),
                node.service.windows.window("c", ReadWindow()),
                node.service.reads.page("c", 1, 10, False),
                node.service.appends.append("c", Append([message("x")])),
                node.service.writes.purge_context("c"),
            ):
                with pytest.raises(ContextNotFound):
                    await ask
            assert await list_ids(node.service, status="any") == []
            first = await node.service.appends.append(
                "c", Append([message("another", id="m")], create=True, key="k")
            )
            assert first.first_seq == 1, "an id or key of the old context still counts"
            new = await node.service.reads.get_context("c")
            assert new.incarnation != old.incarnation
            await node.restart(hard=True)
            assert message_texts(await history(node.service, "c")) == ["another"]
            await node.service.writes.purge_context("c")
        await node.stop()

    run(check())


def test_w6_an_append_while_a_rebuild_waits_stays_in_the_window(tmp_path: Path) -> None:
    """W6: the rebuild reads the history after its wait for the database."""

    async def check() -> None:
        node = await life(tmp_path).start()
        for text in ("one", "two", "three"):
            await append(node.service, "a", text)
        replica = node.node.shards.replica_for("a")
        async with replica.flusher.lock:
            rebuild = asyncio.create_task(
                node.service.compactions.compact("a", Compact(rebuild=True))
            )
            await asyncio.sleep(0)
            await append(node.service, "a", "four")
        await rebuild
        window = json.loads((await node.service.windows.window("a", ReadWindow())).body or b"{}")
        assert [each["seq"] for each in window["messages"]] == [1, 2, 3, 4]
        await node.stop()

    run(check())
