"""A short run of the chaos scenario `archive`: nodes are killed while they archive."""

import asyncio
from pathlib import Path

import pytest

from support.fault_runs.archive_run import ArchiveRun
from support.fault_runs.machines import logs_on_error


@pytest.mark.slow
@pytest.mark.full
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
