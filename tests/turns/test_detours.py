"""The user's branch stays the active one while a turn writes to another, and after a crash (W9)."""

import asyncio
import json
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from context_node.cluster.replication.replica import Replica
from context_node.jobs.archive.rows import context_row
from context_node.service.contexts.writes import Writes
from context_node.service.write_locks import WriteLocks
from context_node.state.api.answers import LEASE_S
from context_node.state.shard.commands import AppendMessages, SwitchBranch
from context_node.state.shard.context import ContextMeta
from context_windows.compaction.revisions import PREVIOUS_REVISION
from support.api.memory_http import MemoryHttp
from support.backups.backed_up_nodes import back_up, in_memory
from support.backups.restored_nodes import restore
from support.nodes.clusters import TestCluster, until
from support.nodes.in_process import NodeLife, running
from support.turns.stories import MODEL, Chat, in_virtual_time

READ = {"window": {"format": "openai"}}
MORE = {"id": "more", "role": "user", "content": "More"}
USERS = ["Apples?", "One."]

Story = Callable[[Chat], Awaitable[None]]


def chat_on(node: NodeLife, id: str = "c") -> Chat:
    return Chat(MemoryHttp(node.service), node, id)


def replica_of(chat: Chat) -> Replica:
    return chat.node.service.writes.shards.replica_for(chat.id)


def meta_of(chat: Chat) -> ContextMeta:
    context = replica_of(chat).context(chat.id)
    assert context is not None
    return context.meta


async def window(chat: Chat, query: str = "") -> list[str]:
    told = await chat.call("GET", f"/context?format=openai{query}")
    return [message["content"] for message in told["messages"]]


async def leave_a_running_turn(chat: Chat) -> None:
    """The user edits the question, and goes back to the first one while the model is answering."""
    await chat.talk("Apples?", "One.", token="first")
    await chat.ask("Pears?", replaces="Apples?", token="second")
    await chat.call("PUT", "/branch", through="Apples?")


async def leave_a_regeneration(chat: Chat) -> None:
    """The user goes back to the first answer while another one, from seq 3 on, is running."""
    await chat.talk("Apples?", "One.", token="first")
    await chat.ask("Apples?", regenerate="again", token="second")
    await chat.call("PUT", "/branch", through=2)


@asynccontextmanager
async def held_detour(request: Awaitable[Any]) -> AsyncIterator[None]:
    """Hold a request just before its detour ends. That detour never ends by itself."""
    is_held, end_detour = asyncio.Event(), Writes.end_detour
    held: list[asyncio.Task[Any] | None] = []

    async def hold_first(writes: Writes, context_id: str) -> None:
        if is_held.is_set():
            return await end_detour(writes, context_id)
        held.append(asyncio.current_task())
        is_held.set()
        await asyncio.Event().wait()

    with patch.object(Writes, "end_detour", hold_first):
        task = asyncio.ensure_future(request)
        await asyncio.wait_for(is_held.wait(), 60)
        try:
            yield
        finally:
            tasks = [task, *filter(None, held)]
            for each in tasks:
                each.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)


async def crash_in_a_detour(chat: Chat) -> Chat:
    await leave_a_running_turn(chat)
    async with held_detour(chat.write("second", MODEL.answer("Two."), **READ)):
        await chat.node.kill()
    after = chat_on(await chat.node.start())
    await after.page()
    assert meta_of(after).is_on_detour
    return after


def after_a_crash(story: Story) -> Callable[[Path], None]:
    async def play(chat: Chat) -> None:
        await story(await crash_in_a_detour(chat))

    return in_virtual_time(play)


@asynccontextmanager
async def following(chat: Chat, cursor: int = 0) -> AsyncIterator[list[tuple[str, Any]]]:
    """Collect the events of the chat's stream, as names and data."""
    subscription, events = await chat.node.service.streams.subscribe(chat.id, cursor), []

    async def collect(timeout_s: float) -> None:
        while frame := await subscription.next(timeout_s):
            events.append((frame.event, json.loads(frame.data)))

    await collect(0)
    task = asyncio.ensure_future(collect(600))
    try:
        yield events
    finally:
        task.cancel()
        with suppress(asyncio.CancelledError):
            await task
        await collect(0)
        subscription.close()


def seqs_and_switches(events: list[tuple[str, Any]]) -> list[Any]:
    names = "message", "delta", "branch"
    return [data["seq"] if name == "message" else name for name, data in events if name in names]


