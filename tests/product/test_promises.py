"""The page of promises is complete, and each promise has a test that is named after it. The page of
rules is complete too: comments name promises and rules by number."""

import ast
import re
from functools import cache
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
PAGE = (ROOT / "docs/promises.md").read_text(encoding="utf-8")
RULES = (ROOT / "docs/internals/architecture.md").read_text(encoding="utf-8")
COUNTS = {"H": 12, "W": 24, "S": 8, "B": 6}
NUMBERS = [f"{kind}{at}" for kind, count in COUNTS.items() for at in range(1, count + 1)]


def test_every_promise_is_on_the_page() -> None:
    assert re.findall(r"^- \*\*([HWSB]\d+)\*\* ", PAGE, re.MULTILINE) == NUMBERS


@pytest.mark.sampled
@pytest.mark.parametrize("number", NUMBERS)
def test_make_test_has_a_test_of_each_promise(number: str) -> None:
    tests = numbered_tests().get(number, [])
    assert not all(map(is_marked_slow, tests)), f"`make test` has no test_{number.lower()}_…"


@cache
def numbered_tests() -> dict[str, list[str]]:
    """The tests as `PATH::NAME`, by each number at the beginning of their names."""
    tests: dict[str, list[str]] = {}
    for path in sorted(ROOT.glob("tests/*/test_*.py")):
        text = path.read_text(encoding="utf-8")
        for numbers, rest in re.findall(r"def test_((?:[a-z]\d+_)+)([^(]*)", text):
            for number in numbers.upper().split("_")[:-1]:
                tests.setdefault(number, []).append(f"{path}::test_{numbers}{rest}")
    return tests


def is_marked_slow(test: str) -> bool:
    path, _, name = test.partition("::")
    marks: list[ast.expr] = []
    for node in ast.walk(ast.parse((ROOT / path).read_text(encoding="utf-8"))):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and node.name == name:
            marks += node.decorator_list
        elif isinstance(node, ast.Assign) and ast.unparse(node.targets[0]) == "pytestmark":
            marks.append(node.value)
    return any("mark.slow" in ast.unparse(mark) for mark in marks)


@pytest.mark.slow
def test_every_number_in_the_source_is_explained() -> None:
    explained = set(re.findall(r"^- \*\*([A-Z]\d+)\*\* ", PAGE + RULES, re.MULTILINE))
    named = {
        number
        for folder in ("node/context_node", "library/context_windows", "node/native/src", "tests")
        for path in (ROOT / folder).rglob("*")
        if path.suffix in (".py", ".pyi", ".rs")
        for number in re.findall(r"\b[HIPSW]\d{1,2}\b", path.read_text(encoding="utf-8"))
    }
    assert len(named) > 30
    assert named - explained == set()
