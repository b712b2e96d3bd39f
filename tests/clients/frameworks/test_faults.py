"""What goes wrong in some frameworks' own storages: results without their calls, messages of one
millisecond in another order, repeated words that are taken for a retry, and lost updates."""

import asyncio
import re
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
from agent_framework import Content, Message
from google.adk.errors._stale_session_error import StaleSessionError
from google.adk.errors.already_exists_error import AlreadyExistsError
from google.adk.events.event import Event
from google.genai import types
from langchain_core.messages import AIMessage, HumanMessage, ToolMessage
from langgraph.graph import START, MessagesState, StateGraph
from llama_index.core.base.llms.types import ChatMessage, ToolCallBlock
from pydantic_ai import Agent
from pydantic_ai.messages import ModelMessage, ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import AgentInfo, FunctionModel

from contextstore import AsyncStore, Store
from contextstore.frameworks.agent_framework import ContextStoreHistoryProvider
from contextstore.frameworks.google_adk import ContextStoreSessionService
from contextstore.frameworks.langgraph import ContextStoreSaver
from contextstore.frameworks.llama_index import ContextStoreMemory
from contextstore.frameworks.openai_agents import ContextStoreSession
from contextstore.frameworks.pydantic_ai import ContextStoreHistory

TURNS = 12
FOUND = "found " * 10

type Seat = tuple[Callable[[str], Awaitable[Any]], Callable[[], Awaitable[Any]]]
"""Adds a turn with a call of this id, and reads the conversation. A turn is "Go on.", the call, its
result and "Yes."."""


def openai_agents(chat_id: str, store: AsyncStore, budget: int | None) -> Seat:
    session = ContextStoreSession(chat_id, store, budget=budget)

    async def add(id: str) -> None:
        await session.add_items(
            [
                {"role": "user", "content": "Go on."},
                {"type": "function_call", "call_id": id, "name": "find", "arguments": "{}"},
                {"type": "function_call_output", "call_id": id, "output": FOUND},
                {"role": "assistant", "content": "Yes."},
            ]
        )

    return add, session.get_items


def pydantic_ai(chat_id: str, store: AsyncStore, budget: int | None) -> Seat:
    history = ContextStoreHistory(chat_id, store, budget=budget, model="gpt-5.2")

    async def add(id: str) -> None:
        def answer(messages: list[ModelMessage], info: AgentInfo) -> ModelResponse:
            is_found = messages[-1].parts[-1].part_kind == "tool-return"
            return ModelResponse([TextPart("Yes.") if is_found else ToolCallPart("find", {}, id)])

        agent = Agent(FunctionModel(answer))
        agent.tool_plain(lambda: FOUND, name="find")
        await agent.run("Go on.", capabilities=[history])

    return add, history.load


def agent_framework(chat_id: str, store: AsyncStore, budget: int | None) -> Seat:
    history = ContextStoreHistoryProvider(store, budget=budget)

    async def add(id: str) -> None:
        messages = [
            Message("user", ["Go on."]),
            Message("assistant", [Content.from_function_call(id, "find")]),
            Message("tool", [Content.from_function_result(id, result=FOUND)]),
            Message("assistant", ["Yes."], message_id="chatcmpl-1"),
        ]
        await history.save_messages(chat_id, messages)

    async def read() -> list[str | None]:
        messages = await history.get_messages(chat_id)
        return [each.call_id or each.text for message in messages for each in message.contents]

    return add, read


def google_adk(chat_id: str, store: AsyncStore, budget: int | None) -> Seat:
    service = ContextStoreSessionService(store, budget=budget)
    names = {"app_name": chat_id, "user_id": "u", "session_id": "s"}

    async def add(id: str) -> None:
        call = types.FunctionCall(id=id, name="find", args={})
        result = types.FunctionResponse(id=id, name="find", response={"result": FOUND})
        for part in (
            types.Part(text="Go on."),
            types.Part(function_call=call),
            types.Part(function_response=result),
            types.Part(text="Yes."),
        ):
            event = Event(author="a", content=types.Content(role="model", parts=[part]))
            while True:
                try:
                    session = await service.get_session(**names)
                    session = session or await service.create_session(**names)
                    await service.append_event(session, event)
                    break
                except AlreadyExistsError, StaleSessionError:
                    continue  # Another writer was faster.

    async def read() -> list[types.Content | None]:
        session = await service.get_session(**names)
        return [event.content for event in session.events] if session else []

    return add, read


def llama_index(chat_id: str, store: Store, budget: int | None) -> Seat:
    memory = ContextStoreMemory(chat_id, store, budget=budget)

    async def add(id: str) -> None:
        call = ToolCallBlock(tool_call_id=id, tool_name="find", tool_kwargs={})
        messages = [
            ChatMessage("Go on."),
            ChatMessage(role="assistant", blocks=[call]),
            ChatMessage(FOUND, role="tool", additional_kwargs={"tool_call_id": id}),
            ChatMessage("Yes.", role="assistant"),
        ]
        await memory.aput_messages(messages)

    return add, memory.aget


