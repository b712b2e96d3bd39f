"""What users and readers see has the field's standard words, not home-made ones."""

import ast
import re
import subprocess
import urllib.request
from collections.abc import Iterable, Iterator
from pathlib import Path

import pytest

from support.nodes.contextstore_process import running_node

ROOT = Path(__file__).resolve().parents[2]
PACKAGES = ("node/context_node", "operator/context_operator", "clients/python/contextstore")

HOME_MADE = {
    r"answer(s|ed|ing)?|repl(y|ies)": "response",
    r"refusals?": "error",
    r"troubles?": "condition",
    r"away": "unreachable",
    r"cut off": "partitioned",
    r"clock (is )?wrong": "clock skew",
    r"other secret": "secret mismatch",
    r"certificate ending": "certificate expiring",
    r"copies": "replicas",
    r"(without a|without|no) majority": "quorum lost",
    r"places?": "index, position",
    r"heads?": "headers, record, pinned prefix",
    r"drafts?": "prepared message",
    r"judg(e|es|ed|ing)": "validator",
    r"strangers?": "unauthenticated client",
    r"storms?": "fault-injection run",
    r"resting|rests": "quiesced",
    r"patien(ce|t)": "timeout, retry budget",
    r"pass(es)?": "reconcile",
}
"""Patterns of whole words, with the standard words for them."""

OTHER_SENSES = (
    # A model's answer.
    r"model (can )?answer(ed)?|provider s answer|parts that answer|answer tokens",
    r"(turns|store) py answer|formats provider answers",
    # The last message of a branch, as in Git.
    r"head seq|new head|ends at head|^head$|(branches|switches|commands|bodies|windows) py head",
    # Plain English.
    r"in place of",
)
"""Patterns of phrases in which such a word is the standard one, as `to_words` writes them."""


def to_words(text: str) -> str:
    """The words of a sentence, a path or a name in any case, in lower case between spaces."""
    return " ".join(re.findall(r"[A-Z]+(?![a-z])|[A-Z]?[a-z]+", text)).lower()


def find_home_made(texts: Iterable[str]) -> list[str]:
    """A sentence for each home-made word in `texts`."""
    found = []
    for text in texts:
        words = to_words(text)
        for phrase in OTHER_SENSES:
            words = re.sub(rf"\b({phrase})\b", "-", words)
        for pattern, standard in HOME_MADE.items():
            if word := re.search(rf"\b({pattern})\b", words):
                found.append(f"say {standard} for '{word[0]}' in: {text.strip()}")
    return found


def check(texts: list[str]) -> None:
    found = find_home_made(texts)
    assert texts and not found, "\n".join(found)


def public_names(scope: ast.Module | ast.ClassDef, path: str) -> Iterator[str]:
    """The public names that a module defines and the members of its classes, after `path`."""
    for statement in scope.body:
        match statement:
            case ast.ClassDef(name) | ast.FunctionDef(name) | ast.AsyncFunctionDef(name):
                names = [name]
            case ast.Assign() | ast.AnnAssign():
                names = [one.id for one in ast.walk(statement) if is_assigned(one, ast.Name)]
            case _:
                continue
        if isinstance(scope, ast.ClassDef):
            names += [one.attr for one in ast.walk(statement) if is_assigned(one, ast.Attribute)]
        yield from (f"{path}:{name}" for name in names if not name.startswith("_"))
        if isinstance(statement, ast.ClassDef):
            yield from public_names(statement, path)


def is_assigned(node: ast.AST, kind: type[ast.Name] | type[ast.Attribute]) -> bool:
    return isinstance(node, kind) and isinstance(node.ctx, ast.Store)


def test_words_are_found_in_names_and_sentences_but_not_inside_other_words() -> None:
    wrong = ["NoAnswer", "is_cut_off", "HEAD_BYTES", "tests/storms.py", "It has 3 copies."]
    assert len(find_home_made(wrong)) == len(wrong)
    assert find_home_made(["placement", "replace", "headers", "troubleshooting.md"]) == []
    source = "A = _b = 1\nclass C:\n  d: int\n  def __init__(self): self.e = f = 1"
    assert list(public_names(ast.parse(source), "m")) == ["m:A", "m:C", "m:d", "m:e"]


@pytest.mark.parametrize("path", ["/openapi.json", "/metrics"])
def test_a_node_describes_itself_in_standard_words(path: str, tmp_path: Path) -> None:
    with running_node(tmp_path) as node, urllib.request.urlopen(node.url + path) as response:
        text = response.read().decode()
    check(re.split(r'\n|(?<=",)|(?<=\.) ', text.replace("\\n", " ")))


@pytest.mark.parametrize("name", ["alerts.yml", "dashboard.json"])
def test_alerts_and_the_dashboard_use_standard_words(name: str) -> None:
    text = (ROOT / "docs/operating/prometheus" / name).read_text("utf-8")
    check(text.splitlines())


def test_files_are_named_in_standard_words() -> None:
    listed = subprocess.check_output(["git", "ls-files", ":!findings"], cwd=ROOT, text=True)
    check(listed.splitlines())


@pytest.mark.parametrize("package", PACKAGES)
def test_public_names_use_standard_words(package: str) -> None:
    names = [
        name
        for path in (ROOT / package).rglob("*.py*")
        if path.suffix in (".py", ".pyi")
        for name in public_names(ast.parse(path.read_bytes()), str(path.relative_to(ROOT)))
    ]
    check(names)
