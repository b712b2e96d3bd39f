"""H8: an erased message leaves LangGraph's checkpoints, and the rest of the state stays."""

import os
import zlib
from base64 import b64decode
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress
from typing import Annotated, Any

import pytest
from chat_model import ScriptedModel
from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware
from langchain_core.messages import AIMessage, AnyMessage, HumanMessage, messages_from_dict
from langgraph.checkpoint.serde.encrypted import EncryptedSerializer
from langgraph.graph import START, MessagesState, StateGraph, add_messages
from langgraph.types import Command, Send, interrupt
from pydantic import BaseModel

from contextstore import AsyncStore, Store
from contextstore.frameworks import checkpoint_messages, langgraph
from contextstore.frameworks.langchain_agents import ContextStoreWindow
from contextstore.frameworks.langgraph import ContextStoreSaver

SECRET = "hunter2"
QUESTION = f"Use find. My password is {SECRET}."
LARGE = [{"type": "text", "text": f"{QUESTION} {os.urandom(20_000).hex()}"}]
INPUTS = {
    "pair": lambda: [("user", QUESTION)],
    "dict": lambda: [{"role": "user", "content": QUESTION}],
    "dict with an id": lambda: [{"role": "user", "content": QUESTION, "id": "q"}],
    "text": lambda: QUESTION,
    "message": lambda: [HumanMessage(QUESTION)],
    "message with an id": lambda: HumanMessage(QUESTION, id="q"),
    "large": lambda: [("user", LARGE)],
}


class Notes(MessagesState):
    notes: str


def thread_of(chat_id: str) -> Any:
    return {"configurable": {"thread_id": chat_id}}


def stored_text(store: Store, chat_id: str) -> str:
    """Everything that the store has of a thread, unpacked."""
    return "\n".join(texts_in([*store.export(chat_id[:100])]))


def texts_in(value: Any) -> Iterator[str]:
    if isinstance(value, dict | list):
        for each in value.values() if isinstance(value, dict) else value:
            yield from texts_in(each)
    elif isinstance(value, str):
        yield value
        with suppress(ValueError, zlib.error):
            yield zlib.decompress(b64decode(value)).decode(errors="replace")


def assert_gone(store: Store, chat_id: str, secret: str = SECRET) -> None:
    assert secret not in stored_text(store, chat_id)
    assert secret not in str([*ContextStoreSaver(store).list(thread_of(chat_id))])


def paying_agent(store: Store, runs: list[str], asks: bool = True) -> Any:
    def find(topic: str) -> str:
        """Find something."""
        runs.append(topic)
        return "swordfish"

    approvals = [HumanInTheLoopMiddleware({"find": True})] if asks else []
    middleware: Any = [*approvals, ContextStoreWindow(store)]
    saver = ContextStoreSaver(store)
    return create_agent(ScriptedModel(inputs=[]), [find], middleware=middleware, checkpointer=saver)


def noting_graph(store: Store, saver: Any = None, state: Any = Notes) -> Any:
    """A graph that stores its chat, takes a note, and then waits for its user."""
    window = ContextStoreWindow(store)

    def note(state: Any) -> dict[str, Any]:
        window.trim(state["messages"] if isinstance(state, dict) else state.messages)
        return {"notes": "Keep this."}

    def ask(state: Any) -> dict[str, Any]:
        return {"messages": [AIMessage(f"You said {interrupt('May I?')}.")]}

    builder = StateGraph(state).add_node("note", note).add_node("ask", ask)
    builder.add_edge(START, "note").add_edge("note", "ask")
    return builder.compile(checkpointer=saver or ContextStoreSaver(store))


@pytest.mark.parametrize("kind", INPUTS)
def test_a_pending_approval_outlives_the_erasure_and_its_tool_runs_once(
    store: Store, chat_id: str, kind: str
) -> None:
    runs, thread = list[str](), thread_of(chat_id)
    paused = paying_agent(store, runs).invoke({"messages": INPUTS[kind]()}, thread)
    assert SECRET in stored_text(store, f"{chat_id}~langgraph:")

    assert store.context(chat_id).erase_message(1).threads == ()

    assert_gone(store, chat_id)
    agent = paying_agent(store, runs)
    state = agent.get_state(thread)
    assert [*state.interrupts] == paused["__interrupt__"]
    assert state.values["messages"][0].content == "[erased]"
    assert state.values["messages"][1:] == paused["messages"][1:]
    done = agent.invoke(Command(resume={"decisions": [{"type": "approve"}]}), thread)
    assert len(runs) == 1
    assert [each.type for each in done["messages"]] == ["human", "ai", "tool", "ai"]
    assert store.context(chat_id).info().last_seq == 4, "the chat has no second branch"
    assert_gone(store, chat_id)


