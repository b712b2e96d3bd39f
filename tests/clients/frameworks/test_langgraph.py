"""The checkpointer of LangGraph, and the windows of its agents."""

import asyncio
import random
from base64 import b64encode
from collections.abc import AsyncGenerator, Callable, Iterator
from typing import Any

import pytest
from chat_model import ScriptedModel
from evicted_secret import BUDGET, POLICY, QUESTIONS, check_recalled
from langchain.agents import create_agent
from langchain.agents.middleware import (
    ModelRequest,
    ModelResponse,
    SummarizationMiddleware,
    wrap_model_call,
)
from langchain_core.language_models import GenericFakeChatModel
from langchain_core.messages import AIMessage, BaseMessage, HumanMessage, ToolMessage
from langchain_core.runnables import RunnableLambda
from langgraph.checkpoint.base import empty_checkpoint
from langgraph.checkpoint.conformance import checkpointer_test, validate
from langgraph.checkpoint.serde.encrypted import EncryptedSerializer
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import Command, interrupt
from network import Network

from contextstore import Store
from contextstore.frameworks.langchain_agents import ContextStoreWindow
from contextstore.frameworks.langgraph import ContextStoreSaver


async def test_the_checkpointer_passes_langgraphs_own_tests(store: Store) -> None:
    @checkpointer_test(name="ContextStoreSaver")
    async def saver() -> AsyncGenerator[ContextStoreSaver]:
        yield ContextStoreSaver(store)

    report = await validate(saver)
    assert report.passed_all_base(), report.to_dict()


def test_writes_long_before_their_checkpoint_are_kept(store: Store, chat_id: str) -> None:
    saver, checkpoints = ContextStoreSaver(store), [empty_checkpoint() for _ in range(30)]
    config: Any = {"configurable": {"thread_id": chat_id, "checkpoint_ns": ""}}
    last: Any = {"configurable": {**config["configurable"], "checkpoint_id": checkpoints[-1]["id"]}}
    for question in ("May I?", "Really?", "May I?"):
        saver.put_writes(last, [("__interrupt__", question)], "a")
    for checkpoint in checkpoints:
        config = saver.put(config, checkpoint, {}, {})
    saver.put_writes(last, [("notes", 1)], "b")

    found = saver.get_tuple({"configurable": {"thread_id": chat_id}})
    assert found.pending_writes == [("a", "__interrupt__", "May I?"), ("b", "notes", 1)]


def test_a_graph_goes_on_after_a_question_to_the_user(store: Store, chat_id: str) -> None:
    def ask(state: MessagesState) -> dict[str, Any]:
        answer = interrupt("May I?")
        return {"messages": [AIMessage(f"You said {answer}.")]}

    builder = StateGraph(MessagesState)
    builder.add_node("ask", ask)
    builder.add_edge(START, "ask")
    config: Any = {"configurable": {"thread_id": chat_id}}
    first = builder.compile(checkpointer=ContextStoreSaver(store))
    first.invoke({"messages": [HumanMessage("Delete it.")]}, config)

    second = builder.compile(checkpointer=ContextStoreSaver(store))
    state = second.invoke(Command(resume="yes"), config)
    assert [message.content for message in state["messages"]] == ["Delete it.", "You said yes."]
    assert len(list(second.get_state_history(config))) == 3


async def test_the_model_of_an_agent_gets_the_window(store: Store, chat_id: str) -> None:
    seen: list[int] = []

    @wrap_model_call
    async def note(request: ModelRequest, handler: Callable[[ModelRequest], Any]) -> ModelResponse:
        seen.append(len(request.messages))
        return await handler(request)

    agent = create_agent(
        GenericFakeChatModel(messages=iter(lambda: AIMessage("Yes."), None)),
        middleware=[ContextStoreWindow(store, budget=200), note],
        checkpointer=ContextStoreSaver(store),
    )
    thread: Any = {"configurable": {"thread_id": chat_id}}
    for _ in range(20):
        state = await agent.ainvoke({"messages": [HumanMessage("Go on. " * 5)]}, thread)

    assert len(state["messages"]) == 40
    assert seen[:3] == [1, 3, 5] and max(seen) < 20
    history = [
        message["data"]["content"] for message in store.context(chat_id).history("langchain")
    ]
    assert history == [message.content for message in state["messages"]]


