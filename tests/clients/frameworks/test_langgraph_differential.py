"""Graphs with ContextStoreSaver and ContextStoreWindow behave as they do with InMemorySaver."""

import asyncio
import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Annotated, Any, TypedDict

import pytest
from chat_model import ScriptedModel
from deepagents import create_deep_agent
from langchain.agents import create_agent
from langchain.agents.middleware import (
    AgentMiddleware,
    ClearToolUsesEdit,
    ContextEditingMiddleware,
    SummarizationMiddleware,
)
from langchain_core.messages import BaseMessage, HumanMessage, RemoveMessage
from langgraph.channels.delta import DeltaChannel
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.graph.message import REMOVE_ALL_MESSAGES
from langgraph.types import Command, Send, StateSnapshot, interrupt
from network import Network, seeds

from contextstore.frameworks import langchain_agents
from contextstore.frameworks.langgraph import ContextStoreSaver

STEPS = 14
BUDGET = 1_000_000


class ContextStoreWindow(AgentMiddleware):
    """Changes nothing, but adds the same nodes to a graph as the real one."""

    def trim(self, messages: Sequence[BaseMessage]) -> Sequence[BaseMessage]:
        return messages

    def before_agent(self, state: Any, runtime: Any) -> None:
        pass

    def after_agent(self, state: Any, runtime: Any) -> None:
        pass


def find(topic: str) -> str:
    """Look something up."""
    return f"Found {topic}."


def confirm(topic: str) -> str:
    """Ask the user."""
    return f"The user says {interrupt(topic)}."


def agent(model: Any, window: Any, saver: Any, *before: AgentMiddleware) -> Any:
    helper = create_agent(model, [find, confirm], middleware=[window])

    def task(description: str, subagent_type: str) -> str:
        """Let a sub-agent work."""
        return helper.invoke({"messages": [HumanMessage(description)]})["messages"][-1].text

    tools = [find, confirm, task]
    return create_agent(model, tools, middleware=[*before, window], checkpointer=saver)


def summarizing_agent(model: Any, window: Any, saver: Any) -> Any:
    summaries = SummarizationMiddleware(model, trigger=("messages", 6), keep=("messages", 2))
    return agent(model, window, saver, summaries)


def clearing_agent(model: Any, window: Any, saver: Any) -> Any:
    """Its model gets other messages than its state has."""
    edits = [ClearToolUsesEdit(trigger=1, keep=1)]
    return agent(model, window, saver, ContextEditingMiddleware(edits=edits))


def deep_agent(model: Any, window: Any, saver: Any) -> Any:
    helper = {"name": "helper", "description": "Helps.", "system_prompt": "Help."}
    return create_deep_agent(
        model,
        [find, confirm],
        middleware=[window],
        subagents=[{**helper, "tools": [find, confirm], "middleware": [window]}],
        checkpointer=saver,
    )


def joined(notes: list[str], writes: Sequence[list[str]]) -> list[str]:
    return [*notes, *(note for write in writes for note in write)]


class Notes(MessagesState):
    notes: Annotated[list[str], DeltaChannel(joined, snapshot_frequency=5)]


class Visits(TypedDict):
    visits: Annotated[list[str], DeltaChannel(joined, snapshot_frequency=3)]


def own_graph(model: Any, window: Any, saver: Any) -> Any:
    """Parallel tasks whose order matters, and a subgraph that remembers earlier turns."""
    inner = StateGraph(Visits).add_node("visit", lambda state: {"visits": ["seen"]})
    visitor = inner.add_edge(START, "visit").compile(checkpointer=True)

    def spread(state: Notes) -> list[Send]:
        words = state["messages"][-1].text.split(".")[0].split() if state["messages"] else []
        return [Send("note", word) for word in ["first", *words]]

    def answer(state: Notes) -> dict[str, Any]:
        visits = visitor.invoke({"visits": ["came"]})["visits"]
        said = model.invoke([*window.trim(state["messages"]), HumanMessage(str(visits))])
        return {"messages": [said], "notes": ["answered"]}

    builder = StateGraph(Notes).add_node(answer).add_conditional_edges(START, spread)
    builder.add_node("note", lambda word: {"notes": [confirm(word) if word == "confirm" else word]})
    return builder.add_edge("note", "answer").compile(checkpointer=saver)


GRAPHS = [agent, summarizing_agent, clearing_agent, deep_agent, own_graph]


