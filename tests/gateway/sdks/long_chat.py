"""`long_chat.py FRAMEWORK MODE MODEL QUESTION...`: holds one chat, and prints each answer as JSON.

Nothing here knows the store. The URL and the key are in OPENAI_BASE_URL and OPENAI_API_KEY. MODE
is the framework's one setting for state: `previous`, `conversation`, or `history` for none.
"""

import asyncio
import json
import sys
from collections.abc import Awaitable, Callable

from openai import OpenAI

INSTRUCTIONS = "Answer in one short sentence."
Ask = Callable[[str, bool], Awaitable[str]]
"""Takes a question, and whether to stream its answer."""


def weather(city: str) -> str:
    """The weather in a city."""
    return f"Rain in {city}"


def agent_framework(mode: str, model: str) -> Ask:
    from agent_framework import Agent
    from agent_framework.openai import OpenAIChatClient

    agent = Agent(OpenAIChatClient(model=model), instructions=INSTRUCTIONS, tools=[weather])
    session = agent.create_session()

    async def ask(question: str, stream: bool) -> str:
        if stream:
            return "".join(
                [each.text async for each in agent.run(question, session=session, stream=True)]
            )
        return (await agent.run(question, session=session)).text

    return ask


def openai_agents(mode: str, model: str) -> Ask:
    from agents import Agent, Runner, function_tool, set_tracing_disabled

    set_tracing_disabled(True)
    agent = Agent(name="A", model=model, instructions=INSTRUCTIONS, tools=[function_tool(weather)])
    history: list = []
    state = {"auto_previous_response_id": True} if mode == "previous" else {}
    if mode == "conversation":
        state = {"conversation_id": OpenAI().conversations.create().id}

    async def ask(question: str, stream: bool) -> str:
        asked = [*history, {"role": "user", "content": question}]
        if stream:
            result = Runner.run_streamed(agent, asked, **state)
            async for _ in result.stream_events():
                pass
        else:
            result = await Runner.run(agent, asked, **state)
        if mode == "history":
            history[:] = result.to_input_list()
        if mode == "previous":
            state["previous_response_id"] = result.last_response_id
        return result.final_output

    return ask


def pydantic_ai(mode: str, model: str) -> Ask:
    from pydantic_ai import Agent
    from pydantic_ai.models.openai import OpenAIResponsesModel

    settings = {"openai_previous_response_id": "auto"} if mode == "previous" else {}
    agent = Agent(
        OpenAIResponsesModel(model),
        instructions=INSTRUCTIONS,
        tools=[weather],
        model_settings=settings,
    )
    history: list = []

    async def ask(question: str, stream: bool) -> str:
        if stream:
            async with agent.run_stream(question, message_history=history) as result:
                answer = await result.get_output()
        else:
            result = await agent.run(question, message_history=history)
            answer = result.output
        history[:] = result.all_messages()
        return answer

    return ask


def langchain(mode: str, model: str) -> Ask:
    from langchain.agents import create_agent
    from langchain_openai import ChatOpenAI

    history: list = []

    async def ask(question: str, stream: bool) -> str:
        chat = ChatOpenAI(model=model, use_previous_response_id=True, streaming=stream)
        agent = create_agent(chat, [weather], system_prompt=INSTRUCTIONS)
        history[:] = (await agent.ainvoke({"messages": [*history, ("user", question)]}))["messages"]
        return history[-1].text

    return ask


async def main(framework: str, mode: str, model: str, *questions: str) -> None:
    frameworks = agent_framework, openai_agents, pydantic_ai, langchain
    ask = {each.__name__: each for each in frameworks}[framework](mode, model)
    answers = [await ask(question, number % 2 == 1) for number, question in enumerate(questions)]
    print(json.dumps(answers))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
