"""Runs of the OpenAI Agents SDK: the same as with its own session, and within the budget."""

import random
from contextlib import suppress
from itertools import pairwise
from typing import Any

import pytest
from agents import (
    Agent,
    OpenAIChatCompletionsModel,
    OpenAIResponsesModel,
    RunConfig,
    Runner,
    RunState,
    SessionSettings,
    SQLiteSession,
    function_tool,
    handoff,
)
from agents.exceptions import MaxTurnsExceeded
from agents.extensions.handoff_filters import remove_all_tools
from network import Network, seeds
from openai import BadRequestError
from scripted_openai import LONG, ScriptedOpenAI

from contextstore import AsyncStore
from contextstore.frameworks.openai_agents import ContextStoreSession

OPERATIONS = 5 * ["run"] + ["stream", "limit", "fail", "pop", "pop", "undo", "add", "clear"]


@function_tool
def weather() -> str:
    """The weather."""
    return LONG


@function_tool
def silent() -> str:
    """Returns nothing."""
    return ""


@function_tool(needs_approval=True)
def refund() -> str:
    """Pays."""
    return "Paid."


def build_config(session: Any, **others: Any) -> RunConfig:
    fit = session.fit if isinstance(session, ContextStoreSession) else None
    return RunConfig(tracing_disabled=True, call_model_input_filter=fit, **others)


async def play(seed: int, session: Any) -> list[Any]:
    """Do generated operations. Returns what the app and the model saw after each."""
    choose, provider = random.Random(seed), ScriptedOpenAI(seed)
    is_chat = seed % 2 == 0
    # For Gemini, the SDK sends the signatures of calls back.
    model = (
        OpenAIChatCompletionsModel("gemini-3", provider.client)
        if is_chat
        else OpenAIResponsesModel("gpt-5.5", provider.client)
    )
    other = Agent("other", model=model, tools=[weather])
    handoffs: Any = [handoff(other, input_filter=remove_all_tools)]
    agent = Agent("a", model=model, tools=[weather, silent, refund], handoffs=handoffs)

    async def run(operation: str) -> None:
        limit = SessionSettings(limit=choose.randrange(6)) if operation == "limit" else None
        options: Any = {
            "session": session,
            "run_config": build_config(session, session_settings=limit),
        }
        question: Any = choose.choice(("Go on.", "Is it warm?"))
        while True:
            result: Any
            if operation == "stream" and is_chat:
                result = Runner.run_streamed(agent, question, **options)
                async for _ in result.stream_events():
                    pass
            else:
                result = await Runner.run(agent, question, **options)
            if not result.interruptions or choose.random() < 0.2:
                return
            question = await RunState.from_string(agent, result.to_state().to_string())
            for each in question.get_interruptions():
                choose.choice((question.approve, question.reject))(each)

    seen: list[Any] = []
    for operation in choose.choices(OPERATIONS, k=14):
        if operation == "pop":
            seen.append([await session.pop_item() for _ in range(choose.randint(1, 3))])
        elif operation == "undo":
            popped = [await session.pop_item() for _ in range(2)]
            await session.add_items([each for each in reversed(popped) if each])
        elif operation == "add":
            await session.add_items(
                [{"role": "assistant", "content": ""}, *await session.get_items(2)]
            )
        elif operation == "clear":
            await session.clear_session()
        else:
            provider.is_failing = operation == "fail"
            with suppress(BadRequestError, MaxTurnsExceeded):
                await run(operation)
        seen += [
            operation,
            provider.inputs[:],
            await session.get_items(),
            await session.get_items(3),
        ]
        provider.inputs[:] = [[] for _ in provider.inputs]
    return seen


@pytest.mark.parametrize("seed", seeds(20))
async def test_generated_operations_do_the_same_as_with_sqlite(seed: int, chat_id: str) -> None:
    own = SQLiteSession(chat_id)
    expected = await play(seed, own)
    own.close()
    async with Network(seed).async_store() as store:
        found = await play(seed, ContextStoreSession(chat_id, store, budget=1_000_000))
    for ours, theirs in zip(found, expected, strict=True):
        assert ours == theirs


def build_agent(provider: ScriptedOpenAI, model: Any = OpenAIResponsesModel) -> Agent[Any]:
    return Agent("a", model=model("gpt-5.5", provider.client), tools=[weather])


async def test_requests_do_not_grow_with_the_turns(chat_id: str) -> None:
    network, counts = Network(), []
    agent = build_agent(ScriptedOpenAI(steps=1))
    async with network.async_store() as store:
        session = ContextStoreSession(chat_id, store, budget=1000)
        for _ in range(20):
            before = network.requests
            await Runner.run(agent, "Go on.", session=session, run_config=build_config(session))
            counts.append(network.requests - before)
    assert max(counts[10:]) <= max(counts[:10])


