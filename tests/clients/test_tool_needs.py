"""How Python's `respond` treats approvals, a stop during a framework's tool, and sub-agents."""

import asyncio
import threading
from collections.abc import AsyncIterator, Iterator
from contextvars import ContextVar
from typing import Any

import pytest

from contextstore import (
    AsyncStore,
    ChatRequest,
    Context,
    Decision,
    InvalidRequest,
    ToolCall,
    Window,
    responding,
)
from contextstore.core.leases import when_parent_stops
from contextstore.core.running_calls import RunningCalls, running_ids
from support.machine.manual import block_with
from support.machine.waiting import wait_until
from support.nodes.processes import RunningNode
from support.pages.tabs import read_page
from support.turns.outputs import ModelCall, OpenAi
from support.turns.puppet import lines_of

Json = dict[str, Any]
QUESTION = {"id": "q", "role": "user", "content": "Pay."}
PAY = {"name": "pay", "parameters": {"type": "object"}, "needs_approval": True}
MODEL = OpenAi("answer")


def calling(*names: str, amount: int = 900) -> list[Json]:
    arguments = f'{{"amount": {amount}}}'
    return MODEL.tool_step("", [ModelCall(f"{name}-1", name, arguments) for name in names])


def paying(amount: int) -> Any:
    def ask(window: Window[Any]) -> Any:
        is_done = window.messages[-1]["role"] == "tool"
        return "Done." if is_done else calling("pay", amount=amount)

    return ask


def never(_: object) -> str:
    raise AssertionError("It must not run.")


def test_the_option_is_refused_at_once_if_a_framework_runs_the_tools(chat: Context) -> None:
    with pytest.raises(TypeError, match="run_tool"):
        chat.respond(QUESTION, never, needs_approval=["pay"])

    assert not [*chat.history()]


def test_a_framework_is_not_given_tools_that_need_an_approval(chat: Context) -> None:
    chat.update(tools=[PAY])

    answer = chat.respond(QUESTION, never).result()

    assert answer.ending == "failed" and "These tools need an approval: pay." in str(answer.error)


def test_a_route_without_the_function_asks_about_the_tools_that_it_has_paused_at(
    chat: Context,
) -> None:
    def is_large(call: ToolCall) -> bool:
        return bool(call.arguments["amount"] > 100)

    def respond(name: str, amount: int, **options: Any) -> Any:
        ask = paying(amount)
        return chat.respond(QUESTION, ask, regenerate=name, run_tool=lambda _: "Paid", **options)

    first = chat.respond(QUESTION, paying(900), run_tool=never, needs_approval=is_large).result()
    assert [call.name for call in first.undecided] == chat.info().may_need_approval == ["pay"]

    assert respond("small", 5, needs_approval=is_large).result().ending == "completed"
    assert respond("careless", 5).result().undecided
    chat.update(needs_approval=[])
    assert respond("lifted", 900).result().ending == "completed"


def test_a_need_that_is_stored_just_before_a_call_starts_pauses_the_turn(chat: Context) -> None:
    def store_need(_: ToolCall) -> bool:
        chat.update(needs_approval=["pay"])
        return False

    answer = chat.respond(QUESTION, paying(5), run_tool=never, needs_approval=store_need).result()

    assert (answer.ending, [call.name for call in answer.undecided]) == (None, ["pay"])


def test_a_stream_of_whole_messages_pauses_at_a_stored_need(chat: Context) -> None:
    def ask(window: Window[Any]) -> Iterator[Any]:
        yield paying(900)(window)

    chat.update(tools=[PAY])
    (call,) = chat.respond(QUESTION, ask, run_tool=never).result().undecided

    approved = chat.respond(Decision(call.id, True), ask, run_tool=lambda _: "Paid")
    assert approved.result().text == "Done."


def test_a_page_cannot_approve_other_arguments(chat: Context) -> None:
    chat.respond(QUESTION, paying(900), run_tool=never, needs_approval=["pay"]).result()
    shown = read_page(chat)["messages"][-1]
    part = shown["parts"][-1]
    part |= {"state": "approval-responded", "input": {"amount": 90}}
    part["approval"]["approved"] = True

    with pytest.raises(InvalidRequest, match="cannot change the arguments"):
        chat.respond(ChatRequest({"id": chat.id, "messages": [shown]}), never, run_tool=never)

    assert read_page(chat)["messages"][-1]["parts"][-1]["state"] == "approval-requested"


def test_the_sync_client_runs_tools_that_only_read_together(chat: Context) -> None:
    chat.update(tools=[{"name": name, "parameters": {}, "read_only": True} for name in "abc"])
    together, answers = threading.Barrier(3, timeout=30), iter([calling(*"abc", "d"), "Done."])
    user = ContextVar("user", default="nobody's ")

    def run_tool(call: ToolCall) -> str:
        if call.read_only:
            together.wait()
        return user.get() + call.name

    user.set("")
    chat.respond(QUESTION, lambda _: next(answers), run_tool=run_tool).result()

    assert [each["content"] for each in chat.history("openai")][2:] == [*"abcd", "Done."]


