"""The manual's recipes run real frameworks inside `respond`, against a strict provider."""

import json
import re
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from contextstore import Context
from formats import validators
from formats.provider import Answer, Call, Provider, Request, running
from formats.validators.processes import Command, Process
from support.machine.environments import PYTHON_SDKS
from support.machine.manual import ROOT, block_with, recipe_file
from support.machine.waiting import wait_until
from support.nodes.processes import RunningNode
from support.pages.tabs import outline, read_page

PAGE = "docs/clients/python-agents.md"
MADE_UP = re.compile(r'("(?:id|\w+_id|\w*[sS]ignature|encrypted_content)": )("[^"]+")')
Json = dict[str, Any]

LONG = [pytest.mark.slow, pytest.mark.full]


class Recipe(NamedTuple):
    framework: str
    words: str
    """They find its block in the manual."""
    format: str
    model: str

    @property
    def code(self) -> str:
        return block_with(self.words, PAGE, "python")


RECIPES = {
    "pydantic_ai-gpt": Recipe("pydantic_ai", "VercelAIAdapter", "ai-sdk", "gpt-5.2"),
    "pydantic_ai-claude": Recipe("pydantic_ai", "VercelAIAdapter", "ai-sdk", "claude-opus-5-5"),
    "langgraph-gpt": Recipe("langgraph", "agent.astream", "langchain", "gpt-5.2"),
    "langgraph-claude": Recipe("langgraph", "agent.astream", "langchain", "claude-opus-5-5"),
    "openai_agents-gpt": Recipe("openai_agents", "run_streamed", "openai-responses", "gpt-5.2"),
    "google_adk-gemini": Recipe("google_adk", "InMemoryRunner", "gemini", "gemini-3-pro"),
}


def calling(*orders: str, tool: str = "track") -> Answer:
    return Answer("Hm.", "Let me look.", [Call(tool, {"order": each}) for each in orders])


DONE, OUTAGE = Answer("So.", "In Oslo."), Answer()

NESTED = (
    Answer(text="I will ask.", calls=[Call("research", {"request": "Find A."})]),
    Answer(text="Murmuring.", calls=[Call("track", {"order": "A"})]),
    Answer(text="The report."),
    Answer(text="In Oslo."),
)
"""An agent calls a tool in which another agent speaks, and uses a tool of its own."""


class App:
    """Two workers, each a process of its own, and their provider."""

    def __init__(self, recipe: Recipe, log: Path) -> None:
        self.recipe, self.log = recipe, log
        self.script: list[Answer] = []
        """The provider's next responses."""
        self.requests: list[Request] = []
        self.problems: list[str] = []
        self.workers: list[Process] = []

    def validate(self, format: str, window: Json, model: str) -> list[str]:
        if self.script and self.script[0] is OUTAGE:
            self.script.pop(0)
            return ["The model is down."]
        self.problems += validators.problems(format, window, model)
        return []

    def answer(self, request: Request) -> Answer:
        self.requests.append(request)
        return self.script.pop(0)

    def respond(self, chat: Context, worker: int, *script: Answer, **job: Any) -> Json:
        self.script[:] = script
        job = {"chat": chat.id, "code": self.recipe.code, "format": self.recipe.format, **job}
        (outcome,) = self.workers[worker].ask([job])
        assert not self.script, outcome
        return dict(outcome)

    def tool_runs(self) -> list[str]:
        return sorted(self.log.read_text().splitlines())

    def times_sent(self, words: str) -> int:
        """Return how often the newest request has these words."""
        return json.dumps(self.requests[-1].window).count(words)


@pytest.fixture(
    scope="module",
    params=[pytest.param(each, id=name, marks=LONG) for name, each in RECIPES.items()],
)
def started(
    request: pytest.FixtureRequest,
    node: RunningNode,
    installed_sdks: None,
    tmp_path_factory: pytest.TempPathFactory,
) -> Iterator[App]:
    recipe = request.param
    app = App(recipe, tmp_path_factory.mktemp("tools") / "log")
    with running(app.answer, app.validate) as provider:
        command = worker_command(app, node, provider)
        with closing(Process(command)) as first, closing(Process(command)) as second:
            app.workers = [first, second]
            yield app


def worker_command(app: App, node: RunningNode, provider: Provider) -> Command:
    script = ROOT / "tests/support/clients/framework_worker.py"
    arguments = [PYTHON_SDKS.folder / "bin/python", script, app.recipe.framework, app.recipe.model]
    environment = {
        **provider.environment,
        "PYTHONPATH": ":".join(str(ROOT / folder) for folder in PYTHON_SDKS.sources),
        "CONTEXTSTORE_URL": node.url,
        "TOOL_LOG": str(app.log),
    }
    return Command([*map(str, arguments)], environment)


