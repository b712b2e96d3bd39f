"""The session service of Google's ADK."""

from collections.abc import AsyncGenerator
from typing import Any

import pytest
from evicted_secret import BUDGET, POLICY, QUESTIONS, check_recalled
from google.adk.agents import LlmAgent
from google.adk.errors._stale_session_error import StaleSessionError
from google.adk.errors.already_exists_error import AlreadyExistsError
from google.adk.events.event import Event
from google.adk.models.base_llm import BaseLlm
from google.adk.models.llm_request import LlmRequest
from google.adk.models.llm_response import LlmResponse
from google.adk.runners import Runner
from google.adk.sessions.base_session_service import GetSessionConfig
from google.genai import types
from pydantic import Field

from contextstore import AsyncStore
from contextstore.frameworks.google_adk import ContextStoreSessionService


def said(text: str, role: str = "user", **fields: Any) -> Event:
    return Event(
        author=role, content=types.Content(role=role, parts=[types.Part(text=text)]), **fields
    )


class Scripted(BaseLlm):
    """Calls a tool, then answers."""

    seen: list[int] = Field(default_factory=list)

    async def generate_content_async(
        self, llm_request: LlmRequest, stream: bool = False
    ) -> AsyncGenerator[LlmResponse]:
        self.seen.append(len(llm_request.contents))
        last = llm_request.contents[-1].parts[-1]
        part = (
            types.Part(text="No.")
            if last.function_response
            else types.Part.from_function_call(name="weather", args={"city": "Oslo"})
        )
        yield LlmResponse(content=types.Content(role="model", parts=[part]))


async def test_an_agent_remembers_its_conversation(async_store: AsyncStore, chat_id: str) -> None:
    def weather(city: str) -> str:
        """The temperature."""
        return f"-3 in {city}"

    service = ContextStoreSessionService(async_store)
    model = Scripted(model="fake")
    agent = LlmAgent(name="a", model=model, tools=[weather], output_key="answer")
    runner = Runner(agent=agent, app_name=chat_id, session_service=service)
    await service.create_session(app_name=chat_id, user_id="u", session_id="s")
    for question in ("Is it warm?", "And tomorrow?"):
        message = types.Content(role="user", parts=[types.Part(text=question)])
        async for _ in runner.run_async(user_id="u", session_id="s", new_message=message):
            pass

    session = await service.get_session(app_name=chat_id, user_id="u", session_id="s")
    assert session is not None
    assert model.seen == [1, 3, 5, 7]
    assert (len(session.events), session.state["answer"]) == (8, "No.")


async def test_events_and_state_come_back_equal(async_store: AsyncStore, chat_id: str) -> None:
    service = ContextStoreSessionService(async_store)
    state = {"a": 1, "user:b": {"x": 2}, "app:c": 3, "temp:d": 4}
    names = {"app_name": chat_id, "user_id": "ü/1", "session_id": "s"}
    session = await service.create_session(**names, state=state)
    assert session.state == {"a": 1, "user:b": {"x": 2}, "app:c": 3}
    with pytest.raises(AlreadyExistsError):
        await service.create_session(**names)
    events = [
        said("Hello"),
        Event(author="a", actions={"state_delta": {"a": None, "user:b": {"y": None}}}),
        said("Bye", "model", custom_metadata={"large": "x" * 20_000}),
    ]
    for event in events:
        await service.append_event(session, event)

    again = await service.get_session(**names)
    assert again is not None and again.events == events
    assert again.state == {"a": None, "user:b": {"y": None}, "app:c": 3}
    recent = GetSessionConfig(num_recent_events=1)
    last = await service.get_session(**names, config=recent)
    assert last is not None and last.events == events[-1:]
    assert await service.get_user_state(app_name=chat_id, user_id="ü/1") == {"b": {"y": None}}
    listed = await service.list_sessions(app_name=chat_id)
    assert [(each.user_id, each.id) for each in listed.sessions] == [("ü/1", "s")]
    await service.delete_session(**names)
    assert await service.get_session(**names) is None


async def test_a_second_writer_learns_that_its_session_is_old(
    async_store: AsyncStore, chat_id: str
) -> None:
    service = ContextStoreSessionService(async_store)
    names = {"app_name": chat_id, "user_id": "u", "session_id": "s"}
    await service.create_session(**names)
    one, other = [await service.get_session(**names) for _ in range(2)]
    assert one is not None and other is not None
    await service.append_event(one, said("First"))
    with pytest.raises(StaleSessionError):
        await service.append_event(other, said("Second"))


