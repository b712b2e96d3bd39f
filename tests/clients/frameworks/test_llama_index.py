"""The memory of LlamaIndex."""

import random
from typing import Any

import pytest
from evicted_secret import BUDGET, POLICY, QUESTIONS, check_recalled
from llama_index.core.agent.workflow import FunctionAgent
from llama_index.core.base.llms.types import (
    ChatMessage,
    ImageBlock,
    TextBlock,
    ThinkingBlock,
    ToolCallBlock,
)
from llama_index.core.chat_engine import SimpleChatEngine
from llama_index.core.llms.mock import (
    MockFunctionCallingLLM,
    MockFunctionCallingLLMWithChatMemoryOfLastCall,
)
from llama_index.core.memory import BaseMemory, ChatMemoryBuffer
from llama_index.llms.openai import OpenAI
from network import Network, seeds
from scripted_openai import LONG, ScriptedOpenAI

from contextstore import Store
from contextstore.frameworks.llama_index import ContextStoreAgent, ContextStoreMemory


def weather() -> str:
    """The temperature."""
    return "-3"


async def test_an_agent_remembers_its_conversation(store: Store, chat_id: str) -> None:
    def answer(messages: list[ChatMessage], **kwargs: object) -> ChatMessage:
        if messages[-1].role == "tool":
            return ChatMessage(role="assistant", content="No.")
        call = ToolCallBlock(tool_call_id=f"c{len(messages)}", tool_name="weather", tool_kwargs={})
        return ChatMessage(role="assistant", blocks=[call])

    model = MockFunctionCallingLLMWithChatMemoryOfLastCall(response_generator=answer)
    agent = FunctionAgent(llm=model, tools=[weather], streaming=False)
    for question in ("Is it warm?", "And tomorrow?"):
        await agent.run(question, memory=ContextStoreMemory(chat_id, store))

    assert model.last_chat_messages is not None
    roles = [message.role.value for message in model.last_chat_messages]
    assert roles == ["user", "assistant", "tool", "assistant", "user", "assistant", "tool"]
    assert store.context(chat_id).window("anthropic").ends_with == "assistant"


async def test_each_step_is_stored_with_its_usage(store: Store, chat_id: str) -> None:
    provider = ScriptedOpenAI(steps=2)
    llm = OpenAI("gpt-4o", async_openai_client=provider.client)
    agent = ContextStoreAgent(llm=llm, system_prompt=LONG * 3, tools=[weather])
    await agent.run(LONG * 5, memory=ContextStoreMemory(chat_id, store, budget=2000))
    assert "omitted" in str(provider.inputs[0]) and "usage" not in str(provider.inputs)
    info = store.context(chat_id).info()
    assert (info.last_seq, info.usage["gpt-4o"]["input_tokens"]) == (6, 300)
    with pytest.raises(TypeError, match="memory=ContextStoreMemory"):
        await agent.run("Is it warm?")


def test_messages_come_back_equal(store: Store, chat_id: str) -> None:
    call = {"id": "c1", "type": "function", "function": {"name": "f", "arguments": '{"a":1}'}}
    memory = ContextStoreMemory(chat_id, store)
    messages = [
        ChatMessage(role="system", content="Be brief."),
        ChatMessage(role="user", blocks=[TextBlock(text="?"), ImageBlock(url="https://a/b.png")]),
        ChatMessage(
            role="assistant",
            blocks=[
                ThinkingBlock(content="Hm."),
                ToolCallBlock(tool_call_id="c0", tool_name="f", tool_kwargs={"a": 1}),
            ],
        ),
        ChatMessage(role="tool", content="one", additional_kwargs={"tool_call_id": "c0"}),
        ChatMessage(role="assistant", content="One.", additional_kwargs={"model": "m"}),
    ]
    memory.put_messages(messages)
    assert memory.get() == messages

    memory.put(ChatMessage(role="assistant", additional_kwargs={"tool_calls": [call]}))
    assert memory.get()[-1].blocks == [
        ToolCallBlock(tool_call_id="c1", tool_name="f", tool_kwargs={"a": 1})
    ]
    memory.put(ChatMessage(role="tool", content="1", additional_kwargs={"tool_call_id": "c1"}))
    memory.set(messages[:2])
    assert memory.get_all() == messages[:2]
    memory.reset()
    assert memory.get() == []


def model_that_records(inputs: list[list[ChatMessage]]) -> MockFunctionCallingLLM:
    def answer(messages: list[ChatMessage], **kwargs: object) -> ChatMessage:
        inputs.append([each.model_copy(deep=True) for each in messages])
        if messages[-1].content != "Is it warm?":
            return ChatMessage(role="assistant", content=f"Answer {len(inputs)}.")
        calls = [
            ToolCallBlock(tool_call_id=f"c{len(inputs)}{end}", tool_name="weather", tool_kwargs={})
            for end in "ab"
        ]
        return ChatMessage(role="assistant", blocks=calls)

    return MockFunctionCallingLLM(response_generator=answer, is_chat_model=True)


