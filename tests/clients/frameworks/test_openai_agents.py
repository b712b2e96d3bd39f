"""The session of the OpenAI Agents SDK."""

import asyncio
from typing import Any

import pytest
from agents import (
    Agent,
    ModelResponse,
    RunConfig,
    Runner,
    SessionSettings,
    SQLiteSession,
    Usage,
    function_tool,
)
from agents.models.interface import Model
from evicted_secret import BUDGET, POLICY, QUESTIONS, check_recalled
from openai.types.responses import ResponseFunctionToolCall, ResponseOutputMessage

from contextstore import AsyncStore
from contextstore.frameworks.openai_agents import ContextStoreSession

QUIET = RunConfig(tracing_disabled=True)
ITEMS: list[Any] = [
    {"role": "user", "content": "Is it warm in Oslo?"},
    {"type": "function_call", "call_id": "c1", "name": "f", "arguments": "{}", "id": "fc_1"},
    {"type": "function_call_output", "call_id": "c1", "output": "-3"},
    {
        "type": "message",
        "role": "assistant",
        "status": "completed",
        "id": "msg_1",
        "content": [{"type": "output_text", "text": "No.", "annotations": []}],
    },
    {"role": "user", "content": "And tomorrow?"},
]


class Scripted(Model):
    """Calls a tool, then answers. Notes each input."""

    def __init__(self) -> None:
        self.inputs: list[Any] = []

    async def get_response(
        self, system_instructions: Any, input: Any, *others: Any, **named: Any
    ) -> Any:
        self.inputs.append(input)
        number = len(self.inputs)
        output: Any
        if isinstance(input, list) and "output" in input[-1]:
            text = {"type": "output_text", "text": f"Answer {number}", "annotations": []}
            output = ResponseOutputMessage.model_validate(
                {
                    "id": f"msg_{number}",
                    "type": "message",
                    "role": "assistant",
                    "status": "completed",
                    "content": [text],
                }
            )
        else:
            output = ResponseFunctionToolCall(
                type="function_call", call_id=f"c{number}", name="weather", arguments="{}"
            )
        return ModelResponse(output=[output], usage=Usage(), response_id=None)

    def stream_response(self, *others: Any, **named: Any) -> Any:
        raise NotImplementedError


class Failing(Scripted):
    """Fails before it says anything."""

    async def get_response(self, *others: Any, **named: Any) -> Any:
        raise ConnectionError


@function_tool
def weather() -> str:
    """The temperature."""
    return "-3"


async def test_an_agent_remembers_its_conversation(async_store: AsyncStore, chat_id: str) -> None:
    model = Scripted()
    agent = Agent("a", model=model, tools=[weather])
    for question in ("Is it warm?", "And tomorrow?"):
        session = ContextStoreSession(chat_id, async_store)
        await Runner.run(agent, question, session=session, run_config=QUIET)

    kinds = [item.get("type", "message") for item in model.inputs[2]]
    assert kinds == ["message", "function_call", "function_call_output", "message", "message"]
    stored = [message async for message in async_store.context(chat_id).history()]
    assert len(stored) == 8


async def test_a_failed_run_goes_on_without_its_question(
    async_store: AsyncStore, chat_id: str
) -> None:
    session = ContextStoreSession(chat_id, async_store)
    with pytest.raises(ConnectionError):
        await Runner.run(Agent("a", model=Failing()), "Is it?", session=session, run_config=QUIET)
    agent = Agent("a", model=Scripted(), tools=[weather])
    await Runner.run(agent, [], session=session, run_config=QUIET)
    roles = [message["role"] async for message in async_store.context(chat_id).history()]
    assert roles == ["user", "assistant", "tool", "assistant"]


async def test_items_are_popped_from_the_end(async_store: AsyncStore, chat_id: str) -> None:
    session = ContextStoreSession(chat_id, async_store)
    assert (await session.pop_item(), await session.get_items(), await session.get_items(2)) == (
        None,
        [],
        [],
    )
    await session.add_items(ITEMS)
    for count in range(len(ITEMS), 0, -1):
        assert await session.get_items(10) == ITEMS[:count]
        assert await session.pop_item() == ITEMS[count - 1]
    assert await session.get_items() == []


USER, RESULT = ITEMS[0], ITEMS[2]
CALLS = [
    {"type": "function_call", "call_id": call_id, "name": "f", "arguments": "{}"}
    for call_id in ("c1", "c2")
]


@pytest.mark.parametrize("items", [[USER], [USER, *CALLS], [USER, *CALLS, RESULT]])
async def test_popping_takes_only_the_newest_item_from_the_agent(
    async_store: AsyncStore, chat_id: str, items: list[Any]
) -> None:
    ours, theirs = ContextStoreSession(chat_id, async_store), SQLiteSession(chat_id)
    for session in (ours, theirs):
        await session.add_items(items)
    for _ in items:
        assert await ours.pop_item() == await theirs.pop_item()
        assert await ours.get_items() == await theirs.get_items()

    for session in (ours, theirs):
        await session.add_items(ITEMS[-1:])
    assert await ours.get_items() == await theirs.get_items() == ITEMS[-1:]
    history = async_store.context(chat_id).history(branch="all")
    assert len([item async for item in history]) == len(items) + 1


async def test_two_writers_pop_each_item_once(async_store: AsyncStore, chat_id: str) -> None:
    first, second = (ContextStoreSession(chat_id, async_store) for _ in range(2))
    items = [{"role": "user", "content": str(number)} for number in range(12)]
    await first.add_items(items)
    popped = await asyncio.gather(*[each.pop_item() for each in 4 * (first, second)])
    assert sorted(popped, key=str) == sorted(items[4:], key=str)
    assert await first.get_items() == await first.get_items(12) == items[:4]


async def test_what_was_popped_stays_out(async_store: AsyncStore, chat_id: str) -> None:
    session = ContextStoreSession(chat_id, async_store, session_settings=SessionSettings(limit=3))
    await session.add_items(ITEMS)
    await session.pop_item()
    await session.add_items([{"role": "user", "content": "And on Monday?"}])
    assert await session.get_items() == [*ITEMS[2:4], {"role": "user", "content": "And on Monday?"}]
    window = await async_store.context(chat_id).window("openai-responses")
    assert "tomorrow" not in str(window.messages)


async def test_a_call_whose_result_was_erased_gets_a_marker(
    async_store: AsyncStore, chat_id: str
) -> None:
    session = ContextStoreSession(chat_id, async_store)
    await session.add_items(ITEMS)

    await async_store.context(chat_id).erase_message(3)

    outputs = [item["output"] for item in await session.get_items() if "output" in item]
    assert outputs == ["[no result was received for this call]"]


async def test_the_model_gets_recalled_messages(async_store: AsyncStore, chat_id: str) -> None:
    model = Scripted()
    agent = Agent("a", model=model, tools=[weather])
    chat = async_store.context(chat_id)
    await chat.update(budget=BUDGET + 200, policy=POLICY)  # The tool counts too.
    session = ContextStoreSession(chat_id, async_store, model="gpt-5.2")
    config = RunConfig(tracing_disabled=True, call_model_input_filter=session.fit)
    for question in QUESTIONS:
        await Runner.run(agent, question, session=session, run_config=config)

    check_recalled(model.inputs[-2:-1], [message async for message in chat.history()])
