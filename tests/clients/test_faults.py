"""The Python client against three real nodes that are killed, paused and restarted."""

import asyncio
from pathlib import Path

import pytest

from support.fault_runs.client_run import ClientRun
from support.fault_runs.machines import logs_on_error


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.crash
def test_no_call_fails_while_nodes_die_pause_and_restart(tmp_path: Path) -> None:
    """Nothing is doubled or lost, and each stream has every message once."""
    fault_run = ClientRun(tmp_path, nodes=3, seed=1)
    faults = ["kill a leader", "pause a leader", "restart one by one"]
    with logs_on_error(tmp_path):
        report = asyncio.run(fault_run.run(faults, 1.0))
    assert report.is_clean, [str(violation) for violation in report.violations[:20]]
    assert report.acknowledged > 100 and len(fault_run.answered) > 20
    print(f"{report.acknowledged:,} appends, the slowest took {fault_run.slowest_s:.1f} s")