def test_a_node_of_another_graph_gets_the_window(store: Store, chat_id: str) -> None:
    window, seen = ContextStoreWindow(store, budget=200), []

    def answer(state: MessagesState) -> dict[str, Any]:
        seen.append(len(window.trim(state["messages"])))
        return {"messages": [AIMessage("Yes.")]}

    builder = StateGraph(MessagesState).add_node(answer).add_edge(START, "answer")
    graph = builder.compile(checkpointer=ContextStoreSaver(store))
    for _ in range(20):
        question = {"messages": [HumanMessage("Go on. " * 5)]}
        graph.invoke(question, {"configurable": {"thread_id": chat_id}})
    assert seen[:3] == [1, 3, 5] and max(seen) < 20


def test_a_compacted_window_has_the_shape_of_the_template(store: Store, chat_id: str) -> None:
    window = ContextStoreWindow(store, model="gemma3:27b", budget=500)
    questions = [HumanMessage("A"), HumanMessage("B")]
    assert trimmed(window, chat_id, questions) == questions
    assert trimmed(window, chat_id, [*turns(100), *questions])[-1].text == "A\n\nB"


def test_a_question_is_stored_once_if_the_model_fails_at_first(store: Store, chat_id: str) -> None:
    def fail() -> Iterator[AIMessage]:
        raise ConnectionError
        yield

    failing, working = [
        create_agent(
            GenericFakeChatModel(messages=messages),
            middleware=[ContextStoreWindow(store)],
            checkpointer=ContextStoreSaver(store),
        )
        for messages in (fail(), iter([AIMessage("Yes.")]))
    ]
    thread: Any = {"configurable": {"thread_id": chat_id}}
    question = {"messages": [HumanMessage("Is it?", id="m-1")]}
    with pytest.raises(ConnectionError):
        failing.invoke(question, thread)
    working.invoke(question, thread)
    assert [message["role"] for message in store.context(chat_id).history()] == [
        "user",
        "assistant",
    ]


async def test_runs_of_a_thread_at_once_get_their_own_messages(store: Store, chat_id: str) -> None:
    model = ScriptedModel(inputs=[])
    agent = create_agent(model, middleware=[ContextStoreWindow(store)])
    thread: Any = {"configurable": {"thread_id": chat_id}}
    before = [HumanMessage("Hello.", id="m-1"), AIMessage("Hello.", id="m-2")]
    runs = [{"messages": [*before, HumanMessage(f"Question {n}.")]} for n in range(4)]
    await asyncio.gather(*[agent.ainvoke(run, thread) for run in runs])

    ours, model.inputs = sorted(model.inputs), []
    for run in runs:
        model.invoke(run["messages"])
    assert ours == model.inputs
    stored = str([*store.context(chat_id).history(branch="all")])
    assert all(f"Question {n}." in stored for n in range(4))


def trimmed(window: ContextStoreWindow, thread_id: str, messages: list[Any]) -> list[BaseMessage]:
    return RunnableLambda(window.trim).invoke(messages, {"configurable": {"thread_id": thread_id}})


def turns(count: int) -> list[BaseMessage]:
    kinds = (HumanMessage, AIMessage)
    return [kind(f"Turn {n}.", id=f"{kind.__name__}{n}") for n in range(count) for kind in kinds]


def test_evicted_messages_return_when_the_graph_goes_back(store: Store, chat_id: str) -> None:
    window, messages = ContextStoreWindow(store, budget=200), turns(600)
    kept = trimmed(window, chat_id, messages[:-1])
    quotes, *newest = kept
    assert 1 < len(newest) < 30 and newest == messages[-1 - len(newest) : -1]
    assert "left out" in quotes.content

    edited = [*messages[:4], HumanMessage("Or rather this.", id=messages[4].id)]
    assert trimmed(window, chat_id, edited) == edited
    assert trimmed(window, chat_id, [*edited, *messages[5:7]]) == [*edited, *messages[5:7]]
    page = store.context(chat_id).page()
    assert (page.seqs, page.siblings) == ([1, 2, 3, 4, 1200, 1201, 1202], {1200: [5, 1200]})

    assert trimmed(window, chat_id, messages[:-1]) == kept
    assert store.context(chat_id).info().last_seq == 1202, "the first branch is not stored again"


def test_all_branches_have_the_policy_of_the_thread_and_are_erased_with_it(
    store: Store, chat_id: str
) -> None:
    store.context(chat_id).update(policy={"strategy": "last_n", "config": {"limit": 4}})
    window, messages = ContextStoreWindow(store), turns(40)
    for start in range(0, 70, 2):
        kept = trimmed(window, chat_id, messages[start:-1])
        assert len(kept) <= 5 and kept == messages[-1 - len(kept) : -1]
    assert [info.id for info in store.list(chat_id)] == [chat_id]

    window.delete_thread(chat_id)
    assert store.context(chat_id).page().last_seq == 0


