"""A worker of an app whose agent runs inside `respond`, by a recipe of the manual.

It needs the real frameworks. Its arguments are a framework and a model. Each line of its input is a
list with one job, and it prints a list with the outcome.
"""

import asyncio
import json
import os
import sys
from collections.abc import Awaitable, Callable
from functools import cache
from pathlib import Path
from typing import Any, NamedTuple

from contextstore import AsyncStore, Decision, Store, Withdrawn
from contextstore.core.leases import when_parent_stops

INSTRUCTIONS = "You help people with their orders."
STEP_BUDGET = 4_000


def note(event: str) -> None:
    with Path(os.environ["TOOL_LOG"]).open("a") as log:
        print(event, file=log)


async def track(order: str) -> str:
    """Say where an order is."""
    note(f"track {order}")
    if order == "secret":
        raise Withdrawn("That's not fit to show.")
    if order == "slow":
        stopped = asyncio.Event()
        with when_parent_stops(stopped.set):
            await stopped.wait()
        await asyncio.sleep(0.1)  # A cancellation would arrive here.
    return f"{order} is in Oslo." + " It rains there." * 300 * order.startswith("long")


async def refund(order: str) -> str:
    """Pay an order back."""
    note(f"refund {order}")
    return f"{order} is refunded."


class App(NamedTuple):
    names: dict[str, Any]
    """What the recipe needs, such as `agent`."""
    ask_alone: Callable[[str], Awaitable[object]]
    """Answers the next question with the framework's own memory, and without the store."""
    run_with_adapter: Callable[[AsyncStore, str], Awaitable[object]]
    """Runs the agent with the store's adapter for the chat with this id."""


def pydantic_ai(model: str, fits: bool) -> App:
    from pydantic_ai import Agent, DeferredToolRequests, Tool

    from context_windows.frameworks.pydantic_ai import WindowCapability
    from contextstore.frameworks.pydantic_ai import ContextStoreHistory

    agent = Agent(
        ("anthropic:" if "claude" in model else "openai:") + model,
        system_prompt=INSTRUCTIONS,
        tools=[track, Tool(refund, requires_approval=True)],
        output_type=[str, DeferredToolRequests],
        capabilities=[WindowCapability(budget=STEP_BUDGET)] if fits else [],
        model_settings={"thinking": True},
    )
    history: list[Any] = []

    async def ask_alone(question: str) -> None:
        async with agent.run_stream_events(question, message_history=history) as events:
            history.extend([each async for each in events][-1].result.new_messages())

    async def run_with_adapter(store: AsyncStore, chat_id: str) -> None:
        await agent.run("Where?", capabilities=[ContextStoreHistory(chat_id, store)])

    def nesting(_: str) -> Any:
        async def research(request: str) -> str:
            """Find something out."""
            return str((await agent.run(request)).output)

        return Agent(agent.model, tools=[research])

    return App({"agent": agent, "nesting": nesting}, ask_alone, run_with_adapter)


