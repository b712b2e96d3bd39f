"""Lets the user approve the tool calls of a LangGraph sub-agent, inside `respond`.

It serves `deepagents`, and any other graph with `HumanInTheLoopMiddleware`. The format is
"langchain", and the graph needs a checkpointer that all your workers share.
"""

from itertools import takewhile
from uuid import uuid4

from langchain_core.messages import AIMessage, AIMessageChunk, ToolMessage, messages_from_dict
from langgraph.types import Command

PAUSED = (
    "This call has paused. It goes on only after an approval."
    " The approved call then has its result."
)
PASSED_ON = (
    "It was approved, and passed back to the agent that had asked. That agent has its result."
)


def is_said(message, metadata):  # What a model says inside a tool belongs to that call.
    is_in_tool = "|tools:" in f"|{metadata['langgraph_checkpoint_ns']}"
    return isinstance(message, AIMessageChunk) and not is_in_tool


async def ask_with_approvals(window, agent, config):
    """Resume the graph with the approved calls, or start it again if there are none."""
    approved = [call["id"] for call in window.waiting_calls]
    if approved:
        state = await agent.aget_state(config)
        calls = [(call["name"], call["input"]) for call in window.waiting_calls]
        start = Command(resume={each.id: decide(each.value, calls) for each in state.interrupts})
        known = [*state.values["messages"]]
    else:
        await agent.checkpointer.adelete_thread(config["configurable"]["thread_id"])
        known = messages_from_dict(window.messages)
        start = {"messages": [*known]}
    begun, is_resumed = len(known), bool(approved)

    def take_new(messages):
        """Return the messages to store. A sub-agent's report is each approved call's result."""
        ids = {each.id for each in known}
        known.extend(new := [*takewhile(lambda each: each.id not in ids, reversed(messages))][::-1])
        reports = [*takewhile(lambda each: approved and each.type == "tool", new)]
        report = "\n\n".join(each.text for each in reports) or PASSED_ON
        results = [ToolMessage(report, tool_call_id=id) for id in approved]
        approved.clear()
        return results + [unsigned(each) if is_resumed else each for each in new[len(reports) :]]

    run = agent.astream(start, config, stream_mode=["messages", "values"], subgraphs=True)
    async for subgraph, mode, event in run:
        if mode == "messages" and is_said(*event):
            yield event[0].text
        elif mode == "values" and not subgraph and (messages := event.get("messages")):
            has_report = len(messages) > begun and not open_calls(messages)
            if has_report or not approved:
                yield take_new(messages)

    state = await agent.aget_state(config)
    yield take_new(state.values["messages"])
    asked = [call for each in state.interrupts for call in calls_in(each.value)]
    for id, call in open_calls(known[begun:]).items():
        if not take(call, asked):
            yield ToolMessage(PAUSED, tool_call_id=id)
    if inner := [{"id": uuid4().hex, "name": name, "args": args} for name, args in asked]:
        yield AIMessage("", tool_calls=inner)


def unsigned(message):  # Claude would refuse its thinking, because the history has other messages.
    return message.model_copy(update={"content": message.text}) if message.type == "ai" else message


def open_calls(messages):
    """Return the calls that have no result, as `{id: (name, arguments)}`."""
    calls = {}
    for each in messages:
        calls |= {
            call["id"]: (call["name"], call["args"]) for call in getattr(each, "tool_calls", [])
        }
        calls.pop(getattr(each, "tool_call_id", None), None)
    return calls


def calls_in(request):
    """Return the calls that an interrupt asks about, each as `(name, arguments)`."""
    return [(each["name"], each["args"]) for each in request.get("action_requests", [request])]


def decide(request, approved):
    """Return the value that resumes an interrupt. Each approval is used only once."""
    made = [{"type": "approve" if take(call, approved) else "reject"} for call in calls_in(request)]
    return {"decisions": made} if "action_requests" in request else made[0]


def take(call, calls):
    """Remove a call from a list. The result is true if it was there."""
    return call in calls and calls.pop(calls.index(call))