@pytest.fixture
def app(started: App) -> Iterator[App]:
    started.log.write_text("")
    started.requests.clear()
    started.problems.clear()
    yield started
    assert not started.problems


def asking(text: str) -> Json:
    return {"id": re.sub(r"\W", "", text), "role": "user", "content": text}


def shown(chat: Context) -> list[str]:
    return [each for each in outline(read_page(chat)["messages"][-1]) if each != "reasoning"]


def unmarked(value: Any) -> Any:
    """Remove cache breakpoints, which our window adds. A text has to be a block to carry one."""
    match value:
        case [{"type": "text", "text": text}]:
            return text
        case list():
            return [unmarked(each) for each in value]
        case dict():
            return {name: unmarked(each) for name, each in value.items() if name != "cache_control"}
    return value


def comparable(request: Request) -> list[str]:
    """Return all that a model reads. The provider makes up new ids in each conversation."""
    numbers: dict[str, int] = {}

    def numbered(found: re.Match[str]) -> str:
        return f"{found[1]}{numbers.setdefault(found[2], len(numbers))}"

    text = json.dumps(unmarked(request.window), indent=1, sort_keys=True)
    return MADE_UP.sub(numbered, text).splitlines()


@pytest.mark.parametrize("name", RECIPES)
def test_a_recipe_has_at_most_ten_lines_after_its_imports(name: str) -> None:
    code = RECIPES[name].code
    assert len(code[code.index("async def ask") :].splitlines()) <= 10


def test_another_worker_sends_all_that_the_framework_would_in_the_second_turn(
    app: App, chat: Context
) -> None:
    turn = calling("A", "B"), calling("C"), DONE
    app.script[:] = *turn, DONE
    app.workers[0].ask([{"alone": ["Where?", "Sure?"]}])
    own = app.requests[-1]
    app.log.write_text("")

    first = app.respond(chat, 0, *turn, question=asking("Where?"))
    page = shown(chat)
    second = app.respond(chat, 1, DONE, question=asking("Sure?"))

    assert (
        first
        == second
        == {"text": "In Oslo.", "ending": "completed", "error": None, "undecided": []}
    )
    call = "tool-track output-available"
    assert page == ["Let me look.", call, call, "Let me look.", call, "In Oslo."]
    assert app.tool_runs() == ["track A", "track B", "track C"]
    assert comparable(app.requests[-1]) == comparable(own)
    assert sum(each["input_tokens"] for each in chat.info().usage.values()) == 400


def test_a_stop_lets_the_tool_finish_and_the_chat_goes_on(app: App, chat: Context) -> None:
    with ThreadPoolExecutor(1) as pool:
        answer = pool.submit(app.respond, chat, 0, calling("slow"), question=asking("Where?"))
        wait_until(lambda: app.tool_runs() or answer.done(), "the tool to start", 120)
        wait_until(lambda: "tool-track input-available" in shown(chat), "the call to show", 60)
        chat.stop()
        assert answer.result(60)["ending"] == "stopped"
    assert len(app.requests) == 1

    assert app.respond(chat, 1, DONE, question=asking("Well?"))["ending"] == "completed"
    assert app.tool_runs() == ["track slow"]
    assert app.times_sent("slow is in Oslo.") == 1


@pytest.mark.parametrize("kind", ["agent", "tool"])
def test_what_happens_inside_a_call_belongs_to_that_call(
    app: App, chat: Context, kind: str
) -> None:
    code = app.recipe.code + f"agent = nesting({kind!r})"

    outcome = app.respond(chat, 0, *NESTED, question=asking("Where?"), code=code, streams=True)
    page = shown(chat)
    app.respond(chat, 1, DONE, question=asking("Sure?"), code=code)

    assert (outcome["ending"], app.tool_runs()) == ("completed", ["track A"])
    assert "Murm" not in outcome["streamed"]
    assert page == ["I will ask.", "tool-research output-available", "In Oslo."]
    assert [app.times_sent(words) for words in ("Murm", "A is in", "The report.")] == [0, 0, 1]


def test_a_retry_goes_on_after_the_finished_step(app: App, chat: Context) -> None:
    failed = app.respond(chat, 0, calling("A"), OUTAGE, question=asking("Where?"))
    assert failed["ending"] == "failed" and "The model is down" in failed["error"]

    assert app.respond(chat, 1, DONE, question=asking("Where?"))["ending"] == "completed"
    assert app.tool_runs() == ["track A"]
    assert app.times_sent("A is in Oslo.") == 1
    assert shown(chat) == ["Let me look.", "tool-track output-available", "In Oslo."]