def test_the_graphs_copies_of_erased_messages_do_not_return(store: Store, chat_id: str) -> None:
    window, chat = ContextStoreWindow(store), store.context(chat_id)
    said = [HumanMessage("Hi", id="1"), AIMessage("Hello", id="2")]
    secret = [HumanMessage("It is hunter2.", id="3"), AIMessage("I noted hunter2.", id="4")]
    trimmed(window, chat_id, said + secret)
    chat.erase_message("3")
    chat.erase_message("4")

    for question in (HumanMessage("And now?", id="5"), HumanMessage("Edited", id="5")):
        shown = trimmed(window, chat_id, [*said, *secret, question])
        assert [each.text for each in shown] == ["Hi", "Hello", question.text]
    for text in ("Hey", "Ho", "Ho"):  # An edit starts a branch without the tombstones.
        shown = trimmed(window, chat_id, [HumanMessage(text, id="1"), said[1], *secret, question])
        assert [each.text for each in shown] == [text, "Hello", "Edited"]
    assert "hunter2" not in str(list(chat.history(branch="all")))


@pytest.mark.parametrize("seq", [1, 2, 3])
def test_an_erased_message_leaves_the_state_before_a_summary_is_made_of_it(
    store: Store, chat_id: str, seq: int
) -> None:
    def find(topic: str) -> str:
        """Find something."""
        return "swordfish"

    model, summarizer = ScriptedModel(inputs=[]), ScriptedModel(inputs=[])
    summaries = SummarizationMiddleware(summarizer, trigger=("messages", 7), keep=("messages", 1))
    middleware: Any = [summaries, ContextStoreWindow(store)]
    agent = create_agent(
        model, [find], middleware=middleware, checkpointer=ContextStoreSaver(store)
    )
    thread: Any = {"configurable": {"thread_id": chat_id}}
    said = agent.invoke({"messages": [HumanMessage("Use find. hunter2")]}, thread)["messages"]
    secret = ["hunter2", f"topic': '{said[1].tool_calls[0]['args']['topic']}", "swordfish"][seq - 1]
    chat = store.context(chat_id)
    chat.erase_message(seq)

    assert secret not in str(agent.invoke({"messages": [HumanMessage("And?")]}, thread))
    assert chat.page().seqs == [1, 2, 3, 4, 5, 6], "the branch goes on"
    agent.invoke({"messages": [HumanMessage("So?")]}, thread)
    assert summarizer.inputs and secret not in str(summarizer.inputs + model.inputs[2:])


def test_an_erased_message_does_not_return_as_the_last_one(store: Store, chat_id: str) -> None:
    window, secret = ContextStoreWindow(store), HumanMessage("It is hunter2.", id="3")
    trimmed(window, chat_id, [HumanMessage("Hi", id="1"), AIMessage("Hello", id="2"), secret])
    store.context(chat_id).erase_message("3")

    for text in ("Hi", "Hey", "Hey"):
        said = [HumanMessage(text, id="1"), AIMessage("Hello", id="2"), secret]
        assert "hunter2" not in str(trimmed(window, chat_id, said))


def test_a_call_without_a_result_gets_a_marker_after_a_compaction(
    store: Store, chat_id: str
) -> None:
    call = AIMessage("", tool_calls=[{"id": "c1", "name": "find", "args": {}}])
    messages = [HumanMessage("Find it."), call, HumanMessage("Never mind.")]
    kept = trimmed(ContextStoreWindow(store, budget=500), chat_id, [*turns(100), *messages])
    assert [message.type for message in kept[-4:]] == ["human", "ai", "tool", "human"]


def test_repeated_ids_and_artifacts_reach_the_model(store: Store, chat_id: str) -> None:
    question = HumanMessage("Find it.", id="m-1")
    call = AIMessage("", tool_calls=[{"id": "c1", "name": "find", "args": {}}])
    messages = [
        question,
        call,
        ToolMessage("Here.", tool_call_id="c1", artifact=object()),
        question,
    ]
    kept = trimmed(ContextStoreWindow(store), chat_id, messages)
    assert kept == messages


