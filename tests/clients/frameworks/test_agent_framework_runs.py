"""Runs of Microsoft's Agent Framework: the same as with its own history, and within the budget."""

import json
import random
import re
from pathlib import Path
from typing import Any

import pytest
from agent_framework import Agent, Content, ContextProvider, FileHistoryProvider, Message, tool
from agent_framework.exceptions import ChatClientException
from agent_framework.openai import OpenAIChatClient, OpenAIChatCompletionClient
from evicted_secret import BUDGET, POLICY, QUESTIONS, check_recalled
from network import Network, seeds
from scripted_openai import LONG, ScriptedOpenAI

from contextstore import AsyncStore
from contextstore.frameworks.agent_framework import ContextStoreHistoryProvider

PNG = "data:image/png;base64,iVBORw0KGgo="


def weather() -> str:
    """The weather."""
    return LONG


def silent() -> str:
    """Returns nothing."""
    return ""


def broken() -> str:
    """Fails."""
    raise ConnectionError


@tool(approval_mode="always_require")
def refund() -> str:
    """Pays."""
    return "Paid."


def build_agent(
    provider: ScriptedOpenAI, history: Any, client: Any = OpenAIChatCompletionClient
) -> Any:
    return Agent(
        client(model="gpt-5.5", async_client=provider.client),
        tools=[weather, silent, broken, refund],
        context_providers=[history],
        default_options={"store": False},
        require_per_service_call_history_persistence=True,
    )


async def play(seed: int, history: Any, chat_id: str) -> list[Any]:
    """Do generated runs. Returns what the app and the model saw after each."""
    choose, provider = random.Random(seed), ScriptedOpenAI(seed)
    client = OpenAIChatClient if seed % 4 >= 2 else OpenAIChatCompletionClient
    agent = build_agent(provider, history, client)
    session = agent.create_session(session_id=chat_id)
    seen: list[Any] = []
    requests: list[Content] = []
    for number, operation in enumerate(choose.choices(["run", "run", "stream", "fail"], k=10)):
        # The framework's own history takes repeated words for a retry, so each question is new.
        contents = [f"Question {number}", Content.from_uri(PNG)][: choose.randint(1, 2)]
        if requests:
            contents = [
                each.to_function_approval_response(choose.random() < 0.5) for each in requests
            ]
        question = Message("user", contents, message_id=choose.choice((None, f"m-{number}")))
        provider.is_failing = operation == "fail" and not requests
        try:
            if operation == "stream" and client is OpenAIChatCompletionClient:
                response = await agent.run(
                    question, session=session, stream=True
                ).get_final_response()
            else:
                response = await agent.run(question, session=session)
            requests = response.user_input_requests
        except ChatClientException:
            if isinstance(history, FileHistoryProvider):  # Ours stores a question before the call.
                await history.save_messages(chat_id, [question])
        messages = await history.get_messages(chat_id, state=session.state.get(history.source_id))
        seen += [operation, provider.inputs[:], [plain(each) for each in messages]]
        provider.inputs[:] = [[] for _ in provider.inputs]
    return seen


def plain(message: Message) -> Any:
    """A message without the random ids that the framework gives."""
    return json.loads(re.sub(r"[0-9a-f]{32}", "id", json.dumps(message.to_dict())))


@pytest.mark.parametrize("seed", seeds(20))
@pytest.mark.filterwarnings("ignore:.*FILE_HISTORY")
async def test_generated_runs_do_the_same_as_with_files(
    seed: int, chat_id: str, tmp_path: Path
) -> None:
    expected = await play(seed, FileHistoryProvider(tmp_path, source_id="history"), chat_id)
    async with Network(seed).async_store() as store:
        history = ContextStoreHistoryProvider(store, budget=1_000_000, source_id="history")
        found = await play(seed, history, chat_id)
    for ours, theirs in zip(found, expected, strict=True):
        assert ours == theirs


async def test_requests_do_not_grow_with_the_turns(chat_id: str) -> None:
    network, counts = Network(), []
    async with network.async_store() as store:
        agent = build_agent(
            ScriptedOpenAI(steps=1), ContextStoreHistoryProvider(store, budget=1000)
        )
        for _ in range(20):
            before = network.requests
            await agent.run("Go on.", session=agent.create_session(session_id=chat_id))
            counts.append(network.requests - before)
    assert max(counts[10:]) <= max(counts[:10])


