"""The page of promises is complete, and each promise names tests that exist. So is the page of
rules: comments name promises and rules by number."""

import ast
import re
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
PAGE = (ROOT / "docs/promises.md").read_text(encoding="utf-8")
RULES = (ROOT / "docs/internals/rules.md").read_text(encoding="utf-8")
COUNTS = {"H": 10, "W": 20, "S": 8, "B": 6}
NUMBERS = [f"{kind}{at}" for kind, count in COUNTS.items() for at in range(1, count + 1)]


def promises() -> list[tuple[str, list[str]]]:
    """The number of each promise with its tests, in the order of the page."""
    _, *sections = re.split(r"^\*\*([HWSB]\d+)\*\*$", PAGE.split("## Tests")[1], flags=re.MULTILINE)
    numbers, texts = sections[::2], sections[1::2]
    return [
        (number, re.findall(r"^- `(tests/[^`]+)`$", text, re.MULTILINE))
        for number, text in zip(numbers, texts, strict=True)
    ]


def test_every_promise_is_on_the_page_with_a_test() -> None:
    assert re.findall(r"^- \*\*([HWSB]\d+)\*\* ", PAGE, re.MULTILINE) == NUMBERS
    assert [number for number, tests in promises() if tests] == NUMBERS


@pytest.mark.sampled
@pytest.mark.parametrize(("number", "tests"), promises())
def test_the_tests_that_a_promise_names_exist(number: str, tests: list[str]) -> None:
    for test in tests:
        path, _, name = test.partition("::")
        tree = ast.parse((ROOT / path).read_text(encoding="utf-8"))
        names = {
            node.name
            for node in ast.walk(tree)
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
        }
        names |= {
            target.id
            for node in tree.body
            if isinstance(node, ast.Assign)
            for target in node.targets
            if isinstance(target, ast.Name)
        }
        assert name in names, f"{number} names {test}, which does not exist"


@pytest.mark.sampled
@pytest.mark.parametrize(("number", "tests"), promises())
def test_make_test_has_a_test_of_each_promise(number: str, tests: list[str]) -> None:
    assert not all(map(is_marked_slow, tests)), f"`make test` has no test of {number}"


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