async def chat(memory: BaseMemory, seed: int) -> list[Any]:
    """Use a memory at random. Returns its messages after each step, and the model's inputs."""
    chance, inputs, seen = random.Random(seed), [], []
    model = model_that_records(inputs)
    engine = SimpleChatEngine.from_defaults(llm=model, memory=memory)
    for number in range(20):
        present = [*await memory.aget_all()]
        turns = [index for index, each in enumerate(present) if each.role == "user"] or [0]
        cut, rule = chance.choice(turns), ChatMessage(f"Rule {number}.", role="system")
        said = [ChatMessage("Go on."), ChatMessage("Yes.", role="assistant")]
        other = chance.choice(
            [present[:cut], present[cut:], [*present, *said], [rule, *present[cut:]], [rule], said]
        )
        history = chance.choice([None, None, [*other]])
        action = chance.choice(["agent"] * 3 + ["engine", "stream", "put", "set", "call", "reset"])
        is_async = chance.random() < 0.5
        if action == "agent":
            kind = ContextStoreAgent if isinstance(memory, ContextStoreMemory) else FunctionAgent
            agent = kind(llm=model, tools=[weather], streaming=is_async)
            question = chance.choice(["Is it warm?", "Go on."])
            await agent.run(question, chat_history=history, memory=memory)
        elif action == "engine":
            await engine.achat("Go on.", history) if is_async else engine.chat("Go on.", history)
        elif action == "stream" and is_async:  # The answer is saved in the background.
            async for _ in (await engine.astream_chat("Go on.", history)).async_response_gen():
                pass
        elif action == "stream":
            list(engine.stream_chat("Go on.", history).response_gen)
        elif action == "put":
            await memory.aput_messages(said) if is_async else memory.put_messages(said)
        elif action == "reset":
            await memory.areset() if is_async else memory.reset()
        else:
            if action == "call":  # A run was cancelled, and the app takes its call back.
                call = ToolCallBlock(tool_call_id=f"w{number}", tool_name="weather", tool_kwargs={})
                memory.put_messages([said[0], ChatMessage(role="assistant", blocks=[call])])
            await memory.aset(other) if is_async else memory.set(other)
        seen.append([*memory.get_all()])
    return [*seen, *inputs]


@pytest.mark.parametrize("seed", seeds(20))
async def test_messages_and_model_input_are_those_of_the_buffer_in_memory(
    seed: int, chat_id: str
) -> None:
    with Network(seed).store() as store:
        ours = await chat(ContextStoreMemory(chat_id, store, budget=1_000_000), seed)
    assert ours == await chat(ChatMemoryBuffer.from_defaults(token_limit=1_000_000), seed)


def test_a_conversation_above_the_budget_can_be_set(store: Store, chat_id: str) -> None:
    memory = ContextStoreMemory(chat_id, store, budget=100)
    memory.put(ChatMessage("Before."))
    messages = [ChatMessage(f"Question {number}.") for number in range(50)]
    memory.set(messages)
    window = memory.get()
    assert len(window) < 50 and window[-1] == messages[-1] and "left out" in str(window)
    memory.set(window)  # Its note is not stored.
    assert store.context(chat_id).info().last_seq == 51


async def test_requests_do_not_grow_with_the_turns(chat_id: str) -> None:
    network, counts = Network(), []
    agent = FunctionAgent(llm=model_that_records([]), tools=[weather], streaming=False)
    with network.store() as store:
        for _ in range(12):
            before = network.requests
            await agent.run("Is it warm?", memory=ContextStoreMemory(chat_id, store, budget=200))
            counts.append(network.requests - before)
    assert set(counts[1:]) == {counts[1]}


def test_the_model_gets_recalled_messages(store: Store, chat_id: str) -> None:
    chat = store.context(chat_id)
    chat.update(budget=BUDGET, policy=POLICY)
    memory = ContextStoreMemory(chat_id, store)
    for question in QUESTIONS:
        memory.put(ChatMessage(question))
    shown = memory.get()
    memory.set([ChatMessage("Hello."), *shown])

    check_recalled([[each.content for each in shown]], list(chat.history()))


def test_a_note_stands_for_an_erased_question(store: Store, chat_id: str) -> None:
    memory = ContextStoreMemory(chat_id, store)
    memory.put_messages([ChatMessage("secret"), ChatMessage("Yes.", role="assistant")])
    store.context(chat_id).erase_message(1)

    assert [each.content for each in memory.get()] == ["[erased]", "Yes."]
