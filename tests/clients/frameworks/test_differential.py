"""The model gets the same from each adapter as from the framework's own store, also with files,
erasures, a shortened result, a summary, another writer, and hidden and cleared messages.

Other stores can only do the first. So the test makes the same changes to the input that
the model gets with the framework's own store, and compares the two inputs.
"""

import json
import random
from base64 import b64encode
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import agent_framework as af
import agents
import pydantic_ai as pai
import pytest
from agent_framework.openai import OpenAIChatCompletionClient
from google.adk.agents import LlmAgent
from google.adk.runners import Runner
from google.adk.sessions import InMemorySessionService
from google.genai import types
from langchain.agents import create_agent
from langchain_core.messages import HumanMessage
from langchain_openai import ChatOpenAI
from langgraph.checkpoint.memory import InMemorySaver
from llama_index.core.agent.workflow import FunctionAgent
from llama_index.core.base.llms.types import ChatMessage, ImageBlock, TextBlock
from llama_index.core.memory import ChatMemoryBuffer
from llama_index.llms.openai import OpenAI
from network import seeds
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.openai import OpenAIProvider
from scripted_openai import LONG, ScriptedOpenAI
from test_google_adk_runs import Scripted

from contextstore import AsyncStore, Context, Store
from contextstore.frameworks.agent_framework import ContextStoreHistoryProvider
from contextstore.frameworks.google_adk import ContextStoreSessionService
from contextstore.frameworks.langchain_agents import ContextStoreWindow
from contextstore.frameworks.langgraph import ContextStoreSaver
from contextstore.frameworks.llama_index import ContextStoreMemory
from contextstore.frameworks.openai_agents import ContextStoreSession
from contextstore.frameworks.pydantic_ai import ContextStoreHistory

BUDGET = 20_000
HUGE = LONG * 100
HEADER = b"\x89PNG\r\n\x1a\n\0\0\0\rIHDR\0\0\0\x40\0\0\0\x40\x08\x02\0\0\0"
PICTURE = HEADER + random.Random(0).randbytes(30_000)
"""Large enough to be stored as a file."""
URL = f"data:image/png;base64,{b64encode(PICTURE).decode()}"
NO_RESULT = "[no result was received for this call]"
NOTES = ("[erased]", "[start]")
"""These stand for a question that is erased or hidden."""
CHANGES = ["picture", "huge", "erase question", "erase result", "summary", "note", "turn"]
CHANGES += ["hide question", "clear"]
SAVE_LATE = ("agent_framework", "llama_index")
"""These save a result with the answer after it. A window shortens only its newest result, so here
another writer appends the huge one."""


class Setup(NamedTuple):
    """What an app needs. Without stores, it uses the framework's own."""

    id: str
    weather: Callable[[], str]
    folder: Path
    store: Store | None = None
    async_store: AsyncStore | None = None

    @property
    def settings(self) -> dict[str, Any]:
        return {"budget": BUDGET, "metadata": {"user": self.id}}


type App = tuple[Callable[[str, bool], Awaitable[Any]], list[list[Any]]]
"""Asks a question, with or without the picture, and has the inputs of the model. Each answer takes
one call of the tool."""


def openai_agents(setup: Setup, model: Any, name: str) -> App:
    provider = ScriptedOpenAI(steps=1)
    tools: Any = [agents.function_tool(setup.weather)]
    agent = agents.Agent("a", model=model(name, provider.client), tools=tools)

    async def ask(text: str, has_picture: bool) -> None:
        session: Any = (
            ContextStoreSession(setup.id, setup.async_store, **setup.settings)
            if setup.async_store
            else agents.SQLiteSession(setup.id, setup.folder / "sessions.db")
        )
        fit = session.fit if setup.store else None
        config = agents.RunConfig(tracing_disabled=True, call_model_input_filter=fit)
        picture = {"type": "input_image", "image_url": URL, "detail": "auto"}
        content = [{"type": "input_text", "text": text}, picture] if has_picture else text
        question: Any = [{"role": "user", "content": content}]
        await agents.Runner.run(agent, question, session=session, run_config=config)
        if not setup.store:
            session.close()

    return ask, provider.inputs


def pydantic_ai(setup: Setup) -> App:
    provider, kept = ScriptedOpenAI(steps=1), []
    model = OpenAIChatModel("gpt-5.5", provider=OpenAIProvider(openai_client=provider.client))
    agent = pai.Agent(model, tools=[setup.weather])

    async def ask(text: str, has_picture: bool) -> None:
        picture = pai.BinaryContent(PICTURE, media_type="image/png")
        question: Any = [text, picture] if has_picture else text
        if setup.async_store:
            history = ContextStoreHistory(setup.id, setup.async_store, **setup.settings)
            await agent.run(question, message_history=await history.load(), capabilities=[history])
        else:
            kept[:] = (await agent.run(question, message_history=kept)).all_messages()

    return ask, provider.inputs