@in_virtual_time
async def test_w9_a_stream_never_has_the_regeneration_that_the_user_has_left(chat: Chat):
    await leave_a_regeneration(chat)

    async with following(chat) as events:
        for number in range(5):
            call = {"id": f"c{number}", "type": "function"}
            call["function"] = {"name": "count", "arguments": "{}"}
            result = {"role": "tool", "tool_call_id": call["id"], "content": "3"}
            await chat.write("second", [{"role": "assistant", "tool_calls": [call]}])
            await chat.write("second", [result], **READ)
        await chat.write("second", MODEL.answer("Two."))

    assert seqs_and_switches(events) == [1, 2]
    assert {data["head_seq"] for name, data in events if name in ("context", "compaction")} == {2}
    await chat.call("PUT", "/branch", through=3)
    assert await chat.page() == ["Apples?", "Two."]


@in_virtual_time
async def test_w9_a_writer_that_gets_its_turn_back_leaves_the_user_where_they_are(chat: Chat):
    await leave_a_regeneration(chat)
    await asyncio.sleep(LEASE_S + 3)
    assert meta_of(chat).turn.state == "abandoned"

    async with following(chat) as events:
        await chat.write("second", MODEL.answer("Two."))

    assert seqs_and_switches(events) == [1, 2]
    assert await window(chat) == USERS
    await chat.call("PUT", "/branch", through=4)
    assert await chat.page() == ["Apples?", "Two."]


@in_virtual_time
async def test_a_regeneration_that_the_node_has_replaced_returns_with_its_writer(chat: Chat):
    await chat.talk("Apples?", "One.", token="first")
    await chat.ask("Apples?", regenerate="again", token="second")
    await asyncio.sleep(LEASE_S + 3)
    assert await chat.page() == USERS

    await chat.write("second", MODEL.answer("Two."))

    assert await chat.page() == ["Apples?", "Two."]


@in_virtual_time
async def test_w9_a_crash_while_a_writer_gets_its_turn_back_keeps_the_users_branch(chat: Chat):
    await leave_a_regeneration(chat)
    await asyncio.sleep(LEASE_S + 3)

    async with held_detour(chat.write("second", MODEL.answer("Two."))):
        await chat.node.kill()
    chat = chat_on(await chat.node.start())

    assert await chat.page() == await window(chat) == USERS
    await chat.write("second", MODEL.answer("Two."))
    assert await chat.page() == USERS


@after_a_crash
async def test_w9_the_history_is_the_users_before_any_write_has_ended_the_detour(chat: Chat):
    async def get(path: str) -> Any:
        return (await chat.http.send("GET", path, None, None))[1]

    (listed,) = (await get("/v1/contexts"))["contexts"]
    async with following(chat) as events, following(chat, 2) as resumed:
        pass
    archived = context_row(replica_of(chat).context(chat.id), 4, 0)

    assert await chat.page() == USERS
    assert (await chat.call("GET", "/tail"))["head_seq"] == 2
    assert (await chat.call("GET", "?consistency=local"))["head_seq"] == 2
    assert (listed["head_seq"], listed["preview"]) == (2, "Apples?")
    assert (seqs_and_switches(events), seqs_and_switches(resumed)) == ([1, 2], [2])
    assert archived.lineage.active_bounds == "{1,3}"
    for path in "/v1/contexts/c/search", "/v1/search":
        assert (await get(f"{path}?q=apples"))["results"]
        assert not (await get(f"{path}?q=pears"))["results"]
    assert meta_of(chat).is_on_detour


@after_a_crash
async def test_w9_a_window_is_the_users_after_a_crash(chat: Chat):
    assert await window(chat) == USERS
    assert not meta_of(chat).is_on_detour


@after_a_crash
async def test_w9_a_deleted_context_has_the_users_window_after_a_crash(chat: Chat):
    await chat.call("DELETE", "")

    assert await window(chat) == USERS


@after_a_crash
async def test_w9_a_fork_has_the_users_branch_after_a_crash(chat: Chat):
    await chat.call("POST", "/fork", id="fork")

    assert await chat_on(chat.node, "fork").page() == USERS


@after_a_crash
async def test_w9_an_export_has_the_users_branch_after_a_crash(chat: Chat):
    chunks = [chunk async for chunk in chat.node.service.reads.export(chat.id, has_all=False)]

    assert [json.loads(line)["seq"] for line in b"".join(chunks).splitlines()] == [1, 2]


