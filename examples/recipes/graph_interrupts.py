"""Runs a LangGraph graph that asks its user with `interrupt`, inside `respond`.

The format is "langchain", and the graph needs a checkpointer that all your workers share.
"""

from langchain_core.messages import AIMessageChunk, messages_from_dict
from langgraph.types import Command

from contextstore import Data


def is_said(message, metadata):  # What a model says inside a tool belongs to that call.
    is_in_tool = "|tools:" in f"|{metadata['langgraph_checkpoint_ns']}"
    return isinstance(message, AIMessageChunk) and not is_in_tool


async def ask_graph(window, agent, config):
    """Resume the graph if the user has replied to its interrupt, and otherwise start it again."""
    known = messages_from_dict(window.messages)
    state = await agent.aget_state(config)
    last_answer = known[-2].text if len(known) > 1 else ""
    if state.interrupts and last_answer.endswith(str(state.interrupts[-1].value)):
        start = Command(resume=known[-1].text)
        known = [*state.values["messages"]]
    else:
        # The window is the true history, so that an edit reaches the graph.
        await agent.checkpointer.adelete_thread(config["configurable"]["thread_id"])
        start = {"messages": [*known]}

    run = agent.astream(start, config, stream_mode=["messages", "values", "custom"], subgraphs=True)
    async for subgraph, mode, event in run:
        if mode == "custom":
            yield Data("progress", event)
        elif mode == "messages" and is_said(*event):
            yield event[0].text
        elif mode == "values" and not subgraph:
            ids = {message.id for message in known}
            new = [message for message in event.get("messages", []) if message.id not in ids]
            yield [message for message in new if message.type != "human"]
            known += new

    for interrupt in (await agent.aget_state(config)).interrupts:
        yield [{"role": "assistant", "content": str(interrupt.value)}]