def test_an_erased_result_leaves_the_pending_writes_and_its_tool_does_not_run_again(
    store: Store, chat_id: str
) -> None:
    runs, thread = list[str](), thread_of(chat_id)
    agent = paying_agent(store, runs, asks=False)
    agent.invoke({"messages": [("user", "Use find.")]}, thread)
    steps = len([*agent.get_state_history(thread)])
    chat = store.context(chat_id)

    assert chat.erase_message(3).threads == chat.erase_message(3).threads == ()

    assert "swordfish" not in str(agent.get_state(thread).values["messages"][2])
    chat.erase_message(4)
    assert_gone(store, chat_id, "swordfish")
    assert len([*agent.get_state_history(thread)]) == steps
    agent.invoke({"messages": [("user", "Thanks.")]}, thread)
    assert len(runs) == 1


def test_the_receipt_names_a_thread_whose_tasks_repeat_the_arguments_of_a_call(
    store: Store, chat_id: str
) -> None:
    agent = paying_agent(store, [], asks=False)
    agent.invoke({"messages": [("user", "Use find.")]}, thread_of(chat_id))

    assert store.context(chat_id).erase_message(2).threads == (chat_id,)


class Reversal:
    def encrypt(self, data: bytes) -> tuple[str, bytes]:
        return "reversed", os.urandom(4) + data[::-1]

    def decrypt(self, name: str, data: bytes) -> bytes:
        return data[4:][::-1]


class Typed(BaseModel):
    messages: Annotated[list[AnyMessage], add_messages]
    notes: str = ""


@pytest.mark.parametrize("how", ["plain", "encrypted", "long id", "pydantic", "deleted chat"])
def test_all_other_state_stays(store: Store, chat_id: str, how: str) -> None:
    chat_id += "-long" * 25 * (how == "long id")
    serde = EncryptedSerializer(Reversal()) if how == "encrypted" else None
    graph = noting_graph(
        store, ContextStoreSaver(store, serde=serde), Typed if how == "pydantic" else Notes
    )
    thread, said = thread_of(chat_id), [HumanMessage("Hello."), HumanMessage(QUESTION)]
    graph.invoke(Typed(messages=said) if how == "pydantic" else {"messages": said}, thread)
    if how == "deleted chat":
        store.context(chat_id).delete()

    assert store.context(chat_id).erase_message(2).threads == ()

    assert SECRET not in stored_text(store, chat_id) + str([*graph.checkpointer.list(thread)])
    state = graph.invoke(Command(resume="yes"), thread)
    assert [each.content for each in state["messages"]] == ["Hello.", "[erased]", "You said yes."]
    assert state["notes"] == "Keep this."


def test_a_subgraph_and_a_task_lose_their_copies(store: Store, chat_id: str) -> None:
    def wait(state: MessagesState) -> dict[str, Any]:
        return {"messages": [AIMessage(interrupt(state["messages"][0]))]}

    inner = StateGraph(MessagesState).add_node("wait", wait).add_edge(START, "wait").compile()
    outer = StateGraph(MessagesState).add_node("inner", inner)
    outer.add_conditional_edges(START, lambda state: [Send("inner", state)])
    graph, question = (
        outer.compile(checkpointer=ContextStoreSaver(store)),
        HumanMessage(QUESTION, id="q"),
    )
    store.context(chat_id).append(question)
    graph.invoke({"messages": [question]}, thread_of(chat_id))

    assert store.context(chat_id).erase_message("q").threads == ()

    assert_gone(store, chat_id)
    state = graph.invoke(Command(resume="Done."), thread_of(chat_id))
    assert [each.content for each in state["messages"]] == ["[erased]", "Done."]


@pytest.mark.parametrize("when", ["before the run", "during the run"])
def test_a_run_that_still_has_the_message_does_not_store_it_again(
    store: Store, chat_id: str, when: str
) -> None:
    chat, question = store.context(chat_id), HumanMessage(QUESTION, id="q")

    def change(state: MessagesState) -> dict[str, Any]:
        chat.erase_message("q")
        return {"messages": [HumanMessage(f"{QUESTION} Again.", id="q")]}

    builder = StateGraph(MessagesState).add_node(change).add_edge(START, "change")
    chat.append(question)
    if when == "before the run":
        chat.erase_message("q")

    graph = builder.compile(checkpointer=ContextStoreSaver(store))
    graph.invoke({"messages": [question]}, thread_of(chat_id))

    assert_gone(store, chat_id)


@pytest.mark.parametrize("version", [0, 1], ids=["the first version", "the version stored again"])
def test_an_erasure_takes_each_version_that_the_middleware_has_stored(
    store: Store, chat_id: str, version: int
) -> None:
    agent, thread = paying_agent(store, []), thread_of(chat_id)
    chat = store.context(chat_id)
    agent.invoke({"messages": [HumanMessage("Hello.", id="first")]}, thread)
    agent.invoke({"messages": [HumanMessage(f"It is {SECRET}.", id="q")]}, thread)
    agent.invoke({"messages": [HumanMessage("Good day.", id="first"), ("user", "Well?")]}, thread)
    stored = chat.page(branch="all").messages
    seqs = [message["seq"] for message in stored if message["id"].partition("~")[0] == "q"]
    assert len(seqs) == 2

    chat.erase_message(seqs[version])

    assert_gone(store, chat_id)
    assert "Good day." in str(chat.window("openai").messages)
    agent.invoke({"messages": [("user", "And now?")]}, thread)
    assert_gone(store, chat_id)


