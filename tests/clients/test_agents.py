"""`ask` may run a whole agent, and yield strings and whole messages, or the AI SDK's UI chunks."""

import asyncio
import json
import re
import secrets
import threading
import urllib.request
from collections.abc import AsyncIterator, Callable, Iterator
from typing import Any

import pytest

from contextstore import (
    AnswerError,
    AsyncStore,
    ChatRequest,
    Context,
    Data,
    Decision,
    Reasoning,
    ToolCall,
    Usage,
    Window,
)
from support.machine.waiting import wait_until
from support.nodes.processes import RunningNode
from support.pages.tabs import Tab, chunks_in, outline, read_page, rebuilt

Json = dict[str, Any]
QUESTION = {"id": "q", "role": "user", "content": "Where is A-17?"}


def said(text: str, **more: Any) -> Json:
    return {"role": "assistant", "content": text, **more}


def calling(*ids: str) -> Json:
    function = {"name": "track", "arguments": '{"order":"A-17"}'}
    calls = [{"id": id, "type": "function", "function": function} for id in ids]
    return {"role": "assistant", "content": None, "tool_calls": calls}


def result(id: str, text: str = '{"at":"Oslo"}') -> Json:
    return {"role": "tool", "tool_call_id": id, "content": text}


def yielding(*items: Any) -> Callable[[Window[Any]], Iterator[Any]]:
    """Return an `ask` that yields these items. It raises exceptions, and calls functions."""

    def ask(window: Window[Any]) -> Iterator[Any]:
        for item in items:
            if isinstance(item, Exception):
                raise item
            yield item(window) if callable(item) else item

    return ask


def sent(chat: Context) -> list[Any]:
    """Return what the next model would read."""
    return [each.get("content") or "CALL" for each in chat.window("openai").messages]


def answer_of(chat: Context) -> Json:
    return dict(read_page(chat)["messages"][-1])


def ui_text(text: str) -> list[Json]:
    return [
        {"type": "text-start", "id": "t"},
        {"type": "text-delta", "id": "t", "delta": text},
        {"type": "text-end", "id": "t"},
    ]


def ui_call(id: str) -> Json:
    return {"type": "tool-input-available", "toolCallId": id, "toolName": "track", "input": {}}


def ui_result(id: str, output: Any = "Oslo") -> Json:
    return {"type": "tool-output-available", "toolCallId": id, "output": output}


START, STEP, FINISH = {"type": "start"}, {"type": "start-step"}, {"type": "finish"}
UI_RUN = START, STEP, ui_call("c"), ui_result("c"), STEP, *ui_text("In Oslo."), FINISH


@pytest.mark.slow
def test_two_nodes_of_a_graph_speak_in_one_answer(chat: Context) -> None:
    ask = yielding("Rou", "ting.", said("Routing."), "In ", "Oslo.", said("In Oslo."))

    reply = chat.respond(QUESTION, ask)
    shown = rebuilt(chunks_in(reply.sse()))

    assert (reply.result().text, reply.result().ending) == ("Routing.\n\nIn Oslo.", "completed")
    assert [each["parts"][0]["text"] for each in chat.history()][1:] == ["Routing.", "In Oslo."]
    assert outline(shown) == outline(answer_of(chat)) == ["Routing.", "In Oslo."]


@pytest.mark.parametrize(
    ("items", "window", "page"),
    [
        (
            [said("Let me look."), calling("c"), result("c"), "In Oslo."],
            ["Let me look.", '{"at":"Oslo"}', "In Oslo."],
            ["Let me look.", "tool-track output-available", "In Oslo."],
        ),
        (
            [calling("c"), result("c")],
            ["CALL", '{"at":"Oslo"}'],
            ["tool-track output-available"],
        ),
        (
            [calling("c"), "words of a sub-agent", Data("step", 1), result("c"), said("Done.")],
            ["CALL", '{"at":"Oslo"}', "Done."],
            ["tool-track output-available", "data-step", "Done."],
        ),
        (
            [Data("step", 1, "s"), "Done.", Data("step", 2, "s"), said("Done."), Data("more", [])],
            ["Done."],
            ["data-step", "Done.", "data-more"],
        ),
        (
            [calling("c", "c"), result("c", "one"), result("c", "two"), said("Done.")],
            ["CALL", "one", "two", "Done."],
            ["tool-track output-available"] * 2 + ["Done."],
        ),
        (
            [said("One.", id="same"), said("Two.", id="same"), said("Three.", id="q")],
            ["One.", "Two.", "Three."],
            ["One.", "Two.", "Three."],
        ),
        ([Reasoning("Hm."), "Oslo."], ["Oslo."], ["reasoning", "Oslo."]),
        (UI_RUN, ["CALL", "Oslo", "In Oslo."], ["tool-track output-available", "In Oslo."]),
        (
            [
                *[f"data: {json.dumps(each)}\n\n" for each in UI_RUN],
                ": ping\n\n",
                "data: [DONE]\n\n",
            ],
            ["CALL", "Oslo", "In Oslo."],
            ["tool-track output-available", "In Oslo."],
        ),
    ],
    ids=[
        "text-first",
        "no-last-word",
        "sub-agent",
        "data",
        "same-calls",
        "same-ids",
        "reasoning",
        "ui",
        "sse",
    ],
)
def test_an_answer_ends_with_its_stream(
    chat: Context, items: list[Any], window: list[str], page: list[str]
) -> None:
    chat.update()
    with Tab(lambda: chat) as tab:
        reply = chat.respond(QUESTION, yielding(*items))
        shown = rebuilt(chunks_in(reply.sse()))
        assert (reply.result().ending, reply.result().error) == ("completed", None)
        tab.wait_until_current()

    read = "\n\n".join(map(str, sent(chat)[1:])).replace("\n\nCALL", "")
    assert read == "\n\n".join(window).replace("\n\nCALL", "")
    assert outline(tab.messages[-1]) == page
    assert sorted(outline(shown)) == sorted(page)