@pytest.mark.parametrize(
    ("method", "path", "body", "texts"),
    [
        ("POST", "/messages", {"message": MORE}, [*USERS, "More"]),
        ("POST", "/turns", {"message": MORE}, [*USERS, "More"]),
        ("POST", "/compact", {"replacement": [{"role": "user", "content": "Fruit"}]}, ["Fruit"]),
        ("POST", "/compact", {"rebuild": True}, USERS),
        ("PUT", "/messages/2/pin", {}, USERS),
        ("PUT", "/messages/2/hidden", {}, ["Apples?"]),
        ("PUT", "/cleared", {"through": 1}, ["One."]),
        ("PUT", "/branch", {"through": "Pears?"}, ["Pears?", "Two."]),
        ("PUT", "", {"token_budget": 5_000}, USERS),
    ],
)
def test_w9_a_write_reaches_the_users_branch_after_a_crash(
    tmp_path: Path, method: str, path: str, body: dict[str, Any], texts: list[str]
) -> None:
    async def story(chat: Chat) -> None:
        await chat.call(method, path, **body)

        assert not meta_of(chat).is_on_detour
        assert await window(chat) == texts

    after_a_crash(story)(tmp_path)


@after_a_crash
async def test_w9_the_state_machine_refuses_an_append_that_has_missed_a_detour(chat: Chat):
    """A new leader may take a write before it has applied the detour's first entry."""
    is_on_detour, missed = WriteLocks._is_on_detour, [False]

    def late(locks: WriteLocks, context_id: str) -> bool:
        return missed.pop() if missed else is_on_detour(locks, context_id)

    with patch.object(WriteLocks, "_is_on_detour", late):
        await chat.call("POST", "/messages", message=MORE)

    assert await chat.page() == [*USERS, "More"]


@after_a_crash
async def test_w9_a_stream_reports_a_switch_to_the_branch_of_a_lost_detour(chat: Chat):
    async with following(chat) as events:
        await chat.call("PUT", "/branch", through="Pears?")

    assert seqs_and_switches(events) == [1, 2, "branch", 3, 4]


async def test_w9_a_backup_from_the_middle_of_a_detour_has_the_users_branch(tmp_path: Path):
    destination = in_memory()
    async with running(tmp_path / "old", shards=1) as old:
        await leave_a_running_turn(chat := chat_on(old))
        async with held_detour(chat.write("second", MODEL.answer("Two."))):
            manifest = await back_up(old.service, destination)

    async with running(tmp_path / "new", shards=1) as new:
        await restore(new.service, destination, manifest)

        assert await chat_on(new).page() == await window(chat_on(new)) == USERS


@pytest.mark.parametrize("is_abandoned", [False, True])
def test_w5_a_detour_has_no_record_until_the_upgrade_is_finalized(
    tmp_path: Path, is_abandoned: bool
) -> None:
    async def story(chat: Chat) -> None:
        replica = replica_of(chat)
        replica.level = replica.known_level = lambda: PREVIOUS_REVISION
        await leave_a_regeneration(chat)
        await asyncio.sleep((LEASE_S + 3) * is_abandoned)

        with patch.object(Replica, "propose", autospec=True, side_effect=Replica.propose) as sent:
            await chat.write("second", MODEL.answer("Two."), **READ)

        commands = [call.args[1] for call in sent.call_args_list]
        assert {type(command) for command in commands} == {AppendMessages, SwitchBranch}
        assert not any(command.is_detour for command in commands)
        assert await chat.page() == await window(chat) == USERS

    in_virtual_time(story)(tmp_path)


@pytest.mark.slow
async def test_w9_the_users_branch_outlives_a_leader_that_dies_in_a_detour(tmp_path: Path):
    cluster = await TestCluster(tmp_path, shards=1).start(3)
    try:
        leader = await cluster.leader(0)
        first, second = [chat_on(node) for node in cluster.nodes if node is not leader]
        await leave_a_running_turn(first)

        async def has_window() -> bool:
            status, _ = await second.http.send("GET", "/v1/contexts/c/context", None, None)
            return status == 200

        async with following(first) as events:
            async with held_detour(chat_on(leader).write("second", MODEL.answer("Two."))):
                assert [await first.page(), await second.page()] == [USERS] * 2
                assert meta_of(first).is_on_detour and meta_of(second).is_on_detour
                await leader.kill()
            await until(has_window)

            assert [await window(first), await window(second)] == [USERS] * 2
            assert await window(first, "&consistency=local") == USERS
        assert seqs_and_switches(events) == [1, 2]
        await second.call("PUT", "/branch", through="Pears?")
        assert await first.page() == ["Pears?", "Two."]
    finally:
        await cluster.stop()