async def test_with_a_budget_a_session_has_its_window(
    async_store: AsyncStore, chat_id: str
) -> None:
    service = ContextStoreSessionService(async_store, budget=200)
    names = {"app_name": chat_id, "user_id": "u", "session_id": "s"}
    session = await service.create_session(**names)
    for number in range(30):
        await service.append_event(session, said(f"Question {number} " * 3))
    shown = await service.get_session(**names)
    assert shown is not None and 1 <= len(shown.events) < 30
    assert shown.events[-1] == session.events[-1]


async def test_an_erased_event_leaves_its_session(async_store: AsyncStore, chat_id: str) -> None:
    service = ContextStoreSessionService(async_store)
    names = {"app_name": chat_id, "user_id": "u", "session_id": "s"}
    session = await service.create_session(**names)
    for text in ("one", "secret", "three"):
        await service.append_event(session, said(text))
    chat = service._chat(session)

    await chat.erase_message((await chat.info()).last_seq - 1)

    found = await service.get_session(**names)
    assert found is not None
    assert [event.content.parts[0].text for event in found.events] == ["one", "three"]


@pytest.mark.parametrize("budget", [None, 1_000])
async def test_a_note_stands_before_the_call_of_an_erased_question(
    async_store: AsyncStore, chat_id: str, budget: int | None
) -> None:
    service = ContextStoreSessionService(async_store, budget=budget)
    names = {"app_name": chat_id, "user_id": "u", "session_id": "s"}
    session = await service.create_session(**names)
    call = types.ModelContent(types.Part.from_function_call(name="weather", args={}))
    events = [said("Hi"), said("Hello", "model"), said("secret"), Event(author="a", content=call)]
    await service.append_events(session, events)

    await service._chat(session).erase_message(events[2].id)

    found = await service.get_session(**names)
    assert found is not None
    await service.append_event(found, said("Well?"))
    texts = [event.content.parts[0].text for event in found.events]
    assert texts == ["Hi", "Hello", "[erased]", None, "Well?"]


async def test_a_session_goes_on_without_its_newest_events(
    async_store: AsyncStore, chat_id: str
) -> None:
    service = ContextStoreSessionService(async_store)
    names = {"app_name": chat_id, "user_id": "u", "session_id": "s"}
    chat = service._chat(await service.create_session(**names))

    async def go_on(text: str) -> list[str]:
        session = await service.get_session(**names)
        assert session is not None
        await service.append_event(session, said(text))
        return [event.content.parts[0].text for event in session.events]

    await chat.erase_message(1)
    assert await go_on("secret") == ["secret"]
    await chat.erase_message(2)
    assert await go_on("first try") == ["first try"]
    await chat.switch_branch(before=3)
    assert await go_on("second try") == ["second try"]


async def test_the_model_gets_recalled_messages(async_store: AsyncStore, chat_id: str) -> None:
    inputs: list[Any] = []

    def weather(city: str) -> str:
        """The temperature."""
        return "-3"

    def note(callback_context: Any, llm_request: LlmRequest) -> None:
        inputs.append([part.text for each in llm_request.contents for part in each.parts])

    service = ContextStoreSessionService(async_store, budget=BUDGET)
    model = Scripted(model="fake")
    agent = LlmAgent(name="a", model=model, tools=[weather], before_model_callback=note)
    runner = Runner(agent=agent, app_name=chat_id, session_service=service)
    chat = service._chat(
        await service.create_session(app_name=chat_id, user_id="u", session_id="s")
    )
    await chat.update(policy=POLICY)
    for question in QUESTIONS:
        message = types.Content(role="user", parts=[types.Part(text=question)])
        async for _ in runner.run_async(user_id="u", session_id="s", new_message=message):
            pass

    check_recalled(inputs[-2:-1], [message async for message in chat.history()])


async def test_a_skill_and_a_rejection_outlast_compactions(
    async_store: AsyncStore, chat_id: str
) -> None:
    service = ContextStoreSessionService(async_store, budget=2000)
    names = {"app_name": chat_id, "user_id": "u", "session_id": "s"}
    session = await service.create_session(**names)
    await service.append_event(session, said("Work."))
    skill = {"skill_name": "refunds", "instructions": "Refund in shells.", "frontmatter": {}}
    kept = [skill, {"error": "This tool call is rejected."}]
    for at, response in enumerate([*kept, *[{"text": "word " * 300}] * 12]):
        named = {"id": f"c{at}", "name": "run"}
        call = types.ModelContent(types.Part(function_call={**named, "args": {"at": at}}))
        result = types.UserContent(types.Part(function_response={**named, "response": response}))
        for content in (call, result):
            await service.append_event(session, Event(author="a", content=content))
    events = (await service.get_session(**names)).events
    results = [each.response for event in events for each in event.get_function_responses()]
    assert results[:2] == kept and len(results) < 10