@pytest.mark.parametrize("is_approved", [True, False])
def test_another_worker_resumes_an_approval(app: App, chat: Context, is_approved: bool) -> None:
    paused = app.respond(chat, 0, calling("A", tool="refund"), question=asking("Refund!"))
    assert (paused["ending"], paused["error"], app.tool_runs()) == (None, None, [])
    assert shown(chat)[-1] == "tool-refund approval-requested"

    (call,) = paused["undecided"]
    code = app.recipe.code + block_with("run_approved", PAGE, "python")
    ask = "ask" if app.recipe.framework == "pydantic_ai" else "ask_or_resume"
    resumed = app.respond(chat, 1, DONE, decision=[call, is_approved], code=code, ask=ask)

    assert (resumed["ending"], resumed["error"]) == ("completed", None)
    assert app.tool_runs() == ["refund A"] * is_approved
    assert app.times_sent("is refunded" if is_approved else "denied") == 1
    state = "output-available" if is_approved else "output-denied"
    assert shown(chat) == ["Let me look.", f"tool-refund {state}", "In Oslo."]


def test_the_middleware_fits_each_step_of_a_long_run(app: App, chat: Context) -> None:
    code = app.recipe.code.replace(
        "(agent, window.messages)", "(agent, window.messages, **options)"
    )
    if app.recipe.framework == "google_adk":
        code += block_with("def fit_step", PAGE, "python").replace("32_000", "4_000")
        code += "agent.before_model_callback = fit_step"
    steps = [calling(f"long-{number}") for number in range(8)]

    outcome = app.respond(chat, 0, *steps, DONE, question=asking("All?"), code=code, fits=True)

    assert (outcome["ending"], outcome["error"]) == ("completed", None)
    # Each result has the sentence 300 times, in about 1,200 tokens.
    assert 300 <= app.times_sent("It rains there.") <= 1_000
    assert json.dumps([*chat.history()]).count("It rains there.") == 8 * 300


def test_the_adapter_of_the_store_refuses_to_store_the_chat_again(app: App, chat: Context) -> None:
    outcome = app.respond(chat, 0, question=asking("Where?"), ask="ask_with_adapter")

    assert outcome["ending"] == "failed" and "would store them twice" in outcome["error"]
    assert json.dumps([each["parts"] for each in chat.history()]).count("Where?") == 1


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.parametrize("started", [RECIPES["langgraph-gpt"]], ids=["langgraph"], indirect=True)
def test_a_graph_asks_its_user_and_goes_on_with_the_reply(app: App, chat: Context) -> None:
    code = recipe_file("graph_interrupts.py")
    code += (
        "ask = lambda window: ask_graph(window, asking, {'configurable': {'thread_id': chat_id}})"
    )

    for text in "Where?", "A-17", "Another?":
        assert app.respond(chat, 0, question=asking(text), code=code)["ending"] == "completed"

    first = ["data-progress", "I have read 1.", "Which order?"]
    again = ["data-progress", "I have read 6.", "Which order?"]
    page = [outline(message) for message in read_page(chat)["messages"]]
    assert page == [["Where?"], first, ["A-17"], ["A-17 is in Oslo."], ["Another?"], again]


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.parametrize("started", [RECIPES["google_adk-gemini"]], ids=["adk"], indirect=True)
def test_a_workflow_of_agents_answers_and_is_retried(app: App, chat: Context) -> None:
    job = {"question": asking("Where?"), "code": app.recipe.code + "agent = workflow()"}

    assert app.respond(chat, 0, calling("A"), DONE, OUTAGE, **job)["ending"] == "failed"
    retried = app.respond(chat, 1, Answer(text="Still."), Answer(text="Checked."), **job)

    assert (retried["ending"], retried["error"]) == ("completed", None)
    assert (app.tool_runs(), app.times_sent("Where?")) == (["track A"], 1)
    assert shown(chat)[-3:] == ["In Oslo.", "Still.", "Checked."]


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.parametrize("started", [RECIPES["langgraph-gpt"]], ids=["langgraph"], indirect=True)
def test_a_summary_of_the_graph_is_not_stored_as_a_question(app: App, chat: Context) -> None:
    code = app.recipe.code + "agent = summarizing()"

    app.respond(chat, 0, DONE, question=asking("Where?"), code=code)
    app.respond(chat, 0, Answer(text="A summary."), DONE, question=asking("Sure?"), code=code)

    assert app.times_sent("A summary.") == 1
    page = [outline(message)[-1] for message in read_page(chat)["messages"]]
    assert page == ["Where?", "In Oslo.", "Sure?", "In Oslo."]
