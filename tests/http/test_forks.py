"""Forks over HTTP, from a real node."""

import asyncio
import json
import re
from pathlib import Path
from typing import Any

import pytest

from context_node.control.placement.shard_ids import shard_for
from context_node.service.transfer import forks
from context_node.state.api.requests import Fork
from support.api.http_api import text
from support.api.service_calls import append, history, list_ids
from support.disks.stored_text import packed_rows
from support.nodes.in_process import SHARDS, Served, life, node_api, served

ELSEWHERE = next(one for one in "abcdef" if shard_for(one, SHARDS) != shard_for("c1", SHARDS))
TOOL = {"name": "find", "input_schema": {"type": "object"}}


@pytest.mark.slow
async def test_a_fork_copies_the_history_and_goes_its_own_way(tmp_path: Path) -> None:
    path = "/v1/contexts/c1"
    async with node_api(tmp_path) as api:
        settings = {"token_budget": 200, "metadata": {"user": "42"}}
        await api.call("PUT", path, settings)
        windows = []
        for number in range(20):
            message = {"id": f"m{number}", "role": "user", "content": f"Message {number} " * 5}
            await api.call("POST", f"{path}/messages", {"message": message})
            windows.append((await api.get(f"{path}/context")).json)
        first = await api.call("POST", f"{path}/fork", {"seq": 12}, {"Idempotency-Key": "k"})
        assert first.status == 201
        again = await api.call("POST", f"{path}/fork", {"seq": 12}, {"Idempotency-Key": "k"})
        assert again.json == first.json
        fork = f"/v1/contexts/{first.json['id']}"
        assert first.headers["Location"] == fork
        metadata = {"user": "42", "forked_from": "c1", "forked_at_seq": 12}
        assert (first.json["last_seq"], first.json["metadata"]) == (12, metadata)
        window = (await api.get(f"{fork}/context")).json
        assert window["messages"] == windows[11]["messages"]

        # A message id of the copied history is known, a later one is not.
        for number, seq in ((3, 4), (15, 13)):
            message = {"id": f"m{number}", "role": "user", "content": f"Message {number} " * 5}
            response = await api.call("POST", f"{fork}/messages", {"message": message})
            assert response.json["seq"] == seq
        second = await api.call("POST", f"{fork}/fork", {"metadata": {}})
        metadata |= {"forked_from": first.json["id"], "forked_at_seq": 13}
        assert (second.json["last_seq"], second.json["metadata"]) == (13, metadata)

        for body, status in (({"seq": 99}, 404), ({"id": "c1"}, 409), ({"seq": -1}, 400)):
            assert (await api.call("POST", f"{path}/fork", body)).status == status
        assert (await api.call("POST", f"{path}/fork", {"id": ELSEWHERE})).json["id"] == ELSEWHERE
        messages = (await api.get(f"{path}/messages")).json["messages"]
        assert (await api.call("DELETE", f"{path}?purge=true")).status == 204

    async with node_api(tmp_path) as api:
        assert (await api.get(path)).status == 404
        for context_id in (first.json["id"], second.json["id"]):
            page = (await api.get(f"/v1/contexts/{context_id}/messages")).json
            assert page["messages"][:12] == messages[:12]
            assert len(page["messages"]) == 13
        for version in range(1, 13):
            past = (await api.get(f"{fork}/context?at_version={version}")).json
            assert past["messages"] == windows[version - 1]["messages"]


async def test_a_fork_has_nothing_of_what_was_edited_away(tmp_path: Path) -> None:
    async with served(tmp_path) as one:
        await one.chat("c1", "Hello", "My secret")
        summary = {"covers": [1, 2], "replacement": [text("They have a secret.")]}
        await one.ask("POST", "/contexts/c1/compact", summary)
        await one.ask(
            "POST", "/contexts/c1/messages", {"message": text("Never mind"), "replaces": 2}
        )
        fork = f"/contexts/{await one.fork('c1')}"

        page = await one.ask("GET", f"{fork}/messages")
        assert ([each["seq"] for each in page["messages"]], page["siblings"]) == ([1, 3], {})
        gone = await one.api.get(f"/v1{fork}/context?at_version=3")
        assert (gone.error, gone.json["details"]["oldest_version"]) == ("version_gone", 4)
        assert (await one.ask("GET", f"{fork}/context?at_version=3&nearest=later"))["version"] == 4
        assert (await one.api.call("DELETE", f"/v1{fork}/messages/2")).error == "message_not_found"
        assert b"secret" in (await one.api.get("/v1/contexts/c1/export")).body
        await one.purge("c1")
        await one.node.vacuum()
        assert b"secret" not in (await one.api.get(f"/v1{fork}/export")).body
        rewrites = [each.store.query("SELECT record FROM rewrites") for each in one.node.replicas]
        assert "secret" not in repr(rewrites)