def langgraph(model: str, fits: bool) -> App:
    from langchain.agents import create_agent
    from langchain.agents.middleware import HumanInTheLoopMiddleware, SummarizationMiddleware
    from langchain.chat_models import init_chat_model

    from context_windows.frameworks.langchain import WindowMiddleware
    from contextstore.frameworks.langchain_agents import ContextStoreWindow

    middleware: list[Any] = [HumanInTheLoopMiddleware({"refund": True})]
    middleware += [WindowMiddleware(budget=STEP_BUDGET)] if fits else []
    thinking = {"thinking": {"type": "adaptive"}} if "claude" in model else {"reasoning": {}}
    chat_model = init_chat_model(model, **thinking)
    agent = create_agent(
        chat_model, [track, refund], system_prompt=INSTRUCTIONS, middleware=middleware
    )
    history: list[Any] = []

    async def ask_alone(question: str) -> None:
        state = {"messages": [*history, ("user", question)]}
        async for mode, event in agent.astream(state, stream_mode=["messages", "values"]):
            if mode == "values":
                history[:] = event["messages"]

    async def run_with_adapter(_store: AsyncStore, chat_id: str) -> None:
        with Store() as store:
            stored = create_agent(chat_model, middleware=[ContextStoreWindow(store)])
            await stored.ainvoke({"messages": ["Where?"]}, {"configurable": {"thread_id": chat_id}})

    def summarizing() -> Any:
        summaries = SummarizationMiddleware(
            chat_model, trigger=("messages", 3), keep=("messages", 1)
        )
        return create_agent(chat_model, middleware=[summaries])

    def delegating(kind: str) -> Any:
        """Return a graph whose inner agent needs an approval. Its checkpoints are in the store."""
        from deepagents import create_deep_agent
        from langgraph.graph import START, MessagesState, StateGraph

        from contextstore.frameworks.langgraph import ContextStoreSaver

        saver, tools = ContextStoreSaver(Store()), [track, refund]
        mode = "per_call" if kind == "per_call" else "batched"
        asks = HumanInTheLoopMiddleware({"refund": True}, interrupt_mode=mode)
        inner = create_agent(chat_model, tools, middleware=[asks])
        if kind == "node":
            graph = StateGraph(MessagesState).add_node("clerk", inner).add_edge(START, "clerk")
            return graph.compile(checkpointer=saver)
        clerk: Any = {"name": "clerk", "description": "Refunds."}
        clerk |= {"runnable": inner} if kind == "per_call" else {"system_prompt": "Refund."}
        options: Any = {"subagents": [clerk], "interrupt_on": {"refund": True}}
        return create_deep_agent(chat_model, tools, checkpointer=saver, **options)

    def nesting(kind: str) -> Any:
        from langgraph.graph import START, MessagesState, StateGraph
        from langgraph.prebuilt import ToolNode, tools_condition

        async def research(request: str) -> str:
            """Find something out."""
            return str((await agent.ainvoke({"messages": [request]}))["messages"][-1].text)

        async def think(state: MessagesState) -> Any:
            return {
                "messages": [await chat_model.bind_tools([research]).ainvoke(state["messages"])]
            }

        graph = StateGraph(MessagesState).add_edge(START, "think")
        if kind == "agent":
            return graph.add_node("think", create_agent(chat_model, [research])).compile()
        graph.add_node(think).add_node("act", ToolNode([research])).add_edge("act", "think")
        graph.add_conditional_edges(
            "think", tools_condition, {"tools": "act", "__end__": "__end__"}
        )
        return graph.compile()

    names = {"agent": agent, "asking": asking_graph(), "summarizing": summarizing}
    names |= {"delegating": delegating, "nesting": nesting}
    return App(names, ask_alone, run_with_adapter)


@cache  # Its checkpointer has to outlast a job.
def asking_graph() -> Any:
    from langgraph.checkpoint.memory import InMemorySaver
    from langgraph.config import get_stream_writer
    from langgraph.graph import START, MessagesState, StateGraph
    from langgraph.types import interrupt

    def greet(state: MessagesState) -> Any:
        get_stream_writer()({"step": 1})
        return {"messages": [("ai", f"I have read {len(state['messages'])}.")]}

    def look(state: MessagesState) -> Any:
        order = interrupt("Which order?")
        return {"messages": [("user", order), ("ai", f"{order} is in Oslo.")]}

    graph = StateGraph(MessagesState).add_sequence([greet, look]).add_edge(START, "greet")
    return graph.compile(checkpointer=InMemorySaver())


