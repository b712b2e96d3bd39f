"""A short run of `make faults NAME=chaos`: real processes, real faults, and a check of every client
operation."""

import asyncio
from pathlib import Path

import pytest

from support.fault_runs.chaos_run import ChaosRun
from support.fault_runs.machines import logs_on_error


@pytest.mark.slow
@pytest.mark.crash
def test_s3_deaths_and_pauses_of_real_nodes_break_no_promise(tmp_path: Path) -> None:
    """S3, H1, H2, H4, H5: with three processes. A response with status 500 is a violation too."""
    chaos = ChaosRun(tmp_path, nodes=3, seed=1)
    with logs_on_error(tmp_path):
        report = asyncio.run(
            chaos.run(
                ["kill a leader", "pause a leader", "transfer a leader", "stop and start"], 3.0
            )
        )
    assert report.is_clean, [str(violation) for violation in report.violations[:20]]
    assert set(report.refused) <= {"unavailable", "outcome_unknown", "overloaded"}
    assert report.acknowledged > 200
    assert sum(report.faults.values()) >= 4
