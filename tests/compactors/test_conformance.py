"""`contextstore strategy check` finds plugins that break the rules."""

from pathlib import Path

import pytest
from click.testing import CliRunner

from context_node.cli import main
from context_node.compactors.calls import RunError
from context_node.compactors.plugins.conformance import Case, cases, check_plugin
from context_node.compactors.replacements import call_plugin

TESTS = Path(__file__).parent.parent
EXAMPLE = TESTS.parent / "examples/strategy-plugin"
MODULE = "support.compactors.strategies"


@pytest.fixture(autouse=True)
def _path(monkeypatch: pytest.MonkeyPatch) -> None:
    """Lets the plugins' processes import the strategies."""
    monkeypatch.setenv("PYTHONPATH", f"{TESTS}:{EXAMPLE}")


def tried() -> list[Case]:
    """One case with a chat and one with tool calls, both with small budgets."""
    return [case for case in cases() if case.name in ("a chat, 1/8 of its size", TOOLS)]


TOOLS = "tool calls, 1/2 of its size"

FAULTS = {
    "drops_a_system_message": "keeps system messages",
    "changes_a_system_message": "keeps system messages",
    "tears_a_pair": "keeps calls with their results",
    "leaves_a_call_open": "keeps calls with their results",
    "exceeds_the_budget": "keeps the budget",
    "is_not_deterministic": "is deterministic",
    "depends_on_the_order_of_a_set": "is deterministic",
    "is_slow": "is fast enough",
    "mutates_its_input": "leaves its input alone",
    "returns_nothing": "returns messages",
    "is_a_coroutine": "returns messages",
    "returns_no_conversation": "keeps something",
    "returns_texts": "returns messages",
    "invents_results": "invents no calls or results",
    "changes_a_message": "keeps messages as they are",
    "changes_the_order": "keeps messages as they are",
    "gives_instructions": "writes no system messages",
    "raises": "returns messages",
    "ends_its_process": "returns messages",
}


@pytest.mark.slow
@pytest.mark.parametrize(("fault", "rule"), FAULTS.items())
async def test_the_kit_finds_a_planted_fault(fault: str, rule: str) -> None:
    timeout_s = 2.0 if fault == "is_slow" else 30.0
    findings = await check_plugin(f"{MODULE}:{fault}", timeout_s=timeout_s, tried=tried())
    assert rule in {finding.rule for finding in findings}, findings


@pytest.mark.parametrize("name", ["correct", "prints", "writes_as_openai"])
async def test_a_correct_strategy_has_no_findings(name: str) -> None:
    assert await check_plugin(f"{MODULE}:{name}", timeout_s=30.0, tried=tried()) == []


@pytest.mark.slow
async def test_the_example_package_keeps_every_rule_in_every_case() -> None:
    name = "newest_questions:newest_questions"
    assert await check_plugin(name, timeout_s=30.0) == []
    assert await check_plugin(name, {"roles": "user,assistant"}, 30.0, tried()[:1]) == []


async def test_the_example_package_writes_its_note_once() -> None:
    """Its last result is among the next messages."""
    name, case = "newest_questions:newest_questions", tried()[0]
    first = await call_plugin(name, case.messages, case.budget, {}, 30.0)
    earlier = [{"token_count": 20, **message} for message in first["result"]]
    second = await call_plugin(name, [*earlier, *case.turns], case.budget, {}, 30.0)
    assert str(second["result"]).count("were left out") == 1


async def test_an_error_does_not_quote_the_conversation() -> None:
    (finding, *_) = await check_plugin(f"{MODULE}:raises", timeout_s=30.0, tried=tried())
    assert finding.text.startswith("The plugin raised ValueError at strategies.py:")


async def test_wrong_arguments_are_named() -> None:
    (finding,) = await check_plugin(f"{MODULE}:correct", {"keep": 3}, 30.0)
    assert finding.text.endswith("correct() got an unexpected keyword argument 'keep'.")


async def test_a_plugin_that_is_not_installed_is_an_error() -> None:
    with pytest.raises(RunError, match="No plugin 'nope' is installed"):
        await check_plugin("nope")


def test_the_command_reports_an_error_once_and_no_rule_that_it_did_not_check(
    capfd: pytest.CaptureFixture[str],
) -> None:
    result = CliRunner().invoke(main, ["strategy", "check", f"{MODULE}:raises"])
    assert result.exit_code == 1
    assert "  FAILED  returns messages\n" in result.output
    assert "  ?       keeps the budget\n" in result.output and "  ok " not in result.output
    lines = capfd.readouterr().err.splitlines()
    assert "in raises" in lines[0] and lines[-1].startswith("ValueError: ") and len(lines) <= 4
    assert CliRunner().invoke(main, ["strategy", "check", "nope"]).exit_code == 2