def agent_framework(setup: Setup) -> App:
    provider = ScriptedOpenAI(steps=1)
    history = (
        ContextStoreHistoryProvider(setup.async_store, **setup.settings)
        if setup.async_store
        else af.FileHistoryProvider(setup.folder)
    )
    agent = af.Agent(
        OpenAIChatCompletionClient(model="gpt-5.5", async_client=provider.client),
        tools=[setup.weather],
        context_providers=[history],
        require_per_service_call_history_persistence=True,
    )

    async def ask(text: str, has_picture: bool) -> None:
        question = af.Message("user", [text, af.Content.from_uri(URL)][: 1 + has_picture])
        await agent.run(question, session=agent.create_session(session_id=setup.id))

    return ask, provider.inputs


def google_adk(setup: Setup) -> App:
    model = Scripted(model="fake", steps=1)
    service = (
        ContextStoreSessionService(setup.async_store, **setup.settings)
        if setup.async_store
        else InMemorySessionService()
    )
    agent = LlmAgent(name="a", model=model, tools=[setup.weather])
    runner = Runner(agent=agent, app_name="a", session_service=service, auto_create_session=True)

    async def ask(text: str, has_picture: bool) -> None:
        picture = types.Part.from_bytes(data=PICTURE, mime_type="image/png")
        question = types.UserContent([text, picture][: 1 + has_picture])
        async for _ in runner.run_async(user_id=setup.id, session_id="s", new_message=question):
            pass

    return ask, model.inputs


def chat_model(provider: ScriptedOpenAI) -> ChatOpenAI:
    client = provider.client
    return ChatOpenAI(
        model="gpt-4o", client=..., root_async_client=client, async_client=client.chat.completions
    )


def human(text: str, has_picture: bool) -> HumanMessage:
    picture = {"type": "image_url", "image_url": {"url": URL}}
    return HumanMessage([{"type": "text", "text": text}, picture] if has_picture else text)


def langgraph(setup: Setup) -> App:
    provider = ScriptedOpenAI(steps=1)
    agent = create_agent(
        chat_model(provider),
        [setup.weather],
        middleware=[ContextStoreWindow(setup.store, **setup.settings)] if setup.store else [],
        checkpointer=ContextStoreSaver(setup.store) if setup.store else InMemorySaver(),
    )

    async def ask(text: str, has_picture: bool) -> None:
        thread: Any = {"configurable": {"thread_id": setup.id}}
        await agent.ainvoke({"messages": [human(text, has_picture)]}, thread)

    return ask, provider.inputs


def llama_index(setup: Setup) -> App:
    provider = ScriptedOpenAI(steps=1)
    memory = (
        ContextStoreMemory(setup.id, setup.store, **setup.settings)
        if setup.store
        else ChatMemoryBuffer.from_defaults(token_limit=1_000_000, tokenizer_fn=list)
    )
    model = OpenAI("gpt-4o", async_openai_client=provider.client)
    agent = FunctionAgent(llm=model, tools=[setup.weather], streaming=False)

    async def ask(text: str, has_picture: bool) -> None:
        blocks = [TextBlock(text=text), ImageBlock(image=PICTURE, image_mimetype="image/png")]
        await agent.run(ChatMessage(role="user", blocks=blocks[: 1 + has_picture]), memory=memory)

    return ask, provider.inputs


APPS: dict[str, Callable[[Setup], App]] = {
    "openai_agents": partial(openai_agents, model=agents.OpenAIResponsesModel, name="gpt-5.5"),
    **{
        f"openai_agents_{name}": partial(
            openai_agents, model=agents.OpenAIChatCompletionsModel, name=name
        )
        for name in ("gemini", "deepseek")
    },
    **{
        app.__name__: app
        for app in (pydantic_ai, agent_framework, google_adk, langgraph, llama_index)
    },
}

type Fact = tuple[str, str]
"""A thing that a model reads: its kind, which is the role for a text, and its content."""


def facts(value: Any, role: str = "") -> Iterator[Fact]:
    """What a model reads in an input of Chat Completions, Responses or Gemini."""
    if isinstance(value, list):
        for each in value:
            yield from facts(each, role)
    elif isinstance(value, str):
        if value == HUGE or (value.startswith(LONG) and "omitted" in value):
            yield role, "huge" if value == HUGE else "shortened"
        elif NO_RESULT in value or "interrupted before a result" in value:  # Pydantic AI's words
            yield role, NO_RESULT
        else:  # Messages in a row may be joined.
            yield from ((role, text) for text in value.split("\n\n") if text and text not in NOTES)
    elif isinstance(value, dict):
        role = value.get("role", role).replace("model", "assistant")
        for name, each in value.items():
            if name in ("content", "parts", "text", "tool_calls"):
                yield from facts(each, role)
            elif name == "output":
                yield from facts(each, "tool")
            elif name == "function_response":
                yield from facts([*each["response"].values()], "tool")
            elif name in ("function", "function_call", "arguments"):
                yield "call", (value if name == "arguments" else each)["name"]
            elif name in ("image_url", "inline_data"):
                is_whole = URL[22:] in json.dumps(each).replace("-", "+").replace("_", "/")
                yield "picture", str(is_whole)
            elif name in ("reasoning_content", "encrypted_content", "extra_content"):
                yield "reasoning", str(each)


