"""The history provider of the Microsoft Agent Framework."""

import json

import pytest
from agent_framework import Agent, AgentSession, Content, Message, tool
from agent_framework.openai import OpenAIChatCompletionClient
from openai import AsyncOpenAI

from contextstore import AsyncStore
from contextstore.frameworks.agent_framework import ContextStoreHistoryProvider

PNG = "data:image/png;base64,iVBORw0KGgo="
EACH_CALL = {"require_per_service_call_history_persistence": True}


def weather(city: str) -> str:
    """The temperature."""
    return f"-3 in {city}"


async def test_an_agent_remembers_its_conversation(
    async_store: AsyncStore, chat_id: str, openai: AsyncOpenAI
) -> None:
    for question in ("Is it warm?", "And tomorrow?"):
        history = ContextStoreHistoryProvider(async_store)
        client = OpenAIChatCompletionClient(model="gpt-5.5", async_client=openai)
        agent = Agent(client, tools=[weather], context_providers=[history], **EACH_CALL)
        await agent.run(question, session=agent.create_session(session_id=chat_id))

    roles = [message.role for message in await history.get_messages(chat_id)]
    assert roles == ["user", "assistant", "tool", "assistant"] * 2
    window = await async_store.context(chat_id).window("anthropic")
    assert window.ends_with == "assistant"


@tool(approval_mode="always_require")
def refund() -> str:
    """Pay an order back."""
    return "Paid."


@pytest.mark.parametrize("is_approved", [True, False])
async def test_a_call_goes_on_after_its_approval(
    is_approved: bool, async_store: AsyncStore, chat_id: str, openai: AsyncOpenAI
) -> None:
    client = OpenAIChatCompletionClient(model="gpt-5.5", async_client=openai)
    history = ContextStoreHistoryProvider(async_store)
    agent = Agent(client, tools=[refund], context_providers=[history], **EACH_CALL)
    session = agent.create_session(session_id=chat_id)
    asked = await agent.run("A refund, please.", session=session)
    # The approval comes with another request, maybe to another process.
    session = AgentSession.from_dict(json.loads(json.dumps(session.to_dict())))
    approved = asked.user_input_requests[0].to_function_approval_response(is_approved)
    await agent.run(Message("user", [approved]), session=session)

    messages = (await async_store.context(chat_id).window("openai")).messages
    assert [each["role"] for each in messages] == ["user", "assistant", "tool", "assistant"]
    assert (messages[2]["content"] == "Paid.") == is_approved
    stored = (await async_store.context(chat_id).window("parts")).messages
    assert any(each["metadata"].get("denied") for each in stored) != is_approved


async def test_messages_come_back_equal(async_store: AsyncStore, chat_id: str) -> None:
    call = Content.from_function_call("c1", "draw", arguments='{"size": 1}')
    image = Content.from_uri(PNG, media_type="image/png")
    messages = [
        Message("system", ["Be brief."]),
        Message("user", ["Draw.", image], message_id="m-1", additional_properties={"a": 1}),
        Message("assistant", [Content.from_text_reasoning(text="Hm.", protected_data="x"), call]),
        Message("tool", [Content.from_function_result("c1", result=[image], exception="late")]),
        Message("assistant", ["Here.", Content.from_error(message="e")], author_name="Painter"),
    ]
    history = ContextStoreHistoryProvider(async_store)
    assert await history.get_messages(chat_id) == []
    await history.save_messages(chat_id, messages)
    read = await history.get_messages(chat_id)
    assert [each.to_dict() for each in read] == [each.to_dict() for each in messages]


async def test_other_sdks_messages_are_understood(async_store: AsyncStore, chat_id: str) -> None:
    function = {"name": "draw", "arguments": "{}"}
    await async_store.context(chat_id).append(
        {"role": "user", "content": [{"type": "image_url", "image_url": {"url": PNG}}]},
        {
            "role": "assistant",
            "tool_calls": [{"id": "c", "type": "function", "function": function}],
        },
        {"role": "tool", "tool_call_id": "c", "content": "Done."},
    )
    read = await ContextStoreHistoryProvider(async_store).get_messages(chat_id)
    (image,), (call,), (result,) = [message.contents for message in read]
    assert (image.uri, call.arguments, result.result) == (PNG, "{}", "Done.")


async def test_a_chat_that_is_sent_whole_is_stored_once(
    async_store: AsyncStore, chat_id: str
) -> None:
    history = ContextStoreHistoryProvider(async_store)
    chat: list[Message] = []
    for number in range(3):
        chat.append(Message("user", ["Again."], message_id=f"m-{number}"))
        answer = Message("assistant", ["Yes."])
        for _ in range(2):
            await history.save_messages(chat_id, [*chat, answer])
        chat.append(answer)
    read = await history.get_messages(chat_id)
    assert [each.text for each in read] == ["Again.", "Yes."] * 3
