"""Each recipe of the manual gives the model the window of `fit`, at about its bill."""

from collections.abc import Iterator

import pytest

from support.machine.manual import block_with, blocks
from support.machine.missing import skip_outside_ci
from support.ways_in.coding_run import FULL, SHORT
from support.ways_in.harness import Harness, NotInstalled, running_harness
from support.ways_in.outcomes import HEADER, Outcome
from support.ways_in.recipes import Run, Variant, all_runs

RUNS = all_runs()
TESTED = [run for run in RUNS.values() if not run.recipe.for_comparison]
IN_EVERY_RUN = [
    RUNS[name]
    for name in (
        "ai_sdk/respond/claude",
        "gateway/chat_completions/gpt",
        "langchain/middleware/claude",
        "library/loop/gpt",
        "openai_agents/middleware/gpt",
        "pydantic_ai/store/claude",
        "python_client/streamed/claude",
        "typescript_client/turn/gpt",
    )
]
"""The recipes whose long run is part of a plain `.ci/run`."""


class RecipeFailed(Exception):
    """The run was measured, and has faults. A recipe that raises an error is never expected to."""


@pytest.fixture(scope="module")
def short(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Harness]:
    with running_harness(tmp_path_factory.mktemp("short"), SHORT) as harness:
        yield harness


@pytest.fixture(scope="module")
def full(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Harness]:
    with running_harness(tmp_path_factory.mktemp("full"), FULL) as harness:
        yield harness


def case(run: Run) -> object:
    fails = run.variant.fails
    marks = [pytest.mark.xfail(reason=fails, raises=RecipeFailed)] if fails else []
    if run not in IN_EVERY_RUN:
        marks.append(pytest.mark.full)
    return pytest.param(run, id=run.name, marks=marks)


def check(outcome: Outcome) -> None:
    table = f"\n{HEADER}\n{outcome.row}"
    assert not outcome.error, f"{table}\n{outcome.error}"
    if outcome.faults:
        raise RecipeFailed(table)


@pytest.mark.slow
@pytest.mark.parametrize("run", [case(run) for run in TESTED if run.variant.short])
def test_a_recipe_holds_in_a_short_run(run: Run, short: Harness) -> None:
    check(short.measure(run))


@pytest.mark.slow
@pytest.mark.timeout(1200)  # The first run of a language installs its packages.
@pytest.mark.parametrize("run", [case(run) for run in TESTED])
def test_a_recipe_holds_in_a_long_run(run: Run, full: Harness) -> None:
    try:
        check(full.measure(run))
    except NotInstalled as error:
        skip_outside_ci(str(error))


MISTAKES = {
    "times the bill": ("format=format", "format=format, cache_marks=False"),
    "a request of": ("budget=32_000", "budget=32_000 * 2"),
    "without the rule": ("format=format", "format=format, policy='last_n'"),
    "without the instructions": ("instructions=instructions", "instructions=None"),
    "ran twice": ("results = run_tools(answer)", "run_tools(answer); results = run_tools(answer)"),
    "refused": ("**window.request", "**{**window.request, 'messages': window.messages[1:]}"),
    "calls instead of": ("if not results:", "if True:"),
}


@pytest.mark.slow
@pytest.mark.parametrize("fault", MISTAKES)
@pytest.mark.full
def test_a_mistake_in_a_recipe_is_found(fault: str, short: Harness) -> None:
    right = RUNS["library/loop/claude"]
    variant = Variant(replace={**right.variant.replace, **dict([MISTAKES[fault]])})
    outcome = short.measure(right._replace(name="library/mistake/claude", variant=variant))
    assert fault in outcome.row and not outcome.error, outcome.row


def test_each_recipe_still_matches_the_manual() -> None:
    for run in RUNS.values():
        assert run.code(1_000) or run.recipe.gateway


def test_each_example_of_the_frameworks_page_is_run() -> None:
    page = "docs/clients/frameworks.md"
    runs = [run for run in RUNS.values() if run.recipe.page == page]
    used = {block_with(words, page, run.language) for run in runs for words in run.recipe.blocks}
    examples = blocks(page, "python") + blocks(page, "ts")
    assert [block for block in examples if block not in used] == []
