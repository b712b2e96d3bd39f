"""The manual's recipes run real frameworks inside TypeScript's `respond`."""

import json
import shutil
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Any

import pytest

from clients.test_agent_recipes import DONE, LONG, NESTED, OUTAGE, App, Recipe, calling, shown
from contextstore import Context
from formats.provider import Answer, Call, running
from formats.validators.processes import Command, Process
from support.clients.typescript_client import build_client, create_app, install, write_module
from support.machine.manual import ROOT, block_with
from support.machine.missing import skip_outside_ci
from support.machine.waiting import wait_until
from support.nodes.processes import RunningNode
from support.pages.tabs import read_page
from support.ways_in.harness import NPM_PACKAGES

WORDS = {
    "langchain": "@ai-sdk/langchain",
    "openai_agents": "@openai/agents",
    "mastra": "@mastra/ai-sdk",
}

pytestmark = LONG
only_mastra = pytest.mark.parametrize("started", ["mastra"], indirect=True)


@pytest.fixture(scope="module", params=WORDS)
def started(
    request: pytest.FixtureRequest,
    node: RunningNode,
    installed_sdks: None,
    tmp_path_factory: pytest.TempPathFactory,
) -> Iterator[App]:
    if missing := build_client() or install(NPM_PACKAGES):
        skip_outside_ci(missing)
    framework, folder = request.param, tmp_path_factory.mktemp("app")
    create_app(folder, (NPM_PACKAGES / "node_modules").iterdir())
    code = block_with(WORDS[framework], "docs/clients/python-agents.md")
    write_module(folder / "recipe.mjs", code)
    script = shutil.copy(ROOT / "tests/support/clients/framework_worker.mjs", folder)
    app = App(Recipe(framework, WORDS[framework], "ai-sdk", "gpt-5.2"), folder / "log")
    with running(app.answer, app.validate) as provider:
        environment = {
            **provider.environment,
            "CONTEXTSTORE_URL": node.url,
            "TOOL_LOG": str(app.log),
            "MASTRA_TELEMETRY_DISABLED": "1",
        }
        command = Command(["node", str(script), framework, "./recipe.mjs"], environment)
        with closing(Process(command)) as worker:
            app.workers = [worker]
            yield app


@pytest.fixture
def app(started: App) -> Iterator[App]:
    started.log.write_text("")
    started.problems.clear()
    yield started
    assert not started.problems


def post(app: App, chat: Context, message: Any, *script: Answer, **job: Any) -> str:
    """Return the response that `useChat` would get. A text stands for a question."""
    if isinstance(message, str):
        message = {"id": message[:-1], "role": "user", "parts": [{"type": "text", "text": message}]}
    app.script[:] = script
    (response,) = app.workers[0].ask([{"chat": chat.id, "message": message, **job}])
    assert not app.script, response
    return str(response)


def test_the_second_turn_has_each_step_once_and_in_its_order(app: App, chat: Context) -> None:
    silent = Answer(calls=[Call("track", {"order": "B"})])
    post(app, chat, "Where?", calling("A"), silent, Answer(text="Both are here."))
    post(app, chat, "Sure?", DONE)

    sent = json.dumps(app.requests[-1].window)
    words = (
        "Where?",
        "Let me look.",
        "A is in Oslo.",
        "B is in Oslo.",
        "Both are here.",
        "Sure?",
    )
    assert [sent.count(each) for each in words] == [1] * len(words)
    assert sorted(words, key=sent.index) == [*words]
    assert app.tool_runs() == ["track A", "track B"]


def test_what_happens_inside_a_call_belongs_to_that_call(app: App, chat: Context) -> None:
    response = post(app, chat, "Where?", *NESTED)
    page = shown(chat)
    post(app, chat, "Sure?", DONE)

    assert "Murm" not in response and app.tool_runs() == ["track A"]
    before, call, after = page
    assert (before, after) == ("I will ask.", "In Oslo.") and call.endswith("output-available")
    assert [app.times_sent(words) for words in ("Murm", "A is in", "The report.")] == [0, 0, 1]


def test_a_retry_goes_on_after_the_finished_step(app: App, chat: Context) -> None:
    post(app, chat, "Where?", calling("A"), OUTAGE)
    assert read_page(chat)["messages"][-1]["metadata"]["ending"] == "failed"

    post(app, chat, "Where?", DONE)
    assert (app.tool_runs(), app.times_sent("A is in Oslo.")) == (["track A"], 1)


@pytest.mark.parametrize(
    ("answer", "ending"),
    [
        (Answer(text="Take two."), None),
        (Answer(text="Take two, but never", is_cut=True), "length"),
        (Answer(text="Take two, but never", is_blocked=True), "failed"),
    ],
    ids=["whole", "cut", "filtered"],
)
def test_the_finish_reason_decides_the_ending(
    app: App, chat: Context, answer: Answer, ending: str | None
) -> None:
    post(
        app,
        chat,
        "How many?",
        Answer(calls=[Call("track", {"order": "A"})]),
        answer,
        completions=True,
    )

    assert read_page(chat)["messages"][-1]["metadata"].get("ending") == ending


