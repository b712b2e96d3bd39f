"""A chat recovers from a refusal when a real framework runs inside `respond`, by the manual."""

import json
import shutil
from collections.abc import Callable, Iterator
from contextlib import closing
from itertools import count
from pathlib import Path

import pytest

from clients.test_agent_recipes import LONG, RECIPES, App, calling, worker_command
from clients.test_agent_recipes_typescript import WORDS
from context_node.service.answers.refusals.remedies import FILTERED, TOO_LARGE
from contextstore import Context
from formats.provider import Answer, Provider, Rejection, Request, running
from formats.provider.answers import steps_since_question
from formats.validators.processes import Command, Process
from support.clients.typescript_client import build_client, create_app, install, write_module
from support.machine.manual import ROOT, block_with
from support.machine.missing import skip_outside_ci
from support.nodes.processes import RunningNode
from support.pages.tabs import read_page
from support.ways_in.harness import NPM_PACKAGES

pytestmark = LONG

TOO_LONG = "prompt is too long: 4100 tokens > 3000 maximum"
FINE = Answer(text="Fine.")

Ask = Callable[[str], str]
"""Asks a question, and returns what the page shows as its error, or else its ending."""


def has(request: Request, word: str) -> int:
    return json.dumps(request.window).count(word)


@pytest.fixture(scope="module", params=[*RECIPES, *WORDS])
def name(request: pytest.FixtureRequest) -> str:
    return str(request.param)


@pytest.fixture(scope="module")
def log(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("tools") / "log"


@pytest.fixture(scope="module")
def provider(installed_sdks: None) -> Iterator[Provider]:
    with running() as provider:
        yield provider


@pytest.fixture(scope="module")
def worker(
    name: str,
    log: Path,
    node: RunningNode,
    provider: Provider,
    tmp_path_factory: pytest.TempPathFactory,
) -> Iterator[Process]:
    command = worker_command(App(RECIPES.get(name, RECIPES["langgraph-gpt"]), log), node, provider)
    if name in WORDS:
        if missing := build_client() or install(NPM_PACKAGES):
            skip_outside_ci(missing)
        create_app(folder := tmp_path_factory.mktemp("app"), NPM_PACKAGES.glob("node_modules/*"))
        code = block_with(WORDS[name], "docs/clients/python-agents.md")
        write_module(folder / "recipe.mjs", code)
        script = shutil.copy(ROOT / "tests/support/clients/framework_worker.mjs", folder)
        environment = {**command[1], "MASTRA_TELEMETRY_DISABLED": "1"}
        command = Command(["node", str(script), name, "./recipe.mjs"], environment)
    with closing(Process(command)) as worker:
        yield worker


@pytest.fixture
def ask(name: str, worker: Process, log: Path, provider: Provider, chat: Context) -> Iterator[Ask]:
    numbers = count()

    def ask(text: str) -> str:
        question = {"id": f"q{next(numbers)}", "role": "user"}
        message = {**question, "parts": [{"type": "text", "text": text}]}
        job = {"chat": chat.id, "message": message, "question": {**question, "content": text}}
        if recipe := RECIPES.get(name):
            job |= {"code": recipe.code, "format": recipe.format}
        worker.ask([job])
        metadata = read_page(chat)["messages"][-1]["metadata"]
        return str(metadata.get("error") or metadata.get("ending", "completed"))

    log.write_text("")
    provider.rejected.clear()
    yield ask
    assert not provider.refused


def test_a_window_that_is_too_large_is_asked_again(ask: Ask, provider: Provider, name: str) -> None:
    def answer(request: Request) -> Answer:
        if has(request, "word") > 2_700:
            raise Rejection(400, TOO_LONG)
        return FINE

    provider.answer = answer

    shown = [ask("word " * 1_000) for _ in range(4)]

    # ADK's exception does not show the refused request, so the next question has the remedy.
    third = TOO_LARGE if name == "google_adk-gemini" else "completed"
    assert shown == ["completed", "completed", third, "completed"]
    assert len(provider.rejected) == 1


@pytest.mark.parametrize("way", ["status", "event", "finish reason"])
def test_a_question_that_is_refused_does_not_end_its_chat(
    ask: Ask, provider: Provider, chat: Context, name: str, way: str
) -> None:
    def answer(request: Request) -> Answer:
        if not has(request, "poison"):
            return FINE
        if way == "finish reason" and request.format != "openai-responses":
            return Answer(is_blocked=True)
        status = 200 if way == "event" and request.format == "openai-responses" else 400
        raise Rejection(status, "Your prompt was flagged.", code="invalid_prompt")

    provider.answer = answer

    shown = [ask(text) for text in ("Hello", "poison", "Then", "Bye")]

    # ADK's exception does not show the refused request, and no whole message does. A tool may have
    # run unseen, so the next question begins with the remedy.
    lacks_evidence = name == "google_adk-gemini" or (name, way) == (
        "langgraph-claude",
        "finish reason",
    )
    assert shown == [
        "completed",
        FILTERED,
        FILTERED if lacks_evidence else "completed",
        "completed",
    ]
    assert [each["seq"] for each in chat.history() if each.get("hidden")] == [3]


def test_h11_a_run_whose_tool_has_started_is_not_repeated(
    ask: Ask, provider: Provider, chat: Context, log: Path
) -> None:
    def answer(request: Request) -> Answer:
        if steps_since_question(request.steps):
            raise Rejection(400, TOO_LONG)
        return calling("A")

    provider.answer = lambda _: FINE
    ask("word " * 4_000)
    provider.answer = answer

    assert "too large" in ask("Where?")
    assert (log.read_text(), len(provider.rejected)) == ("track A\n", 1)
    assert chat.info().token_budget < 3_000


def test_a_key_that_is_refused_changes_no_window(
    ask: Ask, provider: Provider, chat: Context
) -> None:
    def answer(_: Request) -> Answer:
        raise Rejection(401, "Incorrect API key provided: sk-secret.")

    provider.answer = answer

    assert "secret" not in json.dumps([ask("One"), ask("Two"), [*chat.history()]])
    assert (len(provider.rejected), chat.page().hidden) == (2, [])
