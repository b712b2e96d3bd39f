"""Runs of Pydantic AI: the same as with `all_messages()` as JSON, and within the budget."""

import json
import random
from contextlib import suppress
from itertools import groupby
from typing import Any

import pytest
from network import Network, seeds
from pydantic_ai import (
    Agent,
    BinaryContent,
    DeferredToolRequests,
    DeferredToolResults,
    ImageUrl,
    ModelRetry,
    Tool,
    ToolReturn,
    capture_run_messages,
)
from pydantic_ai.capabilities import ProcessHistory
from pydantic_ai.exceptions import ModelHTTPError
from pydantic_ai.messages import ModelMessage, ModelMessagesTypeAdapter
from pydantic_ai.models.openai import OpenAIChatModel, OpenAIResponsesModel
from pydantic_ai.providers.openai import OpenAIProvider
from scripted_openai import LONG, ScriptedOpenAI

from contextstore import AsyncStore
from contextstore.frameworks.pydantic_ai import ContextStoreHistory

IMAGE = BinaryContent(b"\x89PNG\xff\xfe\xfb\xef", media_type="image/png")
QUESTIONS: list[Any] = ["Go on.", "Go on.", " ", ["Look.", IMAGE, ImageUrl("https://a.test/a.png")]]
VARYING = {"timestamp", "request_timestamp", "duration", "run_id", "conversation_id"}


def weather() -> str:
    return LONG


def silent() -> None:
    return None


def draw() -> Any:
    return ToolReturn([{"size": 1}, IMAGE], content="It is drawn.", metadata={"cost": 2})


def stubborn() -> str:
    raise ModelRetry("Try again.")


def refund() -> str:
    return "Paid."


def build_agent(provider: ScriptedOpenAI, model: Any = OpenAIChatModel, **others: Any) -> Any:
    tools = [weather, silent, draw, stubborn, Tool(refund, requires_approval=True)]
    return Agent(
        model("gpt-5.5", provider=OpenAIProvider(openai_client=provider.client)),
        tools=tools,
        output_type=[str, DeferredToolRequests],
        retries=100,
        **others,
    )


async def ignore(_: Any, events: Any) -> None:
    async for _ in events:
        pass


async def play(seed: int, history: ContextStoreHistory | None) -> list[Any]:
    """Do generated runs. Returns what the app and the model saw after each. Without a history, the
    messages are kept as the framework's documentation says."""
    choose, provider = random.Random(seed), ScriptedOpenAI(seed)
    model = OpenAIResponsesModel if seed % 2 else OpenAIChatModel
    agent = build_agent(provider, model, system_prompt="Be brief.", instructions="Be kind.")

    @agent.output_validator
    def is_plain(output: Any) -> Any:
        if str(output).startswith("Ä") and str(output)[-1] in "05":
            raise ModelRetry("Say it plainly.")
        return output

    saved, seen = b"[]", []
    waiting: Any = None

    async def load() -> list[ModelMessage]:
        return await history.load() if history else ModelMessagesTypeAdapter.validate_json(saved)

    for operation in choose.choices(["run", "run", "run", "stream", "fail", "repeat"], k=10):
        options: Any = {
            "message_history": await load(),
            "capabilities": [history] if history else [],
        }
        question = choose.choice(QUESTIONS)
        if isinstance(waiting, DeferredToolRequests):
            approvals: Any = {
                each.tool_call_id: choose.random() < 0.5 for each in waiting.approvals
            }
            options["deferred_tool_results"] = DeferredToolResults(approvals=approvals)
            question = choose.choice((None, question))
        elif operation == "repeat" and waiting == "failed":
            question = None
        provider.is_failing, waiting = operation == "fail", "failed"
        with capture_run_messages() as messages, suppress(ModelHTTPError):
            if operation == "stream" and model is OpenAIChatModel:
                options["event_stream_handler"] = ignore
            waiting = (await agent.run(question, **options)).output
        saved = ModelMessagesTypeAdapter.dump_json(messages)
        seen += [operation, provider.inputs[:], plain(await load())]
        provider.inputs[:] = [[] for _ in provider.inputs]
    return seen


def plain(messages: list[ModelMessage]) -> list[Any]:
    """Messages without times and random ids. Requests in a row are joined as the next run joins
    them: with the results first."""
    dumped = json.loads(
        ModelMessagesTypeAdapter.dump_json(messages),
        object_hook=lambda each: {name: each[name] for name in each.keys() - VARYING},
    )
    found: list[Any] = []
    for kind, row in groupby(dumped, lambda each: each["kind"]):
        if kind == "response":
            found += row
        else:
            parts = [part for each in row for part in each["parts"]]
            found += sorted(parts, key=lambda part: "tool_call_id" not in part)
    return found


@pytest.mark.parametrize("seed", seeds(20))
async def test_generated_runs_do_the_same_as_with_all_messages(seed: int, chat_id: str) -> None:
    expected = await play(seed, None)
    async with Network(seed).async_store() as store:
        found = await play(seed, ContextStoreHistory(chat_id, store, budget=1_000_000))
    for ours, theirs in zip(found, expected, strict=True):
        assert ours == theirs


async def ask(agent: Any, history: ContextStoreHistory, question: str = "Go on.") -> Any:
    return await agent.run(question, message_history=await history.load(), capabilities=[history])