@pytest.mark.parametrize("started", ["openai_agents"], indirect=True)
def test_the_agents_sdk_fails_an_incomplete_response(app: App, chat: Context) -> None:
    post(app, chat, "How many?", Answer(text="Take two, but never", is_cut=True))

    assert read_page(chat)["messages"][-1]["metadata"]["ending"] == "failed"


def test_a_tools_exception_reaches_no_page(app: App, chat: Context) -> None:
    response = post(app, chat, "Where?", calling("broken"), DONE)

    assert app.tool_runs() == ["track broken"]
    assert "hunter2" not in response + str(read_page(chat))


def stop_in_tool(app: App, chat: Context, message: Any, *script: Answer) -> None:
    """Stop an answer in a slow tool, and let that go on once the page has got the stop."""
    with ThreadPoolExecutor(1) as pool:
        response = pool.submit(post, app, chat, message, *script)
        wait_until(lambda: app.tool_runs() or response.done(), "the tool to start", 120)
        waiting = "input-available", "approval-responded"
        wait_until(lambda: any(each in str(shown(chat)) for each in waiting), "the call", 60)
        chat.stop()
        assert '"ending":"stopped"' in response.result(20)
    assert "outcome of this call is unknown" in str(read_page(chat))
    with app.log.open("a") as log:
        log.write("go\n")
    wait_until(lambda: "is unknown" not in str(read_page(chat)), "the results", 20)


def test_a_stop_lets_the_running_calls_finish(app: App, chat: Context) -> None:
    before = len(app.requests)
    stop_in_tool(app, chat, "Where?", calling("slow A", "slow B"))

    post(app, chat, "Well?", DONE)
    assert app.times_sent("slow A is in Oslo.") == app.times_sent("slow B is in Oslo.") == 1
    assert len(app.requests) == before + 2


@only_mastra
def test_a_stop_lets_an_approved_call_finish(app: App, chat: Context) -> None:
    post(app, chat, "Refund!", calling("slow", tool="refund"))
    paused = read_page(chat)["messages"][-1]
    (call,) = [part for part in paused["parts"] if "approval" in part]
    call["state"], call["approval"]["approved"] = "approval-responded", True
    stop_in_tool(app, chat, paused)

    post(app, chat, "Well?", DONE)
    assert app.times_sent("slow is refunded.") == 1


@only_mastra
def test_a_retry_goes_on_after_mastras_limit_on_steps(app: App, chat: Context) -> None:
    response = post(app, chat, "Where?", *[calling(f"A{step}") for step in range(50)])
    assert '"ending":"step_limit"' in response
    assert read_page(chat)["messages"][-1]["metadata"]["ending"] == "step_limit"

    post(app, chat, "Where?", DONE)
    assert len(app.tool_runs()) == app.times_sent(" is in Oslo.") == 50


@only_mastra
@pytest.mark.parametrize("is_approved", [True, False])
def test_mastra_remembers_a_decided_call(app: App, chat: Context, is_approved: bool) -> None:
    post(app, chat, "Refund!", calling("A", tool="refund"))
    paused = read_page(chat)["messages"][-1]
    (call,) = [part for part in paused["parts"] if "approval" in part]
    call["state"], call["approval"]["approved"] = "approval-responded", is_approved
    post(app, chat, paused, DONE)
    post(app, chat, "Sure?", DONE)

    assert app.tool_runs() == ["refund A"] * is_approved
    assert app.times_sent("A is refunded.") == is_approved
    assert app.times_sent(call["toolCallId"]) == 2


@only_mastra
def test_mastra_goes_on_after_two_approvals_in_one_step(app: App, chat: Context) -> None:
    post(app, chat, "Refund!", calling("A", "B", tool="refund"))
    for script in [], [DONE]:  # Mastra asks for one after the other.
        paused = read_page(chat)["messages"][-1]
        (call,) = [part for part in paused["parts"] if part.get("state") == "approval-requested"]
        call["state"], call["approval"]["approved"] = "approval-responded", True
        post(app, chat, paused, *script)

    assert app.tool_runs() == ["refund A", "refund B"]


@only_mastra
def test_the_processor_refuses_to_run_inside_respond(app: App, chat: Context) -> None:
    assert "would store them twice" in post(app, chat, "Where?", twice=True)
    assert json.dumps([each["parts"] for each in chat.history()]).count("Where?") == 1


@only_mastra
@pytest.mark.parametrize("method", ["generate", "stream"])
def test_the_processor_stores_an_approved_run_once(app: App, chat: Context, method: str) -> None:
    post(app, chat, None, calling("A"), calling("B", tool="refund"), DONE, approves=method)

    parts = [part["type"] for each in chat.history() for part in each["parts"]]
    step = ["reasoning", "text", "tool-call", "tool-result"]
    assert parts == ["text", *step, *step, "reasoning", "text"]
    assert app.times_sent("Refund!") == app.times_sent("B is refunded.") == 1
    assert chat.info().usage["gpt-5.2"]["input_tokens"] == 300
