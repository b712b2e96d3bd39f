"""The product behaves the same on every Python that README names."""

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from support.contexts.digests import digests
from support.machine.environments import OTHER_PYTHONS, Environment
from support.machine.project_tools import tool

ROOT = Path(__file__).resolve().parents[2]
READING_TEXT = (
    "files",
    "formats",
    "contexts/test_identifiers.py",
    "contexts/test_shortening.py",
    "contexts/test_strategy_configs.py",
    "http/test_media.py",
    "service/test_compression.py",
)
"""The tests of the code with the most regular expressions."""


@pytest.fixture(params=OTHER_PYTHONS, ids=lambda python: python.name)
def python(request: pytest.FixtureRequest) -> Environment:
    request.param.install()
    return request.param


@pytest.mark.slow
@pytest.mark.full
def test_files_formats_and_identifiers_work(python: Environment) -> None:
    tests = [ROOT / "tests" / name for name in READING_TEXT]
    options = ["-q", "-m", "not slow", "-p", "no:cacheprovider"]
    python.run("-m", "pytest", *options, *tests, environment={"TEST_EFFORT": "0.1"})


@pytest.mark.slow
@pytest.mark.full
def test_w5_replicas_with_different_pythons_agree(python: Environment) -> None:
    assert python.run("-m", "support.contexts.digests").splitlines() == list(digests())


def test_readme_names_the_pythons_that_are_tested() -> None:
    programs = tool("programs").PROGRAMS
    oldest, newest = (re.findall(r"3\.\d+", programs[each.name].specs[0]) for each in OTHER_PYTHONS)
    assert f"Python {oldest[0]} or {newest[0]}" in (ROOT / "README.md").read_text("utf-8")


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("pythons", "chosen"),
    [
        ({"python3": 15, "python3.14": 14}, "python3"),
        ({"python3": 16, "python3.14": 14}, "python3.14"),
        ({"python3": 13, "python3.15": 15}, "python3.15"),
        ({"python3": 16}, None),
    ],
)
def test_make_prefers_a_tested_python_and_says_if_there_is_none(
    pythons: dict[str, int], chosen: str | None, tmp_path: Path
) -> None:
    for name, minor in pythons.items():
        (tmp_path / name).write_text(
            f'#!/bin/sh\n[ "$1" = -c ] || {{ echo "{name} was chosen" >&2; exit 1; }}\n'
            f'"{sys.executable}" -Sc "import sys; sys.version_info = 3, {minor}; $2"\n'
        )
        (tmp_path / name).chmod(0o755)
    for name in ("make", "sed"):
        (tmp_path / name).symlink_to(str(shutil.which(name)))

    make = ["make", f"VENV={tmp_path}", f"{tmp_path}/.python"]
    done = subprocess.run(
        make, cwd=ROOT, env={"PATH": str(tmp_path)}, capture_output=True, text=True
    )

    assert (f"{chosen} was chosen" if chosen else "none of the Pythons that we test") in done.stderr
