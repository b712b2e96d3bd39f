"""A short run of `make faults NAME=archive-chaos`: nodes are killed while they archive."""

import asyncio
from pathlib import Path

import pytest

from support.fault_runs.archive_run import ArchiveRun
from support.fault_runs.chat_run import ChatRun
from support.fault_runs.machines import logs_on_error


@pytest.mark.slow
@pytest.mark.crash
def test_leaders_killed_while_archiving_lose_and_duplicate_nothing(
    dsn: str, tmp_path: Path
) -> None:
    """H1, H2, H6, with three processes and a real Postgres."""
    run = ArchiveRun(tmp_path, dsn, seed=1)
    with logs_on_error(tmp_path):
        report = asyncio.run(run.inject_faults(3))
    assert not report.violations, report.violations[:20]
    assert report.kills == 3
    assert report.rows == report.acknowledged > 600
    assert report.checks > 20


@pytest.mark.slow
@pytest.mark.crash
def test_generated_chats_equal_their_model_under_kills_and_after_both_restores(
    dsn: str, tmp_path: Path
) -> None:
    """A short run of `make faults NAME=chats`."""
    with logs_on_error(tmp_path):
        report = asyncio.run(ChatRun(tmp_path, dsn, seed=1).inject_faults(kills=2, steps=15))
    assert len(report.compared) == 3 and all(report.compared.values())
    assert {"edit", "regenerate", "switch", "file", "erase", "fork"} <= report.done.keys()