def test_reasoning_progress_and_text_are_live(chat: Context) -> None:
    def seen(*page: str) -> Callable[[object], None]:
        return lambda _: tab.wait_for(["Where is A-17?"], [*page])

    chat.update()
    with Tab(lambda: chat, 60) as tab:
        thinking = Reasoning("H"), Reasoning("m."), seen("reasoning")
        working = Data("step", 1), seen("reasoning", "data-step")
        writing = "Os", "lo", seen("reasoning", "data-step", "Oslo")
        answer = chat.respond(QUESTION, yielding(*thinking, *working, *writing)).result()
        tab.wait_until_current()

    assert answer.error is None and "text" in tab.events
    assert tab.messages[-1]["parts"][1]["text"] == "Hm."


def test_usage_is_added_up_by_model_even_if_the_answer_fails(chat: Context) -> None:
    usage = Usage(100, 5, "gpt-5.2"), Usage(200, 7, "gpt-5.2"), Usage(9, 1, "o3")

    chat.respond(QUESTION, yielding(*usage, said("Oslo."))).result()
    chat.respond({**QUESTION, "id": "2"}, yielding(Usage(1, 1, "o3"), OSError())).result()

    billed = chat.info().usage
    assert {name: each["input_tokens"] for name, each in billed.items()} == {
        "gpt-5.2": 300,
        "o3": 10,
    }


@pytest.mark.parametrize("is_ui", [False, True])
def test_a_retry_gets_the_finished_steps_and_an_unknown_outcome(chat: Context, is_ui: bool) -> None:
    first: list[Any] = [calling("a"), result("a", "Oslo"), calling("b")]
    if is_ui:
        first = [START, STEP, ui_call("a"), ui_result("a"), STEP, ui_call("b")]
    windows: list[Window[Any]] = []
    again = [START, STEP, *ui_text("Done.")] if is_ui else [said("Done.")]

    failed = chat.respond(QUESTION, yielding(*first, OSError("secret"))).result()
    assert failed.ending == "failed" and "secret" not in json.dumps(read_page(chat))
    assert chat.respond("q", yielding(windows.append, *again)).result().text == "Done."

    results = [each["content"] for each in windows[0].messages if each["role"] == "tool"]
    assert results[0] == "Oslo" and "unknown" in results[1]
    calls = ["tool-track output-available", "tool-track output-error"]
    assert outline(answer_of(chat)) == [*calls, "Done."]
    assert "ending" not in answer_of(chat)["metadata"]


def test_words_of_a_node_that_has_finished_survive_a_failure(chat: Context) -> None:
    chat.respond(QUESTION, yielding(said("Routing."), AnswerError("No carrier answers."))).result()
    assert answer_of(chat)["metadata"]["error"] == "No carrier answers."

    chat.respond("q", yielding("Oslo.")).result()
    assert outline(answer_of(chat)) == ["Routing.", "Oslo."]


