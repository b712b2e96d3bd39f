"""Compares the failures of a manual with the list of intended breaks, and with the changelog."""

import re
import tomllib
from collections.abc import Mapping, Sequence
from pathlib import Path

import msgspec


class Break(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """An entry of tests/previous_manual/breaks.toml, which explains the fields."""

    fails: list[str]
    step: str = ""
    not_shown: str = ""
    edits: dict[str, str] = {}

    def __post_init__(self) -> None:
        if not self.fails or bool(self.step.strip()) == bool(self.not_shown):
            raise ValueError("A break needs `fails`, and either `step` or `not_shown`")
        if self.not_shown and any(map(is_test, self.fails)):
            raise ValueError("A test runs only what the manual shows, so its break needs a `step`")

    def covers(self, failure: str) -> bool:
        return any(_matches(pattern, failure) for pattern in self.fails)


def read_breaks(file: Path) -> list[Break]:
    tables = msgspec.convert(tomllib.loads(file.read_text("utf-8")), dict[str, list[Break]])
    return tables.get("breaks", [])


def is_test(failure: str) -> bool:
    return failure.startswith("tests/")


def mismatches(failures: Mapping[str, str], breaks: Sequence[Break], of_tests: bool) -> list[str]:
    """Failures that are not listed, and listed ones that do not occur. `failures` has the details
    of each, and comes either from the tests or from the static checks."""
    problems = [
        f'"{failure}" fails, and is not listed: {details}'
        for failure, details in failures.items()
        if not any(each.covers(failure) for each in breaks)
    ]
    patterns = [
        pattern for each in breaks for pattern in each.fails if is_test(pattern) == of_tests
    ]
    return problems + [
        f'"{pattern}" is listed, and does not fail'
        for pattern in patterns
        if not any(_matches(pattern, failure) for failure in failures)
    ]


def missing_steps(breaks: Sequence[Break], changelog: str, previous: str) -> list[str]:
    """The steps that the changelog lacks above the section of the previous release."""
    newer, _ = changelog.split(f"\n## {previous}.0 ")
    return [each.step for each in breaks if _one_line(each.step) not in _one_line(newer)]


def _matches(pattern: str, failure: str) -> bool:
    return bool(re.fullmatch(".*".join(map(re.escape, pattern.split("*"))), failure))


def _one_line(text: str) -> str:
    return " ".join(text.split())