def test_a_hidden_message_is_not_sent(store: Store, chat_id: str) -> None:
    window, messages = ContextStoreWindow(store), turns(3)[:-1]
    trimmed(window, chat_id, messages)
    store.context(chat_id).hide(3)
    assert messages[2] not in trimmed(window, chat_id, messages)


def test_a_run_without_a_thread_is_rejected(store: Store) -> None:
    agent = create_agent(ScriptedModel(inputs=[]), middleware=[ContextStoreWindow(store)])
    with pytest.raises(ValueError, match="needs a thread"):
        agent.invoke({"messages": [HumanMessage("Hello.")]})


def test_the_model_gets_recalled_messages(store: Store, chat_id: str) -> None:
    model = ScriptedModel(inputs=[])
    agent = create_agent(model, middleware=[ContextStoreWindow(store)])
    chat = store.context(chat_id)
    chat.update(budget=BUDGET, policy=POLICY)
    messages: list[Any] = []
    for question in QUESTIONS:
        state: Any = {"messages": [*messages, HumanMessage(question)]}
        messages = agent.invoke(state, {"configurable": {"thread_id": chat_id}})["messages"]

    check_recalled(model.inputs[-1:], [*chat.history(), *messages])


PICTURE = b"\x89PNG\r\n\x1a\n" + random.Random(0).randbytes(1_000_000)
BLOCKS = {
    "data URL": {
        "type": "image_url",
        "image_url": {"url": f"data:image/png;base64,{b64encode(PICTURE).decode()}"},
    },
    "base64": {"type": "image", "mime_type": "image/png", "base64": b64encode(PICTURE).decode()},
    "bytes": {"type": "media", "mime_type": "image/png", "data": PICTURE},
    "text": {"type": "text", "text": f"Ä {PICTURE.hex()}"},
}


def graph_with_a_subgraph(saver: ContextStoreSaver, node: Any = lambda state: {}) -> Any:
    inner = StateGraph(MessagesState).add_node("node", node).add_edge(START, "node").compile()
    outer = StateGraph(MessagesState).add_node("inner", inner).add_edge(START, "inner")
    return outer.compile(checkpointer=saver)


@pytest.mark.parametrize("kind", BLOCKS)
def test_a_large_value_is_sent_once(chat_id: str, kind: str) -> None:
    network, sizes = Network(), []
    thread: Any = {"configurable": {"thread_id": chat_id}}
    with network.store() as store:
        for content in ([BLOCKS[kind]], "Go on.", "Go on."):
            before = network.sent_bytes
            graph = graph_with_a_subgraph(ContextStoreSaver(store))  # as in another process
            state = graph.invoke({"messages": [HumanMessage(content)]}, thread)
            sizes.append(network.sent_bytes - before)
    print(f"bytes sent in each turn: {sizes}")
    assert state["messages"][0].content == [BLOCKS[kind]]
    assert sizes[0] < 1_600_000 and max(sizes[1:]) < 20_000


@pytest.mark.parametrize("in_a_run", [False, True])
def test_a_large_value_is_sent_again_after_an_erasure(
    store: Store, chat_id: str, in_a_run: bool
) -> None:
    def erase(state: Any = None) -> dict[str, Any]:
        store.erase(chat_id)
        return {}

    saver, question = ContextStoreSaver(store), {"messages": [HumanMessage([BLOCKS["base64"]])]}
    thread: Any = {"configurable": {"thread_id": chat_id}}
    graph = graph_with_a_subgraph(saver)
    graph.invoke(question, thread)
    if in_a_run:
        graph_with_a_subgraph(saver, erase).invoke(question, thread, durability="sync")
    else:
        erase()
        graph.invoke(question, thread)
    assert graph.get_state(thread).values["messages"][0].content == [BLOCKS["base64"]]


def test_an_encrypted_checkpoint_has_no_value_in_the_clear(store: Store, chat_id: str) -> None:
    class Reversal:
        def encrypt(self, data: bytes) -> tuple[str, bytes]:
            return "reversed", data[::-1]

        def decrypt(self, name: str, data: bytes) -> bytes:
            return data[::-1]

    graph = graph_with_a_subgraph(ContextStoreSaver(store, serde=EncryptedSerializer(Reversal())))
    thread: Any = {"configurable": {"thread_id": chat_id}}
    graph.invoke({"messages": [HumanMessage("hunter22" * 5000)]}, thread)
    assert graph.get_state(thread).values["messages"][0].text == "hunter22" * 5000
    assert "hunter22" not in str([*store.export(chat_id)])