def test_a_call_without_a_result_pauses_and_the_framework_gets_it_once_approved(
    chat: Context,
) -> None:
    paused = chat.respond(QUESTION, yielding(calling("a", "b"), Data("wait", 1))).result()
    assert [call.id for call in paused.undecided] == ["a", "b"]
    assert outline(answer_of(chat))[:2] == ["tool-track approval-requested"] * 2

    assert chat.respond(Decision("a", True), yielding(OSError())).result().ending is None
    windows: list[Window[Any]] = []
    ask = yielding(windows.append, result("a"), "Done.")
    assert chat.respond(Decision("b", False), ask).result().text == "Done."

    assert [call["id"] for call in windows[0].waiting_calls] == ["a"]
    states = ["tool-track output-available", "tool-track output-denied"]
    assert outline(answer_of(chat)) == [*states, "data-wait", "Done."]


def test_ui_chunks_pause_for_approvals_and_go_on_in_the_same_step(chat: Context) -> None:
    asking = [{"type": "tool-approval-request", "toolCallId": id, "approvalId": id} for id in "ab"]
    ask = yielding(START, STEP, ui_call("a"), ui_call("b"), *asking, FINISH)
    paused = chat.respond(QUESTION, ask, format="ai-sdk").result()
    assert paused.undecided == (ToolCall("a", "track", {}), ToolCall("b", "track", {}))

    assert chat.respond(Decision("b", False), yielding(OSError())).result().ending is None
    windows: list[Window[Any]] = []
    ask = yielding(windows.append, START, ui_result("a"), STEP, *ui_text("Done."))
    assert chat.respond(Decision("a", True), ask, format="ai-sdk").result().text == "Done."

    assert windows[0].messages[-1]["parts"][1]["approval"] == {"id": "a", "approved": True}
    states = ["tool-track output-available", "tool-track output-denied"]
    assert outline(answer_of(chat)) == [*states, "Done."]
    assert not chat.respond(Decision("a", True), yielding(OSError())).result().is_new


@pytest.mark.parametrize("clicks_on_page", [False, True])
def test_h11_a_second_click_does_not_approve_a_later_tool_part_with_that_id(
    chat: Context, clicks_on_page: bool
) -> None:
    # Pydantic AI names an approval after its call, and some providers name every call `call_0`.
    request = {"type": "tool-approval-request", "toolCallId": "call_0", "approvalId": "call_0"}
    asking = STEP, ui_call("call_0"), request
    runs: list[Window[Any]] = []
    ask = yielding(runs.append, START, ui_result("call_0"), *asking)
    paused = chat.respond(QUESTION, yielding(START, *asking), format="ai-sdk").result()

    for number in range(1, 4):
        (call,) = paused.undecided
        click: Any = Decision(call.id, True)
        if clicks_on_page:
            answer = answer_of(chat)
            approval = {**answer["parts"][-1]["approval"], "approved": True}
            answer["parts"][-1] |= {"state": "approval-responded", "approval": approval}
            click = ChatRequest({"message": answer})
        paused = chat.respond(click, ask, format="ai-sdk").result()
        again = chat.respond(click, ask, format="ai-sdk").result()

        assert (len(runs), again.is_new) == (number, False)
        turn = chat.info().turn
        assert turn is not None and turn.undecided == [each.id for each in paused.undecided]


@pytest.mark.parametrize("is_ui", [False, True])
def test_an_ask_that_only_runs_the_approved_call_is_called_again(
    chat: Context, is_ui: bool
) -> None:
    asking = {"type": "tool-approval-request", "toolCallId": "a", "approvalId": "a"}
    first = [START, STEP, ui_call("a"), asking] if is_ui else [calling("a")]
    last = [START, STEP, *ui_text("Done.")] if is_ui else ["Done."]
    chat.respond(QUESTION, yielding(*first)).result()

    def ask(window: Window[Any]) -> Iterator[Any]:
        yield from [result("a", "Oslo")] if window.waiting_calls else last

    assert chat.respond(Decision("a", True), ask).result().text == "Done."
    assert sent(chat)[1:] == ["CALL", "Oslo", "Done."]


