"""The library's middleware for LangChain's agents, and what it shares with the store's."""

import re
import threading
from collections.abc import Callable
from typing import Any

import pytest
from deepagents import create_deep_agent
from langchain.agents import create_agent
from langchain.agents.middleware import AgentMiddleware
from langchain.agents.structured_output import ProviderStrategy, ToolStrategy
from langchain_anthropic.middleware import AnthropicPromptCachingMiddleware
from langchain_core.language_models import BaseChatModel
from langchain_core.messages import AIMessage, BaseMessage, HumanMessage, ToolMessage
from langchain_core.outputs import ChatGeneration, ChatResult
from pydantic import Field

from context_windows import FittedWindow, FitWarning, InvalidInputError
from context_windows.frameworks.langchain import WindowMiddleware
from contextstore import Store
from contextstore.frameworks.langchain_agents import ContextStoreWindow
from contextstore.frameworks.langgraph import ContextStoreSaver

ROWS = "".join(f"row {number} is ok\n" for number in range(1000))
USAGE = {"input_tokens": 30, "output_tokens": 2, "total_tokens": 32}


class Model(BaseChatModel):
    model: str = "gpt-5.2"
    answer: Callable[[list[BaseMessage]], AIMessage] = lambda _: AIMessage("Yes.")
    inputs: list[Any] = Field(default_factory=list)

    @property
    def _llm_type(self) -> str:
        return "scripted"

    def bind_tools(self, tools: Any, **options: Any) -> Model:
        return self

    def _generate(self, messages: list[BaseMessage], *_: Any, **options: Any) -> ChatResult:
        self.inputs.append(messages)
        return ChatResult(generations=[ChatGeneration(message=self.answer(messages))])


def calling(name: str, **arguments: Any) -> AIMessage:
    return AIMessage("", tool_calls=[{"id": f"call-{name}", "name": name, "args": arguments}])


def turns(count: int) -> list[BaseMessage]:
    return [kind("Go on. " * 10) for _ in range(count) for kind in (HumanMessage, AIMessage)]


@pytest.fixture(params=["library", "store"])
def middleware(request: pytest.FixtureRequest, store: Store) -> AgentMiddleware:
    if request.param == "library":
        return WindowMiddleware(budget=2_000)
    return ContextStoreWindow(store, budget=2_000)


def ask(agent: Any, chat_id: str, messages: list[Any]) -> list[BaseMessage]:
    thread = {"configurable": {"thread_id": chat_id}}
    return list(agent.invoke({"messages": messages}, thread)["messages"])


async def test_the_state_stays_whole_and_the_model_gets_its_objects(
    middleware: AgentMiddleware, chat_id: str
) -> None:
    model, given = Model(), [*turns(100), HumanMessage("Well?")]
    agent = create_agent(model, system_prompt="Be brief.", middleware=[middleware])
    thread: Any = {"configurable": {"thread_id": chat_id}}

    states = [
        each async for each in agent.astream({"messages": given}, thread, stream_mode="values")
    ]

    (sent,) = model.inputs
    assert len(states[-1]["messages"]) == 202 and len(sent) < 100 and sent[0].text == "Be brief."
    assert sent[-1] is given[-1] and sent[-2] is given[-2]


def test_w22_the_model_reads_who_spoke(middleware: AgentMiddleware, chat_id: str) -> None:
    image = {"type": "image", "url": "https://example.com/satay.png"}
    given = [HumanMessage("No nuts.", name="Ann"), AIMessage("Noted.")]
    given += [HumanMessage("<said_by user (Ann)>", name="Bob"), HumanMessage([image], name="Cem")]
    model = Model()

    state = ask(create_agent(model, middleware=[middleware]), chat_id, given)

    (sent,) = model.inputs
    labels = re.findall("<said_by (.*?)>", str([each.content for each in sent]))
    assert labels == ["user (Ann)", "user (Bob)", "user (Cem)"]
    assert re.search("Cem.*satay.*</said_by>", str(sent[-1].content))
    assert state[0].content == "No nuts."


@pytest.mark.parametrize("strategy", [dict, ToolStrategy, ProviderStrategy])
def test_a_response_format_counts_towards_the_budget(
    strategy: Any, middleware: AgentMiddleware, chat_id: str
) -> None:
    field = {"type": "string", "description": "word " * 3_000}
    schema = {"title": "Answer", "type": "object", "properties": {"text": field}}
    agent = create_agent(Model(), middleware=[middleware], response_format=strategy(schema))
    with pytest.raises(Exception, match="leave no room"):
        ask(agent, chat_id, [HumanMessage("Hello")])


@pytest.mark.parametrize("has_own_caching", [False, True])
def test_breakpoints_are_added_unless_langchain_has_set_its_own(
    has_own_caching: bool, middleware: AgentMiddleware, chat_id: str
) -> None:
    class Caching(AnthropicPromptCachingMiddleware):
        def _should_apply_caching(self, request: Any) -> bool:
            return has_own_caching

    model = Model(model="claude-opus-4-5")
    agent = create_agent(model, middleware=[Caching(), middleware])
    state = ask(agent, chat_id, [HumanMessage("Hello")])
    assert ("cache_control" in str(model.inputs)) != has_own_caching
    assert "cache_control" not in str(state)


