"""Each context of an adapter has the user's metadata, the policy and the retention."""

import uuid
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
from agent_framework import Message
from chat_model import ScriptedModel
from google.adk.events.event import Event
from google.genai import types
from langchain.agents import create_agent
from langchain_core.messages import HumanMessage
from langgraph.graph import MessagesState, StateGraph
from llama_index.core.base.llms.types import ChatMessage
from pydantic_ai import Agent
from pydantic_ai.models.test import TestModel

from contextstore import AsyncStore, Store
from contextstore.frameworks.agent_framework import ContextStoreHistoryProvider
from contextstore.frameworks.google_adk import ContextStoreSessionService
from contextstore.frameworks.langchain_agents import ContextStoreWindow
from contextstore.frameworks.langgraph import ContextStoreSaver
from contextstore.frameworks.llama_index import ContextStoreMemory
from contextstore.frameworks.openai_agents import ContextStoreSession
from contextstore.frameworks.pydantic_ai import ContextStoreHistory

POLICY = {"strategy": "last_n", "config": {"limit": 60}}


# Each of these says a text in a conversation, and returns what the framework then knows.


async def openai_agents(id: str, stores: Any, text: str, **settings: Any) -> Any:
    session = ContextStoreSession(id, stores[1], **settings)
    await session.add_items([{"role": "user", "content": text}])
    return await session.get_items()


async def pydantic_ai(id: str, stores: Any, text: str, **settings: Any) -> Any:
    history = ContextStoreHistory(id, stores[1], **settings)
    await Agent(TestModel()).run(text, capabilities=[history])
    return await history.load()


async def agent_framework(id: str, stores: Any, text: str, **settings: Any) -> Any:
    history = ContextStoreHistoryProvider(stores[1], **settings)
    await history.save_messages(id, [Message("user", [text])])
    return [each.text for each in await history.get_messages(id)]


async def google_adk(id: str, stores: Any, text: str, **settings: Any) -> Any:
    service = ContextStoreSessionService(stores[1], **settings)
    names = {"app_name": "shop", "user_id": id, "session_id": "s"}
    session = await service.get_session(**names) or await service.create_session(**names)
    actions = {"state_delta": {f"user:{text}": 1, "user:user": "Ada"}}
    event = Event(author="user", content=types.UserContent(text), actions=actions)
    await service.append_event(session, event)
    return await service.get_session(**names)


async def llama_index(id: str, stores: Any, text: str, **settings: Any) -> Any:
    memory = ContextStoreMemory(id, stores[0], **settings)
    memory.put(ChatMessage(text))
    return memory.get()


async def langgraph(id: str, stores: Any, text: str, **settings: Any) -> Any:
    window = ContextStoreWindow(stores[0], **settings)
    return ask_graph(id, text, ContextStoreSaver(stores[0], **settings), window)


async def langgraph_with_any_id(id: str, stores: Any, text: str, **settings: Any) -> Any:
    return ask_graph(f"ü/{id}", text, ContextStoreSaver(stores[0], **settings))


def ask_graph(id: str, text: str, saver: Any, *middleware: Any) -> Any:
    """A sub-agent gets the text too, and has checkpoints of its own."""
    model = ScriptedModel(inputs=[])

    def task(description: str, subagent_type: str) -> str:
        """Let a sub-agent work."""
        return create_agent(model).invoke({"messages": [HumanMessage(text)]})["messages"][-1].text

    agent = create_agent(model, [task], middleware=middleware, checkpointer=saver)
    config: Any = {"configurable": {"thread_id": id, "user_id": id}}
    return agent.invoke({"messages": [HumanMessage(f"Use task. {text}")]}, config), model.inputs


SHARED: dict[Any, Callable[[Any], Any]] = {
    agent_framework: lambda session_id: {"user": session_id},
    google_adk: lambda user_id: {"user": user_id},
    langgraph: lambda config: {"user": config["configurable"]["user_id"]},
}
"""The adapters that serve many users, each with a function for its metadata."""
OTHERS = [openai_agents, pydantic_ai, llama_index, langgraph_with_any_id]