def langgraph(chat_id: str, store: Store, budget: int | None) -> Seat:
    builder = StateGraph(MessagesState)
    builder.add_node("end", lambda state: {})
    builder.add_edge(START, "end")
    graph = builder.compile(checkpointer=ContextStoreSaver(store))
    thread: Any = {"configurable": {"thread_id": chat_id}}

    async def add(id: str) -> None:
        call = {"id": id, "name": "find", "args": {}}
        result = ToolMessage(FOUND, tool_call_id=id)
        messages = [HumanMessage("Go on."), AIMessage("", tool_calls=[call]), result]
        await graph.ainvoke({"messages": [*messages, AIMessage("Yes.")]}, thread)

    async def read() -> Any:
        return (await graph.aget_state(thread)).values["messages"]

    return add, read


WITH_WINDOWS = [openai_agents, pydantic_ai, agent_framework, google_adk, llama_index]


@pytest.fixture
def seat(
    request: pytest.FixtureRequest, chat_id: str, store: Store, async_store: AsyncStore
) -> Callable[[int | None], Seat]:
    make = request.param
    is_async = make.__annotations__["store"] is AsyncStore
    return lambda budget=None: make(chat_id, async_store if is_async else store, budget)


def ids_in(conversation: Any) -> list[str]:
    return re.findall(r"\bc\d\d\b", str(conversation))


@pytest.mark.parametrize("seat", [*WITH_WINDOWS, langgraph], indirect=True)
async def test_repeated_words_stay_and_keep_their_order(seat: Callable[[], Seat]) -> None:
    add, read = seat()
    ids = [f"c{number:02}" for number in range(TURNS)]
    for id in ids:
        await add(id)
    conversation = str(await read())
    assert ids_in(conversation) == [id for id in ids for _ in ("call", "result")]
    assert (conversation.count("Go on."), conversation.count("Yes.")) == (TURNS, TURNS)


@pytest.mark.parametrize("seat", WITH_WINDOWS, indirect=True)
async def test_two_writers_lose_nothing(seat: Callable[[], Seat]) -> None:
    writers = [seat()[0], seat()[0]]
    ids = [f"c{number:02}" for number in range(TURNS)]
    await asyncio.gather(*[writers[index % 2](id) for index, id in enumerate(ids)])
    conversation = str(await seat()[1]())
    assert sorted(ids_in(conversation)) == [id for id in ids for _ in ("call", "result")]
    assert (conversation.count("Go on."), conversation.count("Yes.")) == (TURNS, TURNS)


@pytest.mark.parametrize(
    "seat", [each for each in WITH_WINDOWS if each is not google_adk], indirect=True
)
async def test_calls_of_other_sdks_are_read(
    seat: Callable[[], Seat], store: Store, chat_id: str
) -> None:
    function = {"name": "find", "arguments": "{}"}
    output = [{"type": "text", "text": FOUND}]
    done = {"type": "tool-find", "toolCallId": "c03", "state": "output-available"}
    store.context(chat_id).append(
        {"role": "user", "content": "Go on."},
        # Anthropic
        {
            "role": "assistant",
            "content": [{"type": "tool_use", "id": "c01", "name": "find", "input": {}}],
        },
        {
            "role": "user",
            "content": [{"type": "tool_result", "tool_use_id": "c01", "content": output}],
        },
        # OpenAI
        {
            "role": "assistant",
            "tool_calls": [{"id": "c02", "type": "function", "function": function}],
        },
        {"role": "tool", "tool_call_id": "c02", "content": output},
        # AI SDK
        {"id": "a1", "role": "assistant", "parts": [{**done, "input": {}, "output": FOUND}]},
    )
    conversation = str(await seat()[1]())
    assert ids_in(conversation) == ["c01", "c01", "c02", "c02", "c03", "c03"]


@pytest.mark.parametrize(
    "seat", [each for each in WITH_WINDOWS if each is not google_adk], indirect=True
)
async def test_w22_the_history_says_who_spoke(
    seat: Callable[[], Seat], store: Store, chat_id: str
) -> None:
    for name in "Ann", "Bob":
        said = {"role": "user", "parts": [{"type": "text", "text": "Hi."}]}
        store.context(chat_id).append({**said, "metadata": {"sent_by": {"name": name}}})
    add, read = seat()
    await add("c01")
    conversation = str(await read())
    assert re.findall("<said_by (.*?)>", conversation) == ["user (Ann)", "user (Bob)", "user"]
    assert ids_in(conversation) == ["c01", "c01"]


@pytest.mark.parametrize("seat", WITH_WINDOWS, indirect=True)
async def test_no_result_is_without_its_call(seat: Callable[[int], Seat]) -> None:
    """The budget cuts in the middle of a turn."""
    add, read = seat(200)
    counts = []
    for number in range(TURNS):
        await add(f"c{number:02}")
        ids = ids_in(await read())
        assert ids == sorted(2 * sorted(set(ids)))
        counts.append(len(ids))
    assert 2 <= max(counts) < 2 * TURNS