async def test_the_budget_holds_inside_a_run(async_store: AsyncStore, chat_id: str) -> None:
    provider = ScriptedOpenAI(steps=12)
    agent = build_agent(provider, ContextStoreHistoryProvider(async_store, budget=2000))
    for question in ("Is it warm?", "And tomorrow? " * 300):
        await agent.run(question, session=agent.create_session(session_id=chat_id))
        assert question in str(provider.inputs[-1])
    assert 1500 < max(await provider.tokens(async_store)) <= 2000
    assert all(f"c{at}-0" in str(provider.inputs[at][-2]) for at in range(1, 13))


async def test_a_call_has_a_result_after_the_model_failed_inside_a_run(
    async_store: AsyncStore, chat_id: str
) -> None:
    provider = ScriptedOpenAI(steps=1)

    def weather() -> str:
        """The weather."""
        provider.is_failing = len(provider.inputs) == 1
        return "Warm."

    agent = build_agent(provider, ContextStoreHistoryProvider(async_store))
    agent.default_options["tools"] = [tool(weather)]
    session = agent.create_session(session_id=chat_id)
    with pytest.raises(ChatClientException):
        await agent.run("Is it warm?", session=session)
    await agent.run("Are you there?", session=session)
    for given in provider.inputs[2:]:
        assert [each["role"] for each in given[:4]] == ["user", "assistant", "tool", "user"]


async def test_each_call_of_the_model_is_counted_once(
    async_store: AsyncStore, chat_id: str
) -> None:
    agent = build_agent(ScriptedOpenAI(steps=2), ContextStoreHistoryProvider(async_store))
    await agent.run("Is it warm?", session=agent.create_session(session_id=chat_id))
    usage = (await async_store.context(chat_id).info()).usage["gpt-5.5"]
    assert (usage["input_tokens"], usage["output_tokens"]) == (300, 30)


async def test_an_agent_must_save_each_call(async_store: AsyncStore) -> None:
    agent = build_agent(ScriptedOpenAI(), ContextStoreHistoryProvider(async_store))
    agent.require_per_service_call_history_persistence = False
    with pytest.raises(ValueError, match="require_per_service_call_history_persistence=True"):
        await agent.run("Is it warm?")


async def test_a_repeated_run_stores_one_question_and_one_answer(
    async_store: AsyncStore, chat_id: str
) -> None:
    provider, history = ScriptedOpenAI(steps=0), ContextStoreHistoryProvider(async_store)
    agent, question = build_agent(provider, history), Message("user", ["Well?"], message_id="m")
    provider.is_failing = True
    with pytest.raises(ChatClientException):
        await agent.run(question, session=agent.create_session(session_id=chat_id))
    for _ in range(2):
        await agent.run(question, session=agent.create_session(session_id=chat_id))
    assert [given[-1]["role"] for given in provider.inputs] == ["user"] * 3
    assert [each.text for each in await history.get_messages(chat_id)] == ["Well?", "Yes."]


async def test_the_model_gets_each_source_of_messages_once(
    async_store: AsyncStore, chat_id: str
) -> None:
    class Facts(ContextProvider):
        async def before_run(self, *, context: Any, **others: Any) -> None:
            context.extend_messages(self, [Message("user", ["A fact."])])

    provider = ScriptedOpenAI(steps=0)
    agent = build_agent(provider, ContextStoreHistoryProvider(async_store))
    agent.context_providers.append(Facts("facts"))
    agent.default_options["instructions"] = "Be brief."
    await async_store.context(chat_id).append({"role": "user", "content": "From another SDK."})
    await agent.run("Well?", session=agent.create_session(session_id=chat_id))
    texts = [each["content"] for each in provider.inputs[0]]
    assert texts == ["Be brief.", "From another SDK.", "A fact.", "Well?"]


async def test_the_model_gets_recalled_messages(async_store: AsyncStore, chat_id: str) -> None:
    provider = ScriptedOpenAI(steps=0)
    history = ContextStoreHistoryProvider(async_store, budget=BUDGET, policy=POLICY)
    agent = build_agent(provider, history)
    agent.default_options["tools"] = []
    for question in QUESTIONS:
        await agent.run(question, session=agent.create_session(session_id=chat_id))
    stored = [each async for each in async_store.context(chat_id).history()]
    check_recalled(provider.inputs[-1:], stored)
