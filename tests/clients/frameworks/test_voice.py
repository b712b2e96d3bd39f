"""The transcripts of a voice session are text for other formats and for the search."""

from google.adk.events.event import Event
from google.genai import types
from pydantic_ai import Agent
from pydantic_ai.messages import ModelRequest, ModelResponse, SpeechPart
from pydantic_ai.models.test import TestModel

from contextstore import AsyncContext, AsyncStore
from contextstore.frameworks.google_adk import ContextStoreSessionService
from contextstore.frameworks.pydantic_ai import ContextStoreHistory

SPOKEN = [("user", "Is it warm in Oslo?"), ("assistant", "It is freezing.")]


async def check_is_text(chat: AsyncContext) -> None:
    messages = (await chat.window("openai")).messages
    for message, (role, text) in zip(messages, SPOKEN, strict=True):
        assert message["role"] == role and text in str(message["content"])
    assert len(await chat.search("freezing")) == 1


async def test_the_speech_of_pydantic_ai_is_text(async_store: AsyncStore, chat_id: str) -> None:
    """pydantic-ai-slim 2.85.0: SpeechPart."""
    heard, said = (SpeechPart(speaker=speaker, transcript=text) for speaker, text in SPOKEN)
    silent = SpeechPart(speaker="user")
    history, chat = ContextStoreHistory(chat_id, async_store), async_store.context(chat_id)
    run = await history.for_run(None)
    # A realtime session needs a provider, so its messages are handed to the hook that ends a run.
    await run._save(chat, [ModelRequest([silent, heard]), ModelResponse([said])])

    await check_is_text(chat)
    loaded = await history.load()
    assert [part for each in loaded for part in each.parts] == [silent, heard, said]
    await Agent(TestModel()).run("Thanks.", message_history=loaded, capabilities=[history])
    assert (await chat.info()).last_seq == 4


async def test_the_speech_of_adk_is_text(async_store: AsyncStore, chat_id: str) -> None:
    """google-adk 2.17.1: the events of `run_live` have a transcription, and no content."""
    service = ContextStoreSessionService(async_store)
    names = {"app_name": chat_id, "user_id": "u", "session_id": "s"}
    session = await service.create_session(**names)
    heard, said = (types.Transcription(text=text, finished=True) for _, text in SPOKEN)
    events = [
        Event(author="user", input_transcription=heard),
        Event(author="agent", output_transcription=said),
    ]
    for event in events:
        await service.append_event(session, event)

    (info,) = [
        each async for each in async_store.list(metadata={"adk_app": chat_id, "adk_session": "s"})
    ]
    await check_is_text(async_store.context(info.id))
    assert (await service.get_session(**names)).events == events
