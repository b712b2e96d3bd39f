"""A chat with tools and reasoning that outgrows its window, in the framework that is named.

The test gives it a strict provider, which rejects what the real ones reject.
"""

import asyncio
import json
import sys
import uuid
from collections.abc import Awaitable, Callable
from typing import Any, TypeAlias

from contextstore import AsyncStore, Store

QUESTIONS = 7
BUDGET = 400
LATER_QUESTIONS = 5
OPTIONS: Any = {"strategy": "last_n", "config": {"identifiers": True, "compress": "json"}}
"""The policy of the later questions."""

Ask: TypeAlias = Callable[[str], Awaitable[Any]]


def weather(city: str) -> str:
    """The weather in a city."""
    return json.dumps({"city": city, "degrees": 21, "sky": "The sun shines. " * 8}, indent=4)


def openai_agents(chat_id: str, store: AsyncStore) -> Ask:
    from agents import Agent, RunConfig, Runner, function_tool, set_tracing_disabled

    from contextstore.frameworks.openai_agents import ContextStoreSession

    set_tracing_disabled(True)
    session = ContextStoreSession(chat_id, store, budget=BUDGET, model="gpt-5.5")
    agent = Agent("a", model="gpt-5.5", tools=[function_tool(weather)])
    config = RunConfig(call_model_input_filter=session.fit)
    return lambda question: Runner.run(agent, question, session=session, run_config=config)


def pydantic_ai(chat_id: str, store: AsyncStore) -> Ask:
    from pydantic_ai import Agent

    from contextstore.frameworks.pydantic_ai import ContextStoreHistory

    history = ContextStoreHistory(chat_id, store, budget=BUDGET, model="gpt-5.5")
    agent = Agent("openai-responses:gpt-5.5", tools=[weather])

    async def ask(question: str) -> None:
        await agent.run(question, message_history=await history.load(), capabilities=[history])

    return ask


def agent_framework(chat_id: str, store: AsyncStore) -> Ask:
    from agent_framework import Agent
    from agent_framework.openai import OpenAIChatCompletionClient

    from contextstore.frameworks.agent_framework import ContextStoreHistoryProvider

    history = ContextStoreHistoryProvider(store, budget=BUDGET, model="gpt-5.5")
    client = OpenAIChatCompletionClient(model="gpt-5.5")
    agent = Agent(client, tools=[weather], context_providers=[history])
    return lambda question: agent.run(question, session=agent.create_session(session_id=chat_id))


def google_adk(chat_id: str, store: AsyncStore) -> Ask:
    from google.adk.agents import LlmAgent
    from google.adk.runners import Runner
    from google.genai import types

    from contextstore.frameworks.google_adk import ContextStoreSessionService

    agent = LlmAgent(name="a", model="gemini-3.8-flash", tools=[weather])
    service = ContextStoreSessionService(store, budget=BUDGET)
    runner = Runner(agent=agent, app_name="a", session_service=service, auto_create_session=True)

    async def ask(question: str) -> None:
        message = types.UserContent(question)
        async for _ in runner.run_async(user_id="u", session_id=chat_id, new_message=message):
            pass

    return ask


def langgraph(chat_id: str, store: AsyncStore) -> Ask:
    from langchain.agents import create_agent

    from contextstore.frameworks.langchain_agents import ContextStoreWindow
    from contextstore.frameworks.langgraph import ContextStoreSaver

    saver = ContextStoreSaver(Store())
    window = ContextStoreWindow(Store(), budget=BUDGET, model="gpt-5.5")
    agent = create_agent("openai:gpt-5.5", tools=[weather], middleware=[window], checkpointer=saver)
    thread: Any = {"configurable": {"thread_id": chat_id}}

    def ask(question: str) -> Awaitable[Any]:
        return agent.ainvoke({"messages": [{"role": "user", "content": question}]}, thread)

    return ask


def llama_index(chat_id: str, store: AsyncStore) -> Ask:
    from llama_index.core.agent.workflow import FunctionAgent
    from llama_index.core.tools import FunctionTool
    from llama_index.llms.openai import OpenAI

    from contextstore.frameworks.llama_index import ContextStoreMemory

    memory = ContextStoreMemory(chat_id, Store(), budget=BUDGET, model="gpt-5.2")
    agent = FunctionAgent(llm=OpenAI("gpt-5.2"), tools=[FunctionTool.from_defaults(weather)])

    async def ask(question: str) -> None:
        await agent.run(question, memory=memory)

    return ask


FRAMEWORKS = {
    make.__name__: make
    for make in (openai_agents, pydantic_ai, agent_framework, google_adk, langgraph, llama_index)
}


async def main() -> None:
    async with AsyncStore() as store:
        ask = FRAMEWORKS[sys.argv[1]](uuid.uuid4().hex, store)
        known = {each.id async for each in store.list()}
        for number in range(QUESTIONS):
            await ask(f"Is it warm in the town {number}?")
        async for each in store.list():
            if each.id not in known:
                await store.context(each.id).update(policy=OPTIONS)
        for number in range(LATER_QUESTIONS):
            await ask(f"Is it warm at the station WS-10{number}?")


if __name__ == "__main__":
    asyncio.run(main())