@pytest.mark.sampled
@pytest.mark.parametrize("items", [["Look", calling("c")], [START, *ui_text("Look"), ui_call("c")]])
async def test_a_stop_cancels_the_run_and_its_call_ends_as_unknown(
    node: RunningNode, chat: Context, items: list[Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("contextstore.responding.RETURN_S", 0.05)
    running, cancelled = asyncio.Event(), asyncio.Event()

    async def ask(_window: object) -> AsyncIterator[Any]:
        for item in items:
            yield item
        running.set()
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            cancelled.set()
            raise

    async with AsyncStore(node.url) as store:
        reply = await store.context(chat.id).respond(QUESTION, ask)
        await running.wait()
        chat.stop()
        assert (await reply.result()).ending == "stopped"

    assert cancelled.is_set() and "unknown" in sent(chat)[-1]


async def test_a_run_is_cancelled_and_not_closed_if_the_stop_comes_between_two_items(
    node: RunningNode, chat: Context
) -> None:
    ends: list[type[BaseException]] = []

    async def ask(_window: object) -> AsyncIterator[Any]:
        try:
            chat.stop()
            yield calling("c")
            await asyncio.Event().wait()
        except BaseException as end:
            ends.append(type(end))
            raise

    async with AsyncStore(node.url) as store:
        reply = await store.context(chat.id).respond(QUESTION, ask)
        assert (await reply.result()).ending == "stopped"

    assert ends == [asyncio.CancelledError]


def test_a_cut_call_ends_the_run_before_its_tool(chat: Context) -> None:
    has_run = threading.Event()
    cut = {"choices": [{"message": calling("c"), "finish_reason": "length"}]}

    answer = chat.respond(QUESTION, yielding(cut, lambda _: has_run.set())).result()

    assert (answer.ending, answer.error, has_run.is_set()) == ("length", None, False)


@pytest.mark.parametrize(
    ("items", "advice"),
    [
        ([], "no text and no message"),
        (["Hi", START], "not both"),
        ([START, "Hi"], "not both"),
        ([{"type": "AIMessageChunk", "content": "Hi"}], "only a piece"),
        (['data: {"choices": []}\n\n'], "not the AI SDK's"),
        ([START, ui_result("c")], "has not begun"),
    ],
)
def test_what_cannot_be_stored_fails_the_answer_with_advice(
    chat: Context, items: list[Any], advice: str
) -> None:
    answer = chat.respond(QUESTION, yielding(*items)).result()

    assert answer.ending == "failed" and advice in str(answer.error)
    wait_until(lambda: answer_of(chat)["metadata"].get("ending") == "failed", "the ending")


def test_run_tool_is_refused_once_ask_has_run_a_tool_itself(chat: Context) -> None:
    ask = yielding(calling("c"), result("c", "Oslo"), "Done.")

    answer = chat.respond(QUESTION, ask, run_tool=lambda _: "twice").result()

    assert answer.ending == "failed" and "leave `run_tool` out" in str(answer.error)
    assert sent(chat)[1:] == ["CALL", "Oslo"]


def long_run(kind: str, calls_in_step: int) -> Iterator[Any]:
    """Yield an answer with 30 results of 12 kB. Random text does not shrink."""
    for first in range(0, 30, calls_in_step):
        ids = [f"c{number}" for number in range(first, first + calls_in_step)]
        if kind == "messages":
            yield from ["One moment.", calling(*ids)]
            yield from [result(id, secrets.token_urlsafe(9_000)) for id in ids]
            continue
        yield from [STEP] if kind == "chunks" else []
        yield from [] if kind == "only calls" else ui_text("One moment.")
        yield from map(ui_call, ids)
        yield from [ui_result(id, secrets.token_urlsafe(9_000)) for id in ids]
    yield from ["Done."] if kind == "messages" else ui_text("Done.")


def log_bytes(node: RunningNode) -> float:
    with urllib.request.urlopen(f"{node.url}/metrics") as response:
        metrics = response.read().decode()
    return float(re.findall(r"^contextstore_log_bytes_total (\S+)", metrics, re.MULTILINE)[0])


@pytest.mark.slow
@pytest.mark.parametrize("calls_in_step", [1, 3, 30])
@pytest.mark.parametrize("kind", ["messages", "chunks", "no steps", "only calls"])
def test_an_answer_writes_at_most_three_times_its_size_to_the_log(
    node: RunningNode, chat: Context, kind: str, calls_in_step: int
) -> None:
    before = log_bytes(node)
    answer = chat.respond(QUESTION, yielding(*long_run(kind, calls_in_step))).result()
    written_bytes = log_bytes(node) - before

    answer_bytes = len(json.dumps(answer_of(chat)))
    print(f"{written_bytes:,.0f} bytes in the log, for an answer of {answer_bytes:,}")
    assert answer.text == "Done."
    assert 30 * 12_000 < answer_bytes < written_bytes <= 3 * answer_bytes


@pytest.mark.parametrize(("start", "call_counts"), [([START], [1, 1]), ([START, STEP], [2])])
def test_a_call_after_a_result_begins_a_step_unless_the_stream_marks_its_steps(
    chat: Context, start: list[Json], call_counts: list[int]
) -> None:
    calls = ui_call("a"), ui_result("a"), ui_call("b"), ui_result("b")
    chat.respond(QUESTION, yielding(*start, *calls, *ui_text("Done."))).result()

    messages = chat.window("openai").messages
    assert [len(each["tool_calls"]) for each in messages if "tool_calls" in each] == call_counts
    assert messages[-1]["content"] == "Done."