def openai_agents(model: str, fits: bool) -> App:
    from agents import Agent, RunConfig, Runner, function_tool, set_tracing_disabled

    from context_windows.frameworks.openai_agents import WindowFilter
    from contextstore.frameworks.openai_agents import ContextStoreSession

    set_tracing_disabled(True)
    tools = [function_tool(track), function_tool(refund, needs_approval=True)]
    agent = Agent("Support", model=model, instructions=INSTRUCTIONS, tools=tools)
    config = RunConfig(call_model_input_filter=WindowFilter(budget=STEP_BUDGET))
    history: list[Any] = []

    async def ask_alone(question: str) -> None:
        run = Runner.run_streamed(agent, [*history, {"role": "user", "content": question}])
        async for _ in run.stream_events():
            pass
        history[:] = run.to_input_list()

    async def run_with_adapter(store: AsyncStore, chat_id: str) -> None:
        await Runner.run(agent, "Where?", session=ContextStoreSession(chat_id, store))

    def nesting(_: str) -> Any:
        @function_tool
        async def research(request: str) -> str:
            """Find something out."""
            run = Runner.run_streamed(agent, request)
            async for _ in run.stream_events():
                pass
            return str(run.final_output)

        return Agent("Outer", model=model, tools=[research])

    names = {"agent": agent, "options": {"run_config": config}, "nesting": nesting}
    return App(names, ask_alone, run_with_adapter)


def google_adk(model: str, fits: bool) -> App:
    from google.adk.agents import LlmAgent, SequentialAgent
    from google.adk.agents.run_config import RunConfig, StreamingMode
    from google.adk.runners import InMemoryRunner
    from google.adk.tools import AgentTool, LongRunningFunctionTool
    from google.genai import types

    from contextstore.frameworks.google_adk import ContextStoreSessionService

    async def refund(order: str) -> None:
        """Pay an order back."""

    tools = [track, LongRunningFunctionTool(refund)]
    agent = LlmAgent(name="support", model=model, instruction=INSTRUCTIONS, tools=tools)
    runner = InMemoryRunner(agent)
    runner.auto_create_session = True

    async def ask_alone(question: str) -> None:
        config = RunConfig(streaming_mode=StreamingMode.SSE)
        message = types.UserContent(question)
        run = runner.run_async(user_id="u", session_id="s", new_message=message, run_config=config)
        async for _ in run:
            pass

    async def run_with_adapter(store: AsyncStore, chat_id: str) -> None:
        service = ContextStoreSessionService(store)
        await service.create_session(app_name="app", user_id="u", session_id=chat_id)

    def workflow() -> Any:
        checker = LlmAgent(name="checker", model=model)
        return SequentialAgent(name="workflow", sub_agents=[agent, checker])

    def nesting(kind: str) -> Any:
        inner: Any = {"name": "research", "description": "Finds out.", "model": model}
        if kind == "agent":
            clerk = LlmAgent(**inner, tools=[track], mode="single_turn")
            return LlmAgent(name="outer", model=model, sub_agents=[clerk])
        return LlmAgent(
            name="outer", model=model, tools=[AgentTool(LlmAgent(**inner, tools=[track]))]
        )

    return App(
        {"agent": agent, "workflow": workflow, "nesting": nesting}, ask_alone, run_with_adapter
    )


APPS = {each.__name__: each for each in (pydantic_ai, langgraph, openai_agents, google_adk)}


async def do(store: AsyncStore, job: dict[str, Any]) -> dict[str, Any]:
    framework, model = sys.argv[1:]
    app = APPS[framework](model, job.get("fits", False))
    if "alone" in job:
        for question in job["alone"]:
            await app.ask_alone(question)
        return {}
    names = {**app.names, "refund": refund, "store": store, "chat_id": job["chat"]}
    names["ask_with_adapter"] = lambda window: app.run_with_adapter(store, job["chat"])
    exec(job["code"], names)
    question = Decision(*job["decision"]) if "decision" in job else job["question"]
    chat = store.context(job["chat"], model=model)
    reply = await chat.respond(question, names[job.get("ask", "ask")], format=job["format"])
    streamed = b"".join([chunk async for chunk in reply.sse()]) if "streams" in job else None
    answer = await reply.result()
    return {
        **({} if streamed is None else {"streamed": streamed.decode()}),
        "text": answer.text,
        "ending": answer.ending,
        "error": answer.error and repr(answer.error),
        "undecided": [call.id for call in answer.undecided],
    }


async def main() -> None:
    async with AsyncStore() as store:
        while line := await asyncio.to_thread(sys.stdin.readline):
            outcomes = [await do(store, job) for job in json.loads(line)]
            print(json.dumps(outcomes), flush=True)


if __name__ == "__main__":
    asyncio.run(main())
