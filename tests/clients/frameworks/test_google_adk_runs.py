"""Runs of Google's ADK: the same as with its own sessions, and within the budget."""

import random
import re
import uuid
from collections.abc import AsyncGenerator
from contextlib import suppress
from typing import Any

import pytest
from google.adk.agents import LlmAgent
from google.adk.apps import App
from google.adk.events.event import Event
from google.adk.models.base_llm import BaseLlm
from google.adk.models.llm_request import LlmRequest
from google.adk.models.llm_response import LlmResponse
from google.adk.runners import Runner
from google.adk.sessions import InMemorySessionService
from google.adk.sessions.base_session_service import GetSessionConfig
from google.adk.tools import ToolContext
from google.genai import types
from network import Network, seeds
from pydantic import Field
from scripted_openai import LONG

from contextstore import AsyncStore
from contextstore.frameworks import google_adk
from contextstore.frameworks.google_adk import ContextStorePlugin, ContextStoreSessionService

OPERATIONS = 5 * ["run"] + ["fail", "state", "batch", "rewind", "rewind", "delete"]
UUID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")


class Scripted(BaseLlm):
    """Calls tools by chance, or `steps` times for each answer."""

    chance: Any = None
    steps: int = 0
    is_failing: bool = False
    inputs: list[list[Any]] = Field(default_factory=list)

    async def generate_content_async(
        self, llm_request: LlmRequest, stream: bool = False
    ) -> AsyncGenerator[LlmResponse]:
        contents = llm_request.contents
        self.inputs.append([each.model_dump(mode="json", exclude_none=True) for each in contents])
        if self.is_failing:
            raise ConnectionError
        names = ["weather"] if len(self.inputs) % (self.steps + 1) else []
        text = "Yes."
        if self.chance:
            names = self.chance.choices(["weather", "note"], k=self.chance.choice((0, 0, 1, 2)))
            text = self.chance.choice(("Yes.", "Yes.", ""))
        calls = [types.FunctionCall(name=name, args={}) for name in names]
        parts = [types.Part(function_call=each, thought_signature=b"\xff\xfe") for each in calls]
        if self.chance:
            said = types.Content(role="model", parts=[types.Part(text="Y")])
            yield LlmResponse(content=said, partial=True)
        yield LlmResponse(
            content=types.Content(role="model", parts=parts or [types.Part(text=text)]),
            usage_metadata=types.GenerateContentResponseUsageMetadata(prompt_token_count=100),
            model_version="gemini-3-pro",
        )


def weather() -> str:
    """The weather."""
    return LONG


def note(tool_context: ToolContext) -> None:
    """Counts in each scope of the state."""
    for name in ("notes", "user:notes", "app:notes", "temp:notes"):
        tool_context.state[name] = (tool_context.state.get(name) or 0) + 1


def build_runner(model: Scripted, service: Any, app: str) -> Runner:
    agent = LlmAgent(name="a", model=model, tools=[weather, note], output_key="answer")
    return Runner(agent=agent, app_name=app, session_service=service, auto_create_session=True)


async def ask(runner: Runner, *parts: Any, session_id: str = "s") -> None:
    message = types.UserContent(list(parts))
    async for _ in runner.run_async(user_id="u", session_id=session_id, new_message=message):
        pass


async def play(seed: int, service: Any, app: str) -> list[Any]:
    """Do generated operations on two sessions. Returns what the app and the model saw."""
    choose, model = random.Random(seed), Scripted(model="fake", chance=random.Random(seed))
    runner = build_runner(model, service, app)
    image = types.Part.from_bytes(data=b"\x89PNG\xff\xfe", mime_type="image/png")
    seen: list[Any] = []
    for operation in choose.choices(OPERATIONS, k=14):
        id = choose.choice("sst")
        names = {"app_name": app, "user_id": "u", "session_id": id}
        session = await service.get_session(**names)
        if session is None:
            await service.create_session(**names, state={"first": [1], "user:seen": id})
        if operation in ("run", "fail") or session is None:
            model.is_failing = operation == "fail"
            with suppress(ConnectionError):
                await ask(runner, *["Go on.", image][: choose.randint(1, 2)], session_id=id)
        elif operation == "delete":
            await service.delete_session(**names)
        elif operation == "rewind" and session.events:
            first = choose.choice(session.events).invocation_id
            await runner.rewind_async(user_id="u", session_id=id, rewind_before_invocation_id=first)
        else:
            value = choose.choice((None, {"a": None}, "ü"))
            changes = [{name: value} for name in ("first", "user:seen", "app:seen")]
            events = [
                Event(author="a", invocation_id=str(uuid.uuid4()), actions={"state_delta": each})
                for each in changes
            ]
            await service.append_events(session, events if operation == "batch" else events[:1])
        recent = choose.choice((None, GetSessionConfig(num_recent_events=2)))
        session = await service.get_session(**names, config=recent)
        listed = await service.list_sessions(app_name=app, user_id="u")
        seen += [operation, model.inputs[:], sorted(each.id for each in listed.sessions)]
        if session:
            events = [each.model_dump_json(exclude={"timestamp"}) for each in session.events]
            seen += [session.state, [UUID.sub("id", each) for each in events]]
        model.inputs.clear()
    return seen