@dataclass
class App:
    """Uses one thread of a graph. Two apps with equal seeds do the same."""

    graph: Any
    model: ScriptedModel
    thread_id: str
    chance: random.Random

    @property
    def thread(self) -> Any:
        return {"configurable": {"thread_id": self.thread_id}}

    async def step(self, number: int) -> Any:
        """Do something, and return all that can be observed."""
        self.model.inputs.clear()
        state = await self.call("get_state", self.thread)
        if state.interrupts:
            action = self.resume
        elif len(state.values.get("messages", ())) < 2:
            action = self.ask
        else:
            changes = [self.edit, self.remove, self.clear, self.replay, self.branch, self.delete]
            action = self.chance.choices([self.ask, *changes], [9, 2, 2, 1, 3, 2, 1])[0]
        result = await action(state, number)
        after = await self.call("get_state", self.thread)
        return action.__name__, plain(result), plain(after), sorted(self.model.inputs)

    async def ask(self, state: StateSnapshot, number: int) -> Any:
        tools = self.chance.choice(["", "", "find find", "find confirm", "task", "task task find"])
        text = f"Use {tools}. {number}" if tools else "Go on."
        self.model.delegated = self.chance.choice(
            ["find", "confirm"] if tools == "task" else ["find"]
        )
        blocks = [{"type": "text", "text": text, "cache_control": {"type": "ephemeral"}}]
        # With a name, the unnamed questions would be a second speaker's, and all would get labels.
        question = HumanMessage(self.chance.choice([text, blocks]))
        return await self.run({"messages": [question]}, self.thread)

    async def resume(self, state: StateSnapshot, number: int) -> Any:
        answers = {each.id: f"yes {number}" for each in state.interrupts}
        return await self.run(Command(resume=answers), self.thread)

    async def edit(self, state: StateSnapshot, number: int) -> None:
        old = self.chance.choice(state.values["messages"])
        await self.update(self.thread, old.model_copy(update={"content": f"Edit {number}."}))

    async def remove(self, state: StateSnapshot, number: int) -> None:
        """Remove a message, with the results of its calls."""
        messages = state.values["messages"]
        old = self.chance.choice([each for each in messages if each.type != "tool"])
        calls = [call["id"] for call in old.tool_calls] if old.type == "ai" else []
        results = [each for each in messages if each.type == "tool" and each.tool_call_id in calls]
        await self.update(self.thread, *[RemoveMessage(each.id) for each in (old, *results)])

    async def clear(self, state: StateSnapshot, number: int) -> None:
        await self.update(self.thread, RemoveMessage(REMOVE_ALL_MESSAGES), HumanMessage("Again."))

    async def replay(self, state: StateSnapshot, number: int) -> Any:
        # With the durability "exit", a thread may begin with an empty checkpoint that cannot run.
        past = [each for each in await self.history() if each.metadata["step"] >= -1]
        return await self.run(None, self.chance.choice(past).config)

    async def branch(self, state: StateSnapshot, number: int) -> Any:
        """Ask another question after an earlier turn."""
        ends = [each for each in await self.history() if not each.next] or [state]
        question = {"messages": [HumanMessage(f"Instead {number}.")]}
        return await self.run(question, self.chance.choice(ends).config)

    async def delete(self, state: StateSnapshot, number: int) -> None:
        await self.graph.checkpointer.adelete_thread(self.thread_id)

    async def run(self, given: Any, config: Any) -> Any:
        durability = self.chance.choice(["async", "async", "sync", "exit"])
        return await self.call("invoke", given, config, durability=durability)

    async def update(self, config: Any, *messages: BaseMessage) -> None:
        last = "answer" if "answer" in self.graph.nodes else "ContextStoreWindow.after_agent"
        await self.call("update_state", config, {"messages": list(messages)}, as_node=last)

    async def history(self) -> list[StateSnapshot]:
        if self.chance.random() < 0.5:
            return [each async for each in self.graph.aget_state_history(self.thread, limit=12)]
        return list(self.graph.get_state_history(self.thread, limit=12))

    async def call(self, method: str, *arguments: Any, **named: Any) -> Any:
        """Call a method of the graph, or its twin for asyncio."""
        if self.chance.random() < 0.5:
            return await getattr(self.graph, "a" + method)(*arguments, **named)
        return await asyncio.to_thread(getattr(self.graph, method), *arguments, **named)


def plain(value: Any) -> Any:
    """The value without its random ids."""
    if isinstance(value, StateSnapshot):
        asked = [each.value for each in value.interrupts]
        return plain(value.values), value.next, asked, (value.metadata or {}).get("step")
    if isinstance(value, BaseMessage):
        # Deep Agents puts a sub-agent's namespace, with a task's id, into the artifact.
        return value.model_dump(exclude={"id": True, "artifact": {"checkpoint_ns"}})
    if isinstance(value, dict):  # Parallel tasks interrupt in the order in which they get there.
        return {
            name: sorted(each.value for each in inner) if name == "__interrupt__" else plain(inner)
            for name, inner in value.items()
        }
    return [plain(each) for each in value] if isinstance(value, list) else value


@pytest.mark.parametrize("seed", seeds(10))
@pytest.mark.parametrize("make", GRAPHS)
async def test_state_and_model_input_are_those_of_the_saver_in_memory(
    make: Callable[..., Any], seed: int, chat_id: str
) -> None:
    def app(window: Any, saver: Any) -> App:
        model, chance = ScriptedModel(inputs=[]), random.Random(f"{make.__name__} {seed}")
        return App(make(model, window, saver), model, chat_id, chance)

    with Network(seed).store() as store:
        ours = app(
            langchain_agents.ContextStoreWindow(store, budget=BUDGET), ContextStoreSaver(store)
        )
        theirs = app(ContextStoreWindow(), InMemorySaver())
        for number in range(STEPS):
            expected = await theirs.step(number)
            assert await ours.step(number) == expected, f"step {number}"
        assert plain(await ours.history()) == plain(await theirs.history())


@pytest.mark.parametrize("make", GRAPHS)
def test_requests_do_not_grow_with_the_turns(make: Callable[..., Any], chat_id: str) -> None:
    network, counts = Network(), []
    with network.store() as store:
        window = langchain_agents.ContextStoreWindow(store, budget=BUDGET)
        graph = make(ScriptedModel(inputs=[]), window, ContextStoreSaver(store))
        for number in range(12):
            before = network.requests
            question = {"messages": [HumanMessage(f"Use task. {number}")]}
            graph.invoke(question, {"configurable": {"thread_id": chat_id}}, durability="sync")
            counts.append(network.requests - before)
    # The first saves of a context race to create it, which costs a few requests.
    assert min(counts[8:]) <= max(counts[1:5]) + 2, counts
