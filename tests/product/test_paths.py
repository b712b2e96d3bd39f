"""The pages that a newcomer has to read are short, and lead to a whole chat."""

import re
from pathlib import Path

import pytest

from support.machine.manual import ROOT

WORDS_MAX = 6_000
SUBJECTS = {"Tools", "Approvals", "Retrieval", "A guard", "A daily limit", "A sidebar"}

pytestmark = pytest.mark.parametrize("language", ["Python", "TypeScript"])


def path_in(page: str, language: str) -> list[Path]:
    """The pages that this page lists as the language's path."""
    file = ROOT / page
    (line,) = re.findall(rf"(?m)^- \*\*{language}:\*\* .*", file.read_text("utf-8"))
    return [file.parent / target for target in re.findall(r"\]\(([^)]+)\)", line)]


def text_of_path(language: str) -> str:
    return "\n".join(page.read_text("utf-8") for page in path_in("README.md", language))


def test_readme_and_the_manual_name_the_same_path(language: str) -> None:
    assert path_in("README.md", language) == path_in("docs/index.md", language)


def test_a_path_is_short_with_its_code(language: str) -> None:
    assert len(text_of_path(language).split()) < WORDS_MAX


def test_a_path_has_each_part_of_a_whole_chat(language: str) -> None:
    assert set(re.findall(r"(?m)^## (.*)", text_of_path(language))) >= SUBJECTS