@pytest.mark.parametrize("seed", seeds(20))
async def test_generated_operations_do_the_same_as_in_memory(
    seed: int, chat_id: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(google_adk, "SNAPSHOT_EVENTS", 5)
    expected = await play(seed, InMemorySessionService(), chat_id)
    async with Network(seed).async_store() as store:
        service = ContextStoreSessionService(store, budget=1_000_000 if seed % 2 else None)
        found = await play(seed, service, chat_id)
    for ours, theirs in zip(found, expected, strict=True):
        assert ours == theirs


async def test_requests_do_not_grow_with_the_turns(chat_id: str) -> None:
    network, counts = Network(), []
    names = {"app_name": chat_id, "user_id": "u", "session_id": "s"}
    async with network.async_store() as store:
        service = ContextStoreSessionService(store, budget=1000)
        runner = build_runner(Scripted(model="fake", steps=1), service, chat_id)
        session = await service.create_session(**names, state={"first": 1})
        for number in range(6):
            said = [Event(author="user", content=types.UserContent("Go on.")) for _ in range(300)]
            said[-1].actions.state_delta[f"round {number}"] = number
            await service.append_events(session, said)
            before = network.requests
            await ask(runner, "Go on.")
            counts.append(network.requests - before)
            session = await service.get_session(**names)
    assert max(counts[3:]) <= max(counts[:3])
    assert session.state == {"first": 1, "answer": "Yes."} | {f"round {at}": at for at in range(6)}


async def test_the_budget_holds_inside_a_run(async_store: AsyncStore, chat_id: str) -> None:
    model = Scripted(model="fake", steps=12)
    runner = build_runner(model, ContextStoreSessionService(async_store, budget=2000), chat_id)
    for question in ("Is it warm?", "And tomorrow?"):
        await ask(runner, question)
        assert question in str(model.inputs[-1])
    sizes = [
        (await async_store.context(uuid.uuid4().hex).append(each, format="gemini")).token_estimate
        for each in model.inputs
    ]
    assert 1500 < max(sizes) <= 2000
    assert all("function_response" in str(each[-1]) for each in model.inputs[1:13])
    (info,) = [each async for each in async_store.list(metadata={"adk_app": chat_id})]
    assert info.usage["gemini-3-pro"]["input_tokens"] == 100 * len(model.inputs)


async def test_what_the_window_has_shortened_is_shortened_for_the_model(
    async_store: AsyncStore, chat_id: str
) -> None:
    model = Scripted(model="fake", steps=1)
    runner = build_runner(model, ContextStoreSessionService(async_store, budget=300), chat_id)
    await ask(runner, f"Read this: {LONG * 20} Is it warm?")
    assert "Is it warm?" in str(model.inputs[-1]) and "function_response" in str(model.inputs[-1])
    for each in model.inputs:
        appended = await async_store.context(uuid.uuid4().hex).append(each, format="gemini")
        assert appended.token_estimate <= 300


async def test_the_first_call_leaves_room_for_the_instructions(
    async_store: AsyncStore, chat_id: str
) -> None:
    """ADK builds that request before the window knows the agent's instructions."""
    model, service = (
        Scripted(model="gemini-3-pro"),
        ContextStoreSessionService(async_store, budget=2000),
    )
    agent = LlmAgent(name="a", model=model, static_instruction=LONG * 3, instruction="Be brief.")
    app = App(name=f"a{chat_id}", root_agent=agent, plugins=[ContextStorePlugin(service)])
    await ask(Runner(app=app, session_service=service, auto_create_session=True), LONG * 5)
    (given,) = model.inputs
    assert len(given) == 2 and "Be brief." in str(given) and "omitted" in str(given)


@pytest.mark.parametrize("budget", [None, 2000])
async def test_the_model_gets_the_messages_of_other_sdks(
    async_store: AsyncStore, chat_id: str, budget: int | None
) -> None:
    model = Scripted(model="fake")
    runner = build_runner(model, ContextStoreSessionService(async_store, budget=budget), chat_id)
    for _ in range(3):
        await ask(runner, LONG * 2)
    (info,) = [each async for each in async_store.list(metadata={"adk_app": chat_id})]
    used = {"type": "tool-find", "toolCallId": "c", "state": "output-available", "input": {}}
    parts = [{**used, "output": "Found."}, {"type": "text", "text": "Here."}]
    await async_store.context(info.id).append(
        {"role": "system", "content": "Be brief."},
        {"role": "user", "content": "Find it."},
        {"role": "assistant", "parts": parts},
    )
    await ask(runner, LONG * 2)
    roles = [each["role"] for each in model.inputs[-1]]
    assert roles[-5:] == ["user", "model", "user", "model", "user"]
    assert all(text in str(model.inputs[-1]) for text in ("Find it.", "Found.", "Here."))
    assert budget or "Be brief." in str(model.inputs[-1])


async def test_what_the_policy_has_cleared_is_cleared_for_the_model(
    async_store: AsyncStore, chat_id: str
) -> None:
    model = Scripted(model="fake", steps=12)
    policy: Any = {"strategy": "last_n", "config": {"clear_tool_results": True}}
    service = ContextStoreSessionService(async_store, budget=2000, policy=policy)
    await ask(build_runner(model, service, chat_id), "Is it warm?")
    for each in model.inputs:
        appended = await async_store.context(uuid.uuid4().hex).append(each, format="gemini")
        assert appended.token_estimate <= 2000