def test_a_stop_keeps_the_results_of_all_calls_that_ran_together(chat: Context) -> None:
    chat.update(tools=[{"name": name, "parameters": {}, "read_only": True} for name in "abc"])

    def run_tool(call: ToolCall) -> str:
        chat.stop()
        return call.name

    answer = chat.respond(QUESTION, lambda _: calling(*"abc"), run_tool=run_tool).result()

    assert answer.ending == "stopped"
    assert lines_of(chat.window("openai").messages)[-3:] == ["tool: a", "tool: b", "tool: c"]


def test_a_call_with_an_effect_runs_alone_between_those_that_only_read(chat: Context) -> None:
    chat.update(tools=[{"name": name, "parameters": {}, "read_only": True} for name in "ac"])
    answers, stored = iter([calling(*"abc"), "Done."]), {}

    def run_tool(call: ToolCall) -> str:
        stored[call.name] = [at["content"] for at in chat.history("openai") if at["role"] == "tool"]
        return call.name

    chat.respond(QUESTION, lambda _: next(answers), run_tool=run_tool).result()

    assert stored == {"a": [], "b": ["a"], "c": ["a", "b"]}


def test_a_call_that_only_reads_still_waits_for_the_apps_own_approval(chat: Context) -> None:
    chat.update(tools=[{"name": name, "parameters": {}, "read_only": True} for name in "ab"])
    ran: list[ToolCall] = []

    answer = chat.respond(
        QUESTION,
        lambda _: calling(*"ab"),
        run_tool=ran.append,
        needs_approval=lambda call: call.name == "b",
    ).result()

    assert [call.name for call in (*ran, *answer.undecided)] == ["a", "b"] and len(ran) == 1


def test_a_short_result_is_stored_at_once_although_its_step_has_large_ones(chat: Context) -> None:
    outputs, shown = {"a": "word " * 20_000, "b": "word " * 20_000, "pay": "Paid"}, []

    def agent(window: Window[Any]) -> Iterator[Any]:
        for name in outputs:
            yield {
                "type": "tool-input-available",
                "toolCallId": name,
                "toolName": name,
                "input": {},
            }
        for name, output in outputs.items():
            yield {"type": "tool-output-available", "toolCallId": name, "output": output}
        shown.append(read_page(chat)["messages"][-1]["parts"][-1].get("output"))

    chat.respond(QUESTION, agent).result()

    assert shown == ["Paid"]


def steps_of(form: str) -> tuple[list[Any], list[Any]]:
    """Return what a framework yields before and after it has run the calls `a` and `b`."""
    if form == "messages":
        return [calling("a", "b")], MODEL.results({"a-1": "Debited", "b-1": "Credited"})
    call, result = {"type": "tool-input-available", "input": {}}, {"type": "tool-output-available"}
    return [{**call, "toolCallId": f"{name}-1", "toolName": name} for name in "ab"], [
        {**result, "toolCallId": "a-1", "output": "Debited"},
        {**result, "toolCallId": "b-1", "output": "Half", "preliminary": True},
        {**result, "toolCallId": "b-1", "output": "Credited"},
    ]


@pytest.mark.parametrize("form", ["messages", "chunks"])
@pytest.mark.parametrize("is_noticed", [True, False], ids=["heartbeat", "write"])
async def test_a_stop_cancels_a_framework_once_its_calls_have_returned(
    node: RunningNode, chat: Context, form: str, is_noticed: bool
) -> None:
    calls, results = steps_of(form)
    events = []

    async def agent(window: Window[Any]) -> AsyncIterator[Any]:
        for item in calls:
            yield item
        stopped = asyncio.Event()
        await store.context(chat.id).stop()
        with when_parent_stops(stopped.set):
            await (stopped.wait() if is_noticed else asyncio.sleep(0))
        for item in results:
            await asyncio.sleep(0.01)
            events.append("returned")
            yield item
        await asyncio.sleep(0)
        events.append("asked the model")

    async with AsyncStore(node.url) as store:
        answer = await (await store.context(chat.id).respond(QUESTION, agent)).result()

    assert (answer.ending, answer.error, events) == ("stopped", None, ["returned"] * len(results))
    assert lines_of(chat.window("openai").messages)[-2:] == ["tool: Debited", "tool: Credited"]


@pytest.mark.parametrize("form", ["messages", "chunks"])
def test_the_sync_client_keeps_those_results_too(chat: Context, form: str) -> None:
    calls, results = steps_of(form)

    def agent(window: Window[Any]) -> Iterator[Any]:
        yield from calls
        chat.stop()
        yield from results
        raise AssertionError("It has asked its model again.")

    answer = chat.respond(QUESTION, agent).result()

    assert (answer.ending, answer.error) == ("stopped", None)
    assert lines_of(chat.window("openai").messages)[-2:] == ["tool: Debited", "tool: Credited"]