async def think(one: Served, context_id: str, *turns: int) -> None:
    """Append questions, and Claude's answers with thinking."""
    for turn in turns:
        thinking = {"type": "thinking", "thinking": "Hm.", "signature": f"signed-{turn}"}
        answer = {"role": "assistant", "content": [thinking, {"type": "text", "text": "Yes."}]}
        for message in ({"role": "user", "content": f"Is it {turn}?"}, answer):
            path = f"/contexts/{context_id}/messages?format=anthropic"
            await one.ask("POST", path, {"message": message})


async def for_claude(one: Served, context_id: str) -> str:
    """The JSON of what Claude gets."""
    window = await one.ask("GET", f"/contexts/{context_id}/context?format=anthropic")
    return json.dumps([window.get(name) for name in ("tools", "system", "messages")])


def signed(request: str) -> list[int]:
    """The turns whose thinking a request has."""
    return [*map(int, re.findall(r"signed-(\d+)", request))]


@pytest.mark.sampled
@pytest.mark.parametrize("preamble", [{}, {"instructions": "Be brief.", "tools": [TOOL]}])
async def test_a_fork_begins_with_the_bytes_that_claude_got_from_its_source(
    tmp_path: Path, preamble: dict[str, Any]
) -> None:
    async with served(tmp_path) as one:
        await one.chat("c1", **preamble)
        await think(one, "c1", 1, 2)
        earlier = await for_claude(one, "c1")
        await think(one, "c1", 3)
        fork = await one.fork("c1")

        assert signed(earlier) == [1, 2]
        assert await for_claude(one, fork) == await for_claude(one, "c1")
        for source in ("c1", fork):
            assert await for_claude(one, await one.fork(source, seq=4)) == earlier
        await think(one, fork, 4)
        assert signed(await for_claude(one, fork)) == [1, 2, 3, 4]


async def test_a_fork_leaves_out_only_the_thinking_that_claude_would_refuse(tmp_path: Path) -> None:
    async with served(tmp_path) as one:
        await one.chat("c1")
        await think(one, "c1", 1, 2, 3)
        await one.ask("PUT", "/contexts/c1/messages/3/hidden")
        await think(one, "c1", 4)
        assert signed(await for_claude(one, "c1")) == [1, 4]
        assert await for_claude(one, await one.fork("c1")) == await for_claude(one, "c1")

        # The fork's own messages get the seqs 7 and 8, whose thinking the source has lost.
        await one.ask("PUT", "/contexts/c1/branch", {"head": 6})
        await one.ask("PUT", "/contexts/c1/messages/5/hidden")
        await think(one, fork := await one.fork("c1"), 5)
        assert signed(await for_claude(one, fork)) == [1, 5]

        await one.ask("PUT", "/contexts/c1", {"instructions": "Be brief."})
        assert signed(await for_claude(one, await one.fork("c1", seq=2))) == []


async def test_a_fork_has_no_thinking_from_before_the_instructions_of_its_policy(
    tmp_path: Path,
) -> None:
    async with served(tmp_path) as one:
        await one.ask("PUT", "/policies/p", {"strategy": "manual"})
        await one.chat("c1", policy={"ref": "p"})
        await think(one, "c1", 1)
        await one.ask("PUT", "/policies/p", {"strategy": "manual", "instructions": "Be brief."})

        request = await for_claude(one, await one.fork("c1"))

        assert (request, signed(request)) == (await for_claude(one, "c1"), [])