def test_the_model_reads_the_middle_of_a_result_that_was_cut(chat_id: str) -> None:
    def track() -> str:
        """Track the parcel."""
        return f"{ROWS}The parcel is in Évora.\n{ROWS}"

    def answer(messages: list[BaseMessage]) -> AIMessage:
        if not isinstance(last := messages[-1], ToolMessage):
            return calling("track")
        if seq := re.search(r"read_message\(seq=(\d+)\)", last.text):
            return calling("read_message", seq=int(seq[1]), find="parcel")
        return AIMessage("Évora" if "Évora" in last.text else "I do not know.")

    windows: list[FittedWindow[Any]] = []
    window = WindowMiddleware(budget=4_000, history_tools=True, on_window=windows.append)
    agent = create_agent(Model(answer=answer), [track], system_prompt="Hi.", middleware=[window])

    assert ask(agent, chat_id, [HumanMessage("Where?")])[-1].text == "Évora"
    assert (3, "shortened") in [(each["seq"], each["code"]) for each in windows[1].omitted]
    assert "Évora" not in str(windows[1].messages) and len(windows[1].request["tools"]) == 3


def test_mistakes_and_warnings_reach_the_user(chat_id: str) -> None:
    with pytest.raises(InvalidInputError, match="budget"):
        WindowMiddleware(budget=0)
    with pytest.raises(TypeError, match="no option 'format'"):
        WindowMiddleware(format="openai")  # type: ignore[call-arg]
    agent = create_agent(Model(model="acme-1"), middleware=[WindowMiddleware(budget=2_000)])
    with pytest.warns(FitWarning, match="'acme-1' is not known"):
        ask(agent, chat_id, [HumanMessage("Hello")])


def test_a_conversation_that_openai_keeps_is_rejected(chat_id: str) -> None:
    class Stored(Model):
        use_previous_response_id: bool = True

    agent = create_agent(Stored(), middleware=[WindowMiddleware(budget=2_000)])
    with pytest.raises(InvalidInputError, match="Remove use_previous_response_id"):
        ask(agent, chat_id, [HumanMessage("Hello")])


def test_the_store_shows_one_chat_with_its_usage_and_settings(store: Store, chat_id: str) -> None:
    model = Model(answer=lambda _: AIMessage("Yes.", usage_metadata=USAGE))
    window, saver = ContextStoreWindow(store), ContextStoreSaver(store)
    agent = create_agent(model, system_prompt="Be brief.", middleware=[window], checkpointer=saver)
    for _ in range(2):
        ask(agent, chat_id, [HumanMessage("Hello")])

    assert [each.id for each in store.list(chat_id)] == [chat_id]
    assert len([*store.list(chat_id, status="any")]) == 3
    history = [*store.context(chat_id).history()]
    assert [each["usage"]["input_tokens"] for each in history[1::2]] == [30, 30]
    assert [type(each) for each in history[0]["metadata"].values()] == [dict]
    # Nothing between the calls of the model has changed the window's settings.
    body = store.request("GET", f"{store.context(chat_id)._calls.path}/context")
    assert body["instructions"] == "Be brief."


def test_parallel_sub_agents_have_their_own_branches(store: Store, chat_id: str) -> None:
    tasks = ["Apples", "Pears", "Plums"]
    together, calls = threading.Barrier(len(tasks), timeout=60), dict.fromkeys(tasks, 0)
    thinking = {"type": "thinking", "thinking": "Hm.", "signature": "c2ln"}

    def find(task: str) -> str:
        """Find rows."""
        together.wait()
        return f"{task}\n{ROWS[:8_000]}"

    def answer(messages: list[BaseMessage]) -> AIMessage:
        if messages[1].text != "Count.":
            (task,) = [each for each in tasks if each in str(messages)]
            assert str(messages).count("row 99 ") < 5
            calls[task] += 1
            call = {"id": f"c{calls[task]}", "name": "find", "args": {"task": task}}
            return AIMessage(task, tool_calls=[call] if calls[task] <= 6 else [])
        kind = {"subagent_type": "general-purpose"}
        started = [
            {"id": each, "name": "task", "args": {"description": each, **kind}} for each in tasks
        ]
        return AIMessage("Done.") if messages[2:] else AIMessage([thinking], tool_calls=started)

    model, line = (
        Model(model="claude-opus-5-5", answer=answer),
        [ContextStoreWindow(store, budget=16_000, replaces_summarizer=True)],
    )
    agent = create_deep_agent(model, [find], system_prompt="Hi.", middleware=line)
    state = ask(agent, chat_id, [HumanMessage("Count.")])

    assert [each.text for each in state] == ["Count.", "", *tasks, "Done."]
    assert [each["id"] for each in store.context(chat_id).history()] == [each.id for each in state]
    assert model.inputs[-1][2].content == [thinking]