@pytest.mark.parametrize("model", [OpenAIResponsesModel, OpenAIChatCompletionsModel])
@pytest.mark.parametrize("clears", [False, True])
async def test_the_budget_holds_inside_a_run(
    async_store: AsyncStore, chat_id: str, model: Any, clears: bool
) -> None:
    provider = ScriptedOpenAI(steps=12)
    policy: Any = {"strategy": "last_n", "config": {"clear_tool_results": clears}}
    await async_store.context(chat_id).update(policy=policy)
    session = ContextStoreSession(chat_id, async_store, budget=2000)
    options: Any = {"session": session, "run_config": build_config(session), "max_turns": 20}
    for question in ("Is it warm?", "And tomorrow?"):
        await Runner.run(build_agent(provider, model), question, **options)
        assert question in str(provider.inputs[-1])
    assert 1500 < max(await provider.tokens(async_store, "gpt-5.5")) <= 2000
    assert all(f"c{at}-0" in str(provider.inputs[at][-1]) for at in range(1, 13))


async def test_what_a_handoff_has_removed_stays_out(async_store: AsyncStore, chat_id: str) -> None:
    provider = ScriptedOpenAI(steps=12)
    session = ContextStoreSession(chat_id, async_store, budget=2000)
    await session.add_items([{"role": "system", "content": "The code is 4711."}])

    def without_code(data: Any) -> Any:
        return data.clone(input_history=data.input_history[1:], new_items=())

    target = handoff(build_agent(provider, OpenAIChatCompletionsModel), input_filter=without_code)
    agent = Agent("b", model=OpenAIResponsesModel("gpt-5.5", provider.client), handoffs=[target])
    config = build_config(session)
    await Runner.run(agent, "Is it warm?", session=session, run_config=config, max_turns=20)
    assert "4711" in str(provider.inputs[0]) and "4711" not in str(provider.inputs[1:])
    assert "Is it warm?" in str(provider.inputs[-1])
    assert max(await provider.tokens(async_store, "gpt-5.5")) <= 2000


async def test_answers_with_equal_words_keep_their_reasoning(
    async_store: AsyncStore, chat_id: str
) -> None:
    provider = ScriptedOpenAI(steps=1)
    session = ContextStoreSession(chat_id, async_store, budget=1500)
    for _ in range(8):
        await Runner.run(
            build_agent(provider), "Go on.", session=session, run_config=build_config(session)
        )
    for items in provider.inputs:
        for before, item in pairwise(items):
            if item.get("id", "").startswith("msg_"):
                assert before["id"] == item["id"].replace("msg_", "rs_")


async def test_a_summary_stands_for_its_items(async_store: AsyncStore, chat_id: str) -> None:
    provider = ScriptedOpenAI(steps=0)
    session = ContextStoreSession(chat_id, async_store)
    said = [{"role": "user", "content": text} for text in ("One", "Two", "Three", "Four")]
    said[0]["role"] = "system"
    await session.add_items(said[:3])
    summary = {"role": "user", "content": "A number"}
    await async_store.context(chat_id).compact(summary, covers=(1, 2))
    await Runner.run(
        build_agent(provider), "Four", session=session, run_config=build_config(session)
    )
    assert provider.inputs == [[said[0], summary, *said[2:]]]


@pytest.mark.parametrize("limit", [None, 5])
async def test_a_chat_model_takes_the_items_of_another_writer(
    async_store: AsyncStore, chat_id: str, limit: int | None
) -> None:
    provider = ScriptedOpenAI(steps=0)
    said = [{"role": "user", "content": "Well?"}, {"role": "assistant", "content": "No."}]
    items = [{**each, "id": each["role"], "metadata": {"by": "Bo"}} for each in said]
    await async_store.context(chat_id).append(items, format="openai-responses")
    session = ContextStoreSession(chat_id, async_store, session_settings={"limit": limit})
    agent = build_agent(provider, OpenAIChatCompletionsModel)
    await Runner.run(agent, "Sure?", session=session, run_config=build_config(session))
    assert provider.inputs == [[*said, {"role": "user", "content": "Sure?"}]]


async def test_each_answer_is_stored_with_its_usage(async_store: AsyncStore, chat_id: str) -> None:
    session = ContextStoreSession(chat_id, async_store)
    agent = build_agent(ScriptedOpenAI(steps=2))
    await Runner.run(agent, "Go on.", session=session, run_config=build_config(session))
    usage = (await async_store.context(chat_id).info()).usage["gpt-5.5"]
    assert (usage["input_tokens"], usage["output_tokens"]) == (300, 30)


async def test_a_new_session_object_does_not_rewrite_the_window(
    async_store: AsyncStore, chat_id: str
) -> None:
    agent, versions = build_agent(ScriptedOpenAI(steps=1)), []
    for _ in range(2):
        session = ContextStoreSession(chat_id, async_store, budget=5000)
        await Runner.run(agent, "Go on.", session=session, run_config=build_config(session))
        chat = async_store.context(chat_id)
        window = (await chat.window("parts", at_version=(await chat.info()).version)).body
        versions.append(window["rewritten_version"])
    assert window["tools_tokens"] and versions[0] == versions[1]