def test_the_same_words_in_another_message_stay(store: Store, chat_id: str) -> None:
    agent, thread = paying_agent(store, []), thread_of(chat_id)
    for _ in range(2):
        agent.invoke({"messages": [("user", "Yes.")]}, thread)

    store.context(chat_id).erase_message(1)

    questions = agent.get_state(thread).values["messages"][::2]
    assert [each.content for each in questions] == ["[erased]", "Yes."]


def test_the_thread_of_a_fork_loses_the_message_too(store: Store, chat_id: str) -> None:
    question = HumanMessage(QUESTION, id="q")
    noting_graph(store).invoke({"messages": [question]}, thread_of(chat_id))
    (chat := store.context(chat_id)).update(metadata={"user": chat_id})
    fork = chat.fork()
    noting_graph(store).invoke({"messages": [question]}, thread_of(fork.id))

    assert chat.erase_message("q").threads == ()

    assert_gone(store, fork.id)


@pytest.mark.parametrize("is_in_the_state", [True, False])
async def test_the_erasure_of_a_member_reaches_the_thread_or_names_it(
    store: Store, async_store: AsyncStore, chat_id: str, is_in_the_state: bool
) -> None:
    bob = f"bob-{chat_id}"
    builder = StateGraph(MessagesState).add_node("keep", lambda state: {}).add_edge(START, "keep")
    graph = builder.compile(checkpointer=ContextStoreSaver(store))

    async def ask(window: Any) -> AsyncIterator[Any]:
        known = messages_from_dict(window.messages) if is_in_the_state else [("user", QUESTION)]
        await graph.ainvoke({"messages": known}, thread_of(chat_id))
        yield "Noted."

    await (await async_store.open_chat(chat_id, "ann", access="create")).add_member(bob)
    chat = await async_store.open_chat(chat_id, bob)
    question = {"id": "q", "role": "user", "content": QUESTION}
    await (await chat.respond(question, ask, format="langchain")).result()

    receipt = store.erase(metadata={"user": bob})

    assert not receipt.complete and chat_id in receipt.advice  # The answer has no link.
    assert (SECRET in stored_text(store, chat_id)) != is_in_the_state


def test_checkpoints_of_the_previous_release_load_and_the_receipt_names_their_thread(
    store: Store, chat_id: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    thread = thread_of(chat_id)
    with monkeypatch.context() as patch:  # The records and the metadata are now those of 0.6.
        patch.setattr(
            checkpoint_messages.MessageBatch, "without_messages", lambda _, value, name: value
        )
        patch.setattr(langgraph, "APART", {})
        noting_graph(store).invoke({"messages": [("user", QUESTION)]}, thread)
    graph = noting_graph(store)
    assert graph.invoke(Command(resume="yes"), thread)["messages"][0].content == QUESTION

    assert store.context(chat_id).erase_message(1).threads == (chat_id,)

    assert SECRET not in str(graph.get_state(thread).values)
    graph.checkpointer.delete_thread(chat_id)
    assert SECRET not in stored_text(store, chat_id)


def test_a_chat_without_a_thread_names_none(store: Store, chat_id: str) -> None:
    noting_graph(store).invoke({"messages": [("user", QUESTION)]}, thread_of(f"{chat_id}-other"))
    store.context(chat_id).append(HumanMessage(QUESTION))

    assert store.context(chat_id).erase_message(1).threads == ()


def test_each_run_postpones_the_expiry_of_the_messages(store: Store, chat_id: str) -> None:
    graph, thread = (
        noting_graph(store, ContextStoreSaver(store, retention="1d")),
        thread_of(chat_id),
    )

    def expiry() -> Any:
        contexts = store.list(f"{chat_id}~langgraph:", metadata={"langgraph": "messages"})
        return next(iter(contexts)).expires_at

    graph.invoke({"messages": [("user", QUESTION)]}, thread)
    first = expiry()
    graph.update_state(thread, {"notes": "No new message."})

    assert expiry() > first


@pytest.mark.parametrize("ending", ["", "x" * 80], ids=["short id", "long id"])
def test_a_thread_goes_with_a_user_who_was_named_after_its_last_run(
    store: Store, chat_id: str, ending: str
) -> None:
    own, other = f"{chat_id}{ending}-1", f"{chat_id}{ending}-2"
    for id, secret in (own, SECRET), (other, "marmalade"):
        noting_graph(store).invoke({"messages": [("user", secret)]}, thread_of(id))
    user = {"user": chat_id}
    store.context(own).update(metadata=user)
    exported = [line["id"] for line in store.export(metadata=user)]

    receipt = store.erase(metadata=user)

    assert receipt.complete and len(exported) == len(receipt.ids) == 3
    assert SECRET not in stored_text(store, chat_id)
    assert "marmalade" in str([*ContextStoreSaver(store).list(thread_of(other))])