async def test_a_streamed_run_is_stored(async_store: AsyncStore, chat_id: str) -> None:
    history = ContextStoreHistory(chat_id, async_store)
    agent = build_agent(ScriptedOpenAI(steps=1))
    async with agent.run_stream("Go on.", capabilities=[history]) as result:
        await result.get_output()
    assert plain(await history.load()) == plain(result.all_messages())
    usage = (await async_store.context(chat_id).info()).usage["gpt-5.5"]
    assert (usage["input_tokens"], usage["output_tokens"]) == (200, 20)


async def test_requests_do_not_grow_with_the_turns(chat_id: str) -> None:
    network, counts = Network(), []
    agent = build_agent(ScriptedOpenAI(steps=1))
    async with network.async_store() as store:
        for _ in range(20):
            before = network.requests
            await ask(agent, ContextStoreHistory(chat_id, store, budget=1000))
            counts.append(network.requests - before)
    assert max(counts[10:]) <= max(counts[:10])


@pytest.mark.parametrize("model", [OpenAIResponsesModel, OpenAIChatModel])
@pytest.mark.parametrize("clears", [False, True])
async def test_the_budget_holds_inside_a_run(
    async_store: AsyncStore, chat_id: str, model: Any, clears: bool
) -> None:
    provider = ScriptedOpenAI(steps=12)
    policy: Any = {"strategy": "last_n", "config": {"clear_tool_results": clears}}
    await async_store.context(chat_id).update(policy=policy)
    history = ContextStoreHistory(chat_id, async_store, budget=2000)
    for question in ("Is it warm?", "And tomorrow?"):
        result = await ask(build_agent(provider, model), history, question)
        assert question in str(provider.inputs[-1])
        assert len(result.new_messages()) == 26
    assert 1500 < max(await provider.tokens(async_store, "gpt-5.5")) <= 2000
    assert all(f"c{at}-0" in str(provider.inputs[at][-1]) for at in range(1, 13))


async def test_what_a_processor_has_removed_stays_out(
    async_store: AsyncStore, chat_id: str
) -> None:
    history = ContextStoreHistory(chat_id, async_store, budget=2000)
    agent = build_agent(ScriptedOpenAI(steps=0), system_prompt="The code is 4711.")
    await ask(agent, history)

    def without_code(messages: list[ModelMessage]) -> list[ModelMessage]:
        return [each for each in messages if "4711" not in str(each.parts[0])]

    provider = ScriptedOpenAI(steps=12)
    await ask(build_agent(provider, capabilities=[ProcessHistory(without_code)]), history)
    assert "4711" not in str(provider.inputs)
    assert max(await provider.tokens(async_store, "gpt-5.5")) <= 2000


async def test_a_summary_that_is_written_inside_a_run_reaches_the_model(
    async_store: AsyncStore, chat_id: str
) -> None:
    history, provider = ContextStoreHistory(chat_id, async_store), ScriptedOpenAI(steps=1)
    await ask(build_agent(ScriptedOpenAI(steps=0)), history, "One")

    async def summarize() -> str:
        summary = {"role": "user", "content": "A number"}
        await async_store.context(chat_id).compact(summary, covers=(1, 2))
        return "Done."

    model = OpenAIChatModel("gpt-5.5", provider=OpenAIProvider(openai_client=provider.client))
    await ask(Agent(model, tools=[summarize]), history, "Two")
    assert [each["content"] for each in provider.inputs[1]] == ["A number", "Two", None, "Done."]


async def test_a_page_gets_the_messages_without_the_instructions(
    async_store: AsyncStore, chat_id: str
) -> None:
    agent = build_agent(ScriptedOpenAI(steps=1), instructions="The code is 4711.")
    await ask(agent, ContextStoreHistory(chat_id, async_store))
    page = await async_store.context(chat_id).page(format="ai-sdk")
    kinds = [part["type"] for message in page.messages for part in message["parts"]]
    assert kinds == ["text", "dynamic-tool", "text"]
    assert "4711" not in str(page.messages)


@pytest.mark.parametrize("value", ["2.8", {"stars": 3}, {"kind": "binary"}])
async def test_a_result_may_have_the_name_of_the_framework_as_a_key(
    async_store: AsyncStore, chat_id: str, value: Any
) -> None:
    def packages() -> Any:
        return {"pydantic_ai": value}

    history, provider = ContextStoreHistory(chat_id, async_store), ScriptedOpenAI(steps=1)
    model = OpenAIChatModel("gpt-5.5", provider=OpenAIProvider(openai_client=provider.client))
    await ask(Agent(model, tools=[packages]), history)
    result: Any = (await history.load())[2].parts[0]
    assert result.content == packages()


async def test_a_question_above_the_budget_is_shortened_for_the_model(
    async_store: AsyncStore, chat_id: str
) -> None:
    provider = ScriptedOpenAI(steps=2)
    history = ContextStoreHistory(chat_id, async_store, budget=2000)
    await ask(build_agent(provider), history, f"Read this: {LONG * 20} Is it warm?")
    assert all("Read this" in str(each) and "Is it warm?" in str(each) for each in provider.inputs)
    assert max(await provider.tokens(async_store, "gpt-5.5")) <= 2000