@pytest.mark.parametrize(
    ("say", "function"), [*SHARED.items(), *((each, None) for each in (*SHARED, *OTHERS))]
)
async def test_erasing_a_user_leaves_nothing(
    say: Callable[..., Awaitable[Any]], function: Any, store: Store, async_store: AsyncStore
) -> None:
    id, stores = uuid.uuid4().hex, (store, async_store)
    settings = {"metadata": function or {"user": id}, "policy": POLICY, "retention": "30d"}
    others = {each.id for each in store.list(status="any")}
    for text in ("hunter2", "Again"):  # The client remembers that it has sent the settings.
        known = str(await say(id, stores, text, **settings))
        assert ("hunter2" in known) == (text == "hunter2")
        own = [each for each in store.list(status="any") if each.id not in others]
        assert all(each.retention == "30d" for each in own)
        assert all(each.policy["config"].get("limit") == 60 for each in own if each.last_seq)

        receipt = store.erase(metadata={"user": id})

        assert receipt.ids == sorted(each.id for each in own)


def test_checkpoints_have_the_policy_of_their_checkpointer_as_their_own(
    store: Store, chat_id: str
) -> None:
    """A policy that only a call names would never let them expire."""
    others = {each.id for each in store.list(status="any")}
    ask_graph(chat_id, "Hello", ContextStoreSaver(store, policy=POLICY))

    written = [each for each in store.list(status="any") if each.id not in others and each.last_seq]
    assert written
    for context in written:
        view = store.request("GET", f"/v1/contexts/{store.key().prefix}{context.id}")
        assert view["own_settings"]["policy"]["strategy"] == "last_n"


@pytest.mark.parametrize("by_prefix", [False, True])
def test_checkpoints_are_erased_with_the_context_of_their_thread(
    store: Store, chat_id: str, by_prefix: bool
) -> None:
    saver, window = ContextStoreSaver(store), ContextStoreWindow(store, metadata={"user": chat_id})
    others = {each.id for each in store.list(status="any")}
    for text in ("hunter2", "Again"):
        known = str(ask_graph(f"{chat_id}:1", text, saver, window))
        assert ("hunter2" in known) == (text == "hunter2")

        store.erase(chat_id) if by_prefix else store.erase(metadata={"user": chat_id})

        assert {each.id for each in store.list(status="any")} == others


def test_the_checkpoints_of_a_failed_run_are_erased_with_their_thread(
    store: Store, chat_id: str
) -> None:
    def fail(_state: MessagesState) -> None:
        store.context(chat_id).update()
        store.context(chat_id).update(metadata={"user": chat_id})
        raise ConnectionError

    builder = StateGraph(MessagesState).add_node("fail", fail).set_entry_point("fail")
    graph, others = (
        builder.compile(ContextStoreSaver(store)),
        {each.id for each in store.list(status="any")},
    )
    thread: Any = {"configurable": {"thread_id": chat_id}}
    with pytest.raises(ConnectionError):
        graph.invoke({"messages": [("user", "hunter2")]}, thread, durability="sync")

    store.erase(metadata={"user": chat_id})

    assert {each.id for each in store.list(status="any")} == others


def test_a_deleted_thread_leaves_no_context(store: Store, chat_id: str) -> None:
    saver, others = ContextStoreSaver(store), {each.id for each in store.list(status="any")}
    for id in (chat_id, f"ü/{chat_id}"):
        ask_graph(id, "Hello", saver)
        saver.delete_thread(id)
    assert {each.id for each in store.list(status="any")} == others


def test_the_window_deletes_a_thread_with_its_checkpoints(store: Store, chat_id: str) -> None:
    window, others = ContextStoreWindow(store), {each.id for each in store.list(status="any")}
    ask_graph(chat_id, "hunter2", ContextStoreSaver(store), window)
    window.delete_thread(chat_id)
    assert {each.id for each in store.list(status="any")} == others
