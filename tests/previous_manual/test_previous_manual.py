"""A program that follows the previous release's manual works with this build.

If a test fails here, undo the change. Only if users gain by it, add it to breaks.toml.
"""

import tomllib
from pathlib import Path

import pytest

from support.machine.manual import ROOT
from support.previous_manual.blocks import read_manual
from support.previous_manual.breaks import mismatches, missing_steps, read_breaks
from support.previous_manual.old_tests import OldTests
from support.previous_manual.stage import (
    UNACCOUNTED,
    account,
    problems_of_tests,
    static_failures,
)
from support.releases.builds import COMMITS, PREVIOUS, source_of

HERE = Path(__file__).parent
BREAKS = read_breaks(HERE / "breaks.toml")
PLAN = tomllib.loads((HERE / "manual.toml").read_text("utf-8"))


def test_the_changelog_has_the_step_of_each_break() -> None:
    assert missing_steps(BREAKS, (ROOT / "CHANGELOG.md").read_text("utf-8"), PREVIOUS) == []


@pytest.mark.slow
@pytest.mark.usefixtures("programs")
def test_each_name_exists_and_each_resource_is_accepted() -> None:
    source = source_of(PREVIOUS)
    failures = static_failures(read_manual(source), source, ROOT)
    problems = mismatches(failures, BREAKS, of_tests=False)
    assert not problems, "\n".join(problems)


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.timeout(2400)
@pytest.mark.usefixtures("programs")
def test_each_block_runs_or_is_accounted_for(capsys: pytest.CaptureFixture[str]) -> None:
    source = source_of(PREVIOUS)
    manual = read_manual(source)
    folder = ROOT / "build/previous-manual" / COMMITS[PREVIOUS]
    old = OldTests(source, manual, ROOT, folder)

    problems = problems_of_tests(old, PLAN["tests"], BREAKS)

    groups = account(manual, old.blocks_run(), PLAN["reasons"])
    lines = [f"{block.place}\t{name}\n" for name, blocks in groups.items() for block in blocks]
    (folder / "blocks.tsv").write_text("".join(lines))
    with capsys.disabled():
        print(f"\n{len(lines)} blocks and example files of {PREVIOUS}, in {folder}/blocks.tsv:")
        print("\n".join(f"{len(blocks):5} {name}" for name, blocks in groups.items()))
    problems += [f"{block.place} needs a test or a reason" for block in groups[UNACCOUNTED]]
    assert not problems, "\n".join(problems)
