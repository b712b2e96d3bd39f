"""H8: what a recipe makes from a message is not stored if the message is erased in the meantime."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from contextstore import AsyncStore, Conflict, history_tools
from contextstore.async_store import AsyncContext
from support.nodes.in_process import served
from support.releases.previous_level import previous_level

SECRET = "Zanzibar"
ADA = {"user": "ada"}
SUMMARY = [{"role": "user", "content": f"Ada lives in {SECRET}."}]
RANGES: dict[str, dict[str, Any]] = {
    "covers": {"covers": (1, 4)},
    "only the message": {"covers": (3, 3)},
    "through_seq": {"through_seq": 4},
    "whole window": {},
}
REMEMBERS: dict[str, Any] = {
    "policy": {"recall": {"scope": "user"}},
    "tools": history_tools(profile=True),
}


def said(text: str, role: str = "user") -> dict[str, str]:
    return {"role": role, "content": text}


@asynccontextmanager
async def new_chat(path: Path, **settings: Any) -> AsyncIterator[tuple[AsyncStore, AsyncContext]]:
    """A chat of four messages, whose third has the secret."""
    async with served(path, shards=2) as node, AsyncStore(node.url) as store:
        chat = store.context("chat", metadata=ADA, **settings)
        await chat.append(said("Hello."), said("Hi.", "assistant"))
        await chat.append(said(f"I live in {SECRET}."), said("Nice.", "assistant"))
        yield store, chat


async def everything(store: AsyncStore, chat: AsyncContext) -> str:
    return str(
        [(await chat.window("parts")).messages, [each async for each in store.export(metadata=ADA)]]
    )


@pytest.mark.parametrize("where", RANGES)
@pytest.mark.parametrize("goes_on", [False, True])
async def test_a_summary_without_a_version_is_discarded_after_an_erasure(
    tmp_path: Path, where: str, goes_on: bool, caplog: pytest.LogCaptureFixture
) -> None:
    async with new_chat(tmp_path) as (store, chat):
        await chat.erase_message(3)
        if goes_on:
            await chat.append(said("And now?"))
        before = await chat.window("parts")

        version = await chat.compact(SUMMARY, **RANGES[where])

        assert (version, (await chat.window("parts")).messages) == (before.version, before.messages)
        assert SECRET not in await everything(store, chat)
        assert "if_version" in caplog.text


async def test_a_late_summary_is_discarded_in_a_fork_that_the_erasure_has_reached(
    tmp_path: Path,
) -> None:
    async with new_chat(tmp_path) as (store, chat):
        fork = await chat.fork()
        await chat.erase_message(3)

        path = f"/v1/contexts/{fork.id}/compact"
        response = await store.request("POST", path, body={"replacement": SUMMARY})

        assert response["discarded"] and SECRET not in await everything(store, fork)


@pytest.mark.parametrize("where", RANGES)
async def test_a_summary_with_a_version_is_refused_only_if_it_is_late(
    tmp_path: Path, where: str
) -> None:
    async with new_chat(tmp_path) as (_, chat):
        old = (await chat.info()).version
        await chat.erase_message(3)
        with pytest.raises(Conflict):
            await chat.compact(SUMMARY, **RANGES[where], if_version=old)

        new = (await chat.info()).version
        assert await chat.compact([said("A talk.")], **RANGES[where], if_version=new) == new + 1


async def test_a_summary_that_cannot_have_the_erased_text_needs_no_version(tmp_path: Path) -> None:
    async with new_chat(tmp_path) as (_, chat):
        await chat.erase_message(3)
        fork = await chat.fork()
        await chat.append(said("And now?"), said("Nothing.", "assistant"))
        cases: list[tuple[AsyncContext, dict[str, Any]]] = [
            (chat, {"covers": (1, 2)}),
            (chat, {"covers": (1, 5)}),
            (chat, {"through_seq": 6}),
            (fork, {}),
        ]

        for number, (each, where) in enumerate(cases):
            await each.compact([said(f"Summary {number}.")], **where)
            assert f"Summary {number}." in str((await each.window("parts")).messages)


async def test_a_summary_is_stored_as_by_the_previous_release_until_the_upgrade_is_finalized(
    tmp_path: Path,
) -> None:
    async with served(tmp_path) as node, AsyncStore(node.url) as store:
        chat = store.context("chat")
        await chat.append(said("One."), said("Two."))
        await chat.erase_message(1)

        with previous_level(node.node.service):
            await chat.compact([said("Both.")])

        assert (await chat.window("openai")).messages == [said("Both.")]


def with_summary(text: str) -> dict[str, Any]:
    content = [{"type": "compaction", "content": text}, {"type": "text", "text": "Done."}]
    return {"role": "assistant", "content": content}


@pytest.mark.parametrize("how", ["with its window", "after a question", "bare", "by a turn"])
async def test_a_providers_late_summary_is_not_stored(tmp_path: Path, how: str) -> None:
    async with new_chat(tmp_path) as (store, chat):

        async def ask(window: object) -> AsyncIterator[Any]:
            await chat.erase_message(3)
            yield [with_summary(SECRET)]

        if how == "by a turn":
            await (
                await chat.respond({"id": "q", **said("And?")}, ask, format="anthropic")
            ).result()
        else:
            window = await chat.step("anthropic", said("And?"))
            await chat.erase_message(3)
            if how == "after a question":
                await chat.append(said("Hello?"))
            await chat.append(with_summary(SECRET), window=None if how == "bare" else window)

        stored = await everything(store, chat)
        assert SECRET not in stored and ("Done." in stored or how == "by a turn")

        window = await chat.step("anthropic", said("Go on."))
        await chat.append(with_summary("A new summary."), window=window)
        assert "A new summary." in str((await chat.window("anthropic")).messages)


def call(name: str, arguments: str) -> dict[str, Any]:
    function = {"name": name, "arguments": arguments}
    return {
        "role": "assistant",
        "tool_calls": [{"id": "c", "type": "function", "function": function}],
    }


@pytest.mark.parametrize("asks_again", [False, True])
@pytest.mark.parametrize("erases", ["before the call", "after the call"])
async def test_a_late_fact_is_not_remembered(tmp_path: Path, asks_again: bool, erases: str) -> None:
    async with new_chat(tmp_path, **REMEMBERS) as (store, chat):
        window = await chat.step("openai", said("Remember where I live."))
        if erases == "after the call":
            await chat.append(call("remember", "{}"), window=window)
        await chat.erase_message(3)
        if asks_again:
            await chat.append(said("Hello?"))
        if erases == "before the call":
            await chat.append(call("remember", "{}"), window=window)

        result = await chat.run_history_tool("remember", {"text": f"Lives in {SECRET}."})
        assert "erased" in result and await store.profile(ADA) == []

        await chat.append({"role": "tool", "tool_call_id": "c", "content": result})
        await chat.append(said("I like tea."))
        await chat.run_history_tool("remember", {"text": "Likes tea."})
        assert len(await store.profile(ADA)) == 1


async def test_an_answer_that_an_erasure_has_stopped_remembers_nothing_during_the_next(
    tmp_path: Path,
) -> None:
    async with new_chat(tmp_path, **REMEMBERS) as (store, chat):
        path = "/v1/contexts/chat/turns"
        await store.request("POST", path, body={"message": {"id": "q1", **said("Remember it.")}})
        await chat.erase_message(3)
        await store.request("POST", path, body={"message": {"id": "q2", **said("Hello?")}})

        await chat.run_history_tool("remember", {"text": f"Lives in {SECRET}."})

        assert await store.profile(ADA) == []


@pytest.mark.parametrize("other", [False, True], ids=["same chat", "other chat"])
@pytest.mark.parametrize("tool", ["search_history", "read_message"])
async def test_a_late_result_of_a_history_tool_is_erased(
    tmp_path: Path, tool: str, other: bool
) -> None:
    async with new_chat(tmp_path, **REMEMBERS) as (store, source):
        chat = store.context("other", metadata=ADA, **REMEMBERS) if other else source
        await chat.append(said("Where do I live?"), call(tool, "{}"))
        arguments = {"seq": 3, **({"conversation": "chat"} if other else {})}
        result = await chat.run_history_tool(
            tool, {"query": SECRET} if tool == "search_history" else arguments
        )
        assert SECRET in result
        await source.erase_message(3)

        window = await chat.step("openai", {"role": "tool", "tool_call_id": "c", "content": result})

        assert SECRET not in str(window.messages) + await everything(store, chat)
