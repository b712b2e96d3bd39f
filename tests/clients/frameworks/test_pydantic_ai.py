"""The message history of Pydantic AI."""

from typing import Any

from evicted_secret import BUDGET, POLICY, QUESTIONS, check_recalled
from pydantic_ai import Agent, DeferredToolRequests, DeferredToolResults
from pydantic_ai.messages import BinaryContent, ModelMessage, ModelResponse, TextPart, ToolCallPart
from pydantic_ai.models.function import AgentInfo, FunctionModel

from contextstore import AsyncStore
from contextstore.frameworks.pydantic_ai import ContextStoreHistory


async def test_an_agent_remembers_its_conversation(async_store: AsyncStore, chat_id: str) -> None:
    seen: list[list[str]] = []

    def answer(messages: list[ModelMessage], info: AgentInfo) -> ModelResponse:
        kinds = [part.part_kind for message in messages for part in message.parts]
        seen.append(kinds)
        if kinds[-1] == "tool-return":
            return ModelResponse([TextPart("No.")])
        return ModelResponse([ToolCallPart("weather", {"city": "Oslo"}, f"c{len(seen)}")])

    agent: Agent[Any, str] = Agent(FunctionModel(answer), system_prompt="Be brief.")

    @agent.tool_plain
    def weather(city: str) -> str:
        return f"-3 in {city}"

    for question in ("Is it warm?", "And tomorrow?"):
        history = ContextStoreHistory(chat_id, async_store)
        await agent.run(question, message_history=await history.load(), capabilities=[history])

    turn = ["user-prompt", "tool-call", "tool-return", "text"]
    assert seen[-1] == ["system-prompt", *turn, *turn[:3]]
    chat = async_store.context(chat_id)
    assert (await chat.info()).last_seq == 9
    assert [each["role"] for each in (await chat.window("openai")).messages][:3] == [
        "system",
        "user",
        "assistant",
    ]


async def test_the_result_of_an_approved_call_is_stored(
    async_store: AsyncStore, chat_id: str
) -> None:
    def answer(messages: list[ModelMessage], info: AgentInfo) -> ModelResponse:
        if messages[-1].parts[-1].part_kind == "tool-return":
            return ModelResponse([TextPart("Here you are.")])
        return ModelResponse([ToolCallPart("refund", {}, "c1")])

    agent: Any = Agent(FunctionModel(answer), output_type=[str, DeferredToolRequests])

    @agent.tool_plain(requires_approval=True)
    def refund() -> str:
        return "Paid."

    history = ContextStoreHistory(chat_id, async_store)
    await agent.run("A refund, please.", capabilities=[history])
    results = DeferredToolResults(approvals={"c1": True})
    loaded = await history.load()
    await agent.run(message_history=loaded, deferred_tool_results=results, capabilities=[history])

    messages = (await async_store.context(chat_id).window("openai")).messages
    assert [each["role"] for each in messages] == ["user", "assistant", "tool", "assistant"]
    assert messages[2]["content"] == "Paid."


async def test_a_long_conversation_fits_the_budget(async_store: AsyncStore, chat_id: str) -> None:
    agent: Agent[Any, str] = Agent(FunctionModel(lambda _, info: ModelResponse([TextPart("Yes.")])))
    history = ContextStoreHistory(chat_id, async_store, budget=200)
    for number in range(20):
        question = f"Is {number} a number? " * 4
        await agent.run(question, message_history=await history.load(), capabilities=[history])
    assert 2 <= len(await history.load()) < 20


async def test_large_photos_come_back_until_the_policy_clears_them(
    async_store: AsyncStore, chat_id: str
) -> None:
    seen: list[Any] = []

    def answer(messages: list[ModelMessage], info: AgentInfo) -> ModelResponse:
        seen[:] = [
            part.content
            for each in messages
            for part in each.parts
            if part.part_kind == "user-prompt"
        ]
        return ModelResponse([TextPart("A cat.")])

    photo = BinaryContent(b"\xff\xd8\xff" + bytes(range(256)) * 4000, media_type="image/jpeg")
    policy: Any = {"strategy": "last_n", "config": {"clear_media": {"keep_last": 1}}}
    await async_store.context(chat_id, budget=2000, policy=policy).append(
        {"role": "system", "content": "Be brief."}
    )
    agent: Agent[Any, str] = Agent(FunctionModel(answer))
    for _ in range(3):
        history = ContextStoreHistory(chat_id, async_store, model="gpt-4o")
        loaded = await history.load()
        await agent.run([photo, "What is this?"], message_history=loaded, capabilities=[history])

    assert [text for _, text in seen] == ["What is this?"] * 3
    assert [getattr(file, "data", file) for file, _ in seen] == [
        *["[old image cleared]"] * 2,
        photo.data,
    ]


async def test_the_model_gets_recalled_messages(async_store: AsyncStore, chat_id: str) -> None:
    inputs: list[Any] = []

    def answer(messages: list[ModelMessage], info: AgentInfo) -> ModelResponse:
        inputs.append([part for message in messages for part in message.parts])
        if messages[-1].parts[-1].part_kind == "tool-return":
            return ModelResponse([TextPart("No.")])
        return ModelResponse([ToolCallPart("weather", {}, f"c{len(inputs)}")])

    def weather() -> str:
        return "-3"

    agent: Agent[Any, str] = Agent(FunctionModel(answer), tools=[weather])
    chat = async_store.context(chat_id)
    await chat.update(budget=BUDGET + 200, policy=POLICY)  # The tool counts too.
    for question in QUESTIONS:
        history = ContextStoreHistory(chat_id, async_store, model="gpt-5.2")
        await agent.run(question, message_history=await history.load(), capabilities=[history])

    check_recalled(inputs[-2:-1], [message async for message in chat.history()])
    assert str(inputs[-1]).count("<recalled>") <= 1


async def test_a_note_stands_for_an_erased_question(async_store: AsyncStore, chat_id: str) -> None:
    seen: list[Any] = []

    def answer(messages: list[ModelMessage], info: AgentInfo) -> ModelResponse:
        seen[:] = [part.content for message in messages for part in message.parts]
        return ModelResponse([TextPart("Yes.")])

    agent, history = Agent(FunctionModel(answer)), ContextStoreHistory(chat_id, async_store)
    chat = async_store.context(chat_id)
    for question in ("secret", "two", "secret", "four"):
        await agent.run(question, message_history=await history.load(), capabilities=[history])
        if question == "secret":
            await chat.erase_message((await chat.info()).last_seq - 1)

    assert seen == ["[erased]", "Yes.", "two", "Yes.", "[erased]", "Yes.", "four"]
    assert (await chat.info()).last_seq == 8
