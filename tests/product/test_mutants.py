"""`make mutants` says what is wrong with its arguments, finds the tests, and prints survivors."""

import subprocess
from pathlib import Path

import pytest

from support.machine.project_tools import tool
from support.nodes.processes import clean_environment

ROOT = Path(__file__).resolve().parents[2]
ANSWERS = "node/context_node/service/answers"
STOP_RULES = f"{ANSWERS}/ending/stop_rules.py"

mutants = tool("mutants/run")


@pytest.mark.parametrize(
    ("arguments", "advice"),
    [
        ([], "Name the module to change"),
        (["--files", "steps.py"], "steps.py does not exist"),
        (["--files", ANSWERS], "is no Python file"),
        (["--files", "tools/dist.py"], "is in none of the packages"),
        (["--files", STOP_RULES, "tests/turns/test_none.py"], "test_none.py does not exist"),
    ],
)
def test_a_wrong_argument_is_explained(
    arguments: list[str], advice: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert mutants.main(arguments) == 2
    assert advice in capsys.readouterr().err


@pytest.mark.slow
def test_a_module_has_the_tests_that_import_it_or_else_those_of_its_users() -> None:
    direct, indirect = mutants.modules_named([STOP_RULES, f"{ANSWERS}/beginning/new_turns.py"])

    assert mutants.tests_of(direct) == ["tests/turns/test_stop_rules.py"]
    assert "tests/turns/test_overlaps.py" in mutants.tests_of(indirect)


@pytest.mark.slow
@pytest.mark.full
def test_the_survivors_of_too_few_tests_are_printed_and_no_file_changes() -> None:
    before = (ROOT / STOP_RULES).read_bytes(), {*ROOT.iterdir()}
    command = ["make", "mutants", f"FILE={STOP_RULES}", "ARGS=-k archive"]

    done = subprocess.run(
        command, cwd=ROOT, env=clean_environment(), capture_output=True, text=True
    )

    assert done.returncode == 0, done.stdout + done.stderr
    assert "in needs_question\n-    return stop.user is not None or " in done.stdout
    assert "no test calls _named_waiting, decide, is_in_turn" in done.stdout
    assert " killed, " in done.stdout.splitlines()[-1]
    assert before == ((ROOT / STOP_RULES).read_bytes(), {*ROOT.iterdir()})