class Interference:
    """Changes a context, and the facts of the framework's own store in the same way."""

    def __init__(self, chat: Context, framework: str) -> None:
        self._chat = chat
        self._framework = framework
        self.expected: list[Fact] = []

    def apply(self, change: str, number: int) -> None:
        """Make a change after the turn `number`."""
        chat, question, result = self._chat, f"Question {number}.", f"Result {number}."
        if change == "erase question":
            chat.erase_message(self._seq(question))
            self.expected.remove(("user", question))
        elif change == "hide question":
            chat.hide(self._seq(question))
            self.expected.remove(("user", question))
        elif change == "clear":
            chat.clear()
            self.expected.clear()
        elif change == "erase result":
            chat.erase_message(self._seq(result))
            index = self.expected.index(("tool", result))
            self.expected[index] = ("tool", NO_RESULT)
            if self._framework == "google_adk":  # It drops a call without a result.
                del self.expected[index - 1 : index + 1]
        elif change == "summary":
            summary = {"role": "user", "content": "A summary."}
            # Without a version, it might have been written before an earlier erasure.
            version = chat.info().version
            chat.compact(summary, through_seq=self._seq(question) - 1, if_version=version)
            self.expected[: self.expected.index(("user", question))] = [("user", "A summary.")]
        elif change == "note":
            note = {"id": "n", "role": "assistant", "content": "A note.", "metadata": {"by": "Bo"}}
            self._append([note], [("assistant", "A note.")])
        elif change == "turn":
            self._append_turn("toolu_1", "Rain.", "Rain.")
        elif change == "huge" and self._framework in SAVE_LATE:
            self._append_turn("toolu_2", HUGE, "shortened")

    def _append_turn(self, id: str, result: str, shown: str) -> None:
        """Append a turn as Anthropic's SDK has it."""
        call = {"type": "tool_use", "id": id, "name": "weather", "input": {}}
        found = {"type": "tool_result", "tool_use_id": id, "content": result}
        self._append([{"role": "user", "content": "Well?"}], [("user", "Well?")])
        self._append([{"role": "assistant", "content": [call]}], [("call", "weather")])
        self._append([{"role": "user", "content": [found]}], [("tool", shown)])
        self._append([{"role": "assistant", "content": "No."}], [("assistant", "No.")])

    def _append(self, messages: list[Any], said: list[Fact]) -> None:
        self._chat.append(messages)
        if self._framework != "langgraph":  # The graph's state decides what the conversation is.
            self.expected += said

    def _seq(self, text: str) -> int:
        return next(each["seq"] for each in self._chat.history() if text in str(each["parts"]))


@pytest.mark.filterwarnings("ignore:.*FILE_HISTORY")
@pytest.mark.parametrize("seed", seeds(10))
@pytest.mark.parametrize("framework", APPS)
async def test_the_model_gets_what_it_gets_from_the_frameworks_own_store(
    framework: str, seed: int, store: Store, async_store: AsyncStore, chat_id: str, tmp_path: Path
) -> None:
    result = ""

    def weather() -> str:
        """The weather."""
        return result

    own = Setup(chat_id, weather, tmp_path)
    ask_theirs, theirs = APPS[framework](own)
    ask_ours, ours = APPS[framework](own._replace(store=store, async_store=async_store))
    changes = ["none", *random.Random(seed).sample(CHANGES, len(CHANGES)), "none"]
    interference = None
    for number, change in enumerate(changes):
        result = HUGE if change == "huge" and framework not in SAVE_LATE else f"Result {number}."
        for ask in (ask_theirs, ask_ours):
            await ask(f"Question {number}.", change == "picture")
        if interference is None:
            (info,) = store.list(metadata={"user": chat_id})
            chat = store.context(info.id)
            interference = Interference(chat, framework)
        expected = interference.expected
        first, second = ([*facts(each)] for each in theirs[-2:])
        start = first.index(("user", f"Question {number}."))
        assert [*facts(ours[-2])] == expected + first[start:], changes[: number + 1]
        if result == HUGE and framework != "openai_agents_gemini":  # Its signatures cost nothing.
            # A full window first loses the reasoning of finished turns.
            expected[:] = [fact for fact in expected if fact[0] != "reasoning"]
        expected += [
            (kind, "shortened" if text == "huge" else text) for kind, text in second[start:]
        ]
        assert [*facts(ours[-1])] == expected, changes[: number + 1]
        expected += answer(framework, len(theirs))
        interference.apply(change, number)


def answer(framework: str, number: int) -> list[Fact]:
    """The facts of the answer that ends a turn. No input has it yet."""
    before = [("reasoning", "secret")] if framework == "openai_agents" else []
    after = [("reasoning", f"Thought {number}")] if framework == "openai_agents_deepseek" else []
    return [*before, ("assistant", "Yes."), *after]