async def test_a_stop_cancels_a_framework_whose_call_never_returns(
    node: RunningNode, chat: Context, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(responding, "RETURN_S", 0.05)

    async def agent(window: Window[Any]) -> AsyncIterator[Any]:
        yield calling("a")
        await store.context(chat.id).stop()
        await asyncio.Event().wait()

    async with AsyncStore(node.url) as store:
        answer = await (await store.context(chat.id).respond(QUESTION, agent)).result()

    assert answer.ending == "stopped"
    assert "is unknown" in chat.window("openai").messages[-1]["content"]


@pytest.mark.parametrize("ending", ["stop", "purge"])
async def test_the_sub_agent_of_the_manual_ends_with_its_parent_and_leaves_no_chat(
    node: RunningNode, chat: Context, ending: str
) -> None:
    is_asked, is_cancelled = asyncio.Event(), asyncio.Event()

    async def ask(window: Window[Any]) -> None:
        is_asked.set()
        try:
            await asyncio.Event().wait()
        finally:
            is_cancelled.set()

    async with AsyncStore(node.url) as store:
        names: Json = {
            "store": store,
            "MODEL": "gpt-5.2",
            "TOOLS": [],
            "ask": ask,
            "run_tool": never,
        }
        exec(block_with("async def research", "docs/clients/python-agents.md", "python"), names)
        parent = store.context(chat.id)
        reply = await parent.respond(
            QUESTION, lambda _: calling("research"), run_tool=lambda _: names["research"]("Look.")
        )
        await is_asked.wait()
        assert len((await store.list_page(prefix="research-")).contexts) == 1

        await (parent.stop() if ending == "stop" else parent.delete(purge=True))

        assert (await asyncio.wait_for(reply.result(), 30)).ending == "stopped"
        assert is_cancelled.is_set() and not (await store.list_page(prefix="research-")).contexts


def test_a_sub_agent_in_a_thread_ends_with_its_parent(chat: Context) -> None:
    inner, endings = chat._store.context(f"{chat.id}-inner"), []

    def talk_on(window: Window[Any]) -> Iterator[str]:
        chat.stop()
        while True:
            yield ""
            threading.Event().wait(0.01)

    def research(call: ToolCall) -> None:
        endings.append(inner.respond(QUESTION, talk_on).result().ending)

    chat.respond(QUESTION, lambda _: calling("research"), run_tool=research)

    wait_until(lambda: endings, "the sub-agent's end")
    assert endings == ["stopped"]


def test_a_stopped_framework_is_over_once_each_call_has_its_result() -> None:
    running = RunningCalls(["a-1", "b-1"], None, lambda: 0)
    first, second = MODEL.results({"a-1": "Debited", "b-1": "Credited"})

    for item in first, "Some text", None:
        running.add(item)
        assert not running.are_over
    running.add(second)

    assert running.are_over and running.results == [first, second]


@pytest.mark.parametrize(
    "item",
    [
        calling("c"),
        {"type": "function_call", "call_id": "c", "name": "pay", "arguments": "{}"},
        {"type": "start-step"},
        {"type": "tool-input-start", "toolCallId": "c", "toolName": "pay"},
        {"type": "tool-input-available", "toolCallId": "c", "toolName": "pay", "input": {}},
        {"type": "tool-approval-request", "toolCallId": "a-1", "approvalId": "x"},
    ],
)
def test_a_stopped_framework_is_cancelled_as_soon_as_it_does_more_than_finish(item: Any) -> None:
    running = RunningCalls(["a-1"], None, lambda: 0)
    running.add({"type": "tool-input-available", "toolCallId": "a-1", "toolName": "a", "input": {}})
    assert not running.are_over

    running.add(item)

    assert running.are_over and not running.results


def test_the_calls_of_a_stopped_framework_have_30_seconds() -> None:
    running = RunningCalls(["a-1"], None, iter([100, 129, 131]).__next__)
    assert [running.are_over, running.are_over] == [False, True]


def test_only_the_calls_that_a_framework_runs_itself_count_as_running() -> None:
    states = "input-available", "input-streaming", "approval-requested", "output-available"
    parts = [{"type": "tool-pay", "toolCallId": state, "state": state} for state in states]
    hosted = {**parts[0], "toolCallId": "hosted", "providerExecuted": True}

    assert running_ids([*parts, hosted]) == ["input-available"]


def test_a_framework_gets_no_open_call_that_nobody_has_approved(chat: Context) -> None:
    turn = chat.turn(QUESTION)
    turn.append(calling("a", "b"))
    turn.pause(turn.calls[0])

    answer = chat.respond(Decision("a-1", True), never).result()

    assert (answer.ending, [call.id for call in answer.undecided]) == (None, ["b-1"])


@pytest.mark.parametrize("given", ["pay", asyncio.sleep], ids=["text", "coroutine"])
def test_an_option_that_would_misjudge_calls_is_refused(chat: Context, given: Any) -> None:
    with pytest.raises(TypeError, match="list of tool names"):
        chat.respond(QUESTION, never, run_tool=never, needs_approval=given)