@pytest.mark.sampled
@pytest.mark.parametrize("body", [{}, {"seq": 12}, {"seq": 11}], ids=str)
@pytest.mark.parametrize("open_seq", [2, 11, 12])
async def test_a_message_whose_writer_has_died_does_not_end_a_fork(
    tmp_path: Path, body: dict[str, int], open_seq: int
) -> None:
    async with served(tmp_path) as one:
        for seq in range(1, 13):
            message = {**text(f"Text {seq}"), "id": f"m{seq}", "open": seq == open_seq}
            await one.ask("POST", "/contexts/c1/messages?create=true", {"message": message})

        fork = await one.fork("c1", **body)

        messages = (await one.ask("GET", "/contexts/c1/messages"))["messages"]
        assert len(messages) == 12
        for read in ("messages", "context"):
            copied = (await one.ask("GET", f"/contexts/{fork}/{read}"))["messages"]
            assert copied == messages[: body.get("seq")]


@pytest.mark.sampled
@pytest.mark.parametrize("seq", [2, 3])
async def test_a_fork_has_a_streaming_message_as_it_was_when_its_window_was_read(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seq: int
) -> None:
    """The message grows after the window was read, and before the history is."""

    def saved(content: str) -> Any:
        return {"message": {"id": "a", "role": "assistant", "content": content, "open": True}}

    async with served(tmp_path) as one:
        await one.chat("c1", "Where is it?")
        await one.ask("POST", "/contexts/c1/messages", saved("It is"))
        await one.chat("c1", "Well?")
        messages = (await one.ask("GET", "/contexts/c1/context"))["messages"]
        read = one.node.service.forks.fork_messages

        async def grow_first(*arguments: Any) -> Any:
            monkeypatch.undo()
            await one.ask("POST", "/contexts/c1/messages", saved("It is on its way."))
            return await read(*arguments)

        monkeypatch.setattr(one.node.service.forks, "fork_messages", grow_first)
        fork = f"/contexts/{await one.fork('c1', seq=seq)}"

        for path in ("messages", "context"):
            assert (await one.ask("GET", f"{fork}/{path}"))["messages"] == messages[:seq]
        assert (
            await one.api.call("POST", f"/v1{fork}/messages", saved("It is late."))
        ).status == 409


@pytest.mark.parametrize("before", ["load_rows", "finish_load"])
async def test_h8_an_erasure_during_the_copy_reaches_the_fork(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, before: str
) -> None:
    """The erasure comes after the text was read: before the load has begun, or before its end."""
    node = await life(tmp_path).start()
    service = node.service
    await append(service, "c1", "a secret", "more")
    step = getattr(service.loads, before)

    async def erase_first(*arguments: Any, **keywords: Any) -> Any:
        monkeypatch.undo()
        await service.erasures.erase_message("c1", 1)
        assert (await service.descendants.find("c1", "")).forks == []
        return await step(*arguments, **keywords)

    monkeypatch.setattr(service.loads, before, erase_first)
    await service.forks.fork_context("c1", Fork(), ELSEWHERE)
    assert [each.get("erased") for each in await history(service, ELSEWHERE)] == [True, None]
    await node.flush_all()
    assert sum(len(packed_rows(each.store)) for each in node.replicas) == 4
    await node.stop()


async def test_h4_two_requests_with_one_key_make_one_fork_of_many_slices(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(forks, "SLICE_ROWS", 3)
    node = await life(tmp_path).start()
    await append(node.service, "c1", *map(str, range(20)))
    calls = [node.service.forks.fork_context("c1", Fork(key="k"), ELSEWHERE) for _ in range(2)]

    first, second = await asyncio.gather(*calls)

    assert first == second and len(await list_ids(node.service)) == 2
    assert await history(node.service, ELSEWHERE) == await history(node.service, "c1")
    assert not any(each.machine.uploads for each in node.replicas)
    await node.stop()


async def test_full_metadata_has_room_for_the_source_but_for_nothing_else(tmp_path: Path) -> None:
    async with served(tmp_path, shards=1) as one:
        await one.chat("chat", "Hello", metadata={"note": "x" * 16_370})

        refused = await one.api.call("POST", "/v1/contexts/chat/fork", {"metadata": {"more": 1}})
        await one.fork("chat", id="fork")

        assert refused.status == 413 and await one.ids() == {"chat", "fork"}
