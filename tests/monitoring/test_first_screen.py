"""The dashboard's first screen and the alerts, in a real Prometheus with short intervals."""

from pathlib import Path

import pytest

from support.fault_runs import monitoring_run


@pytest.mark.slow
@pytest.mark.full
def test_the_first_screen_and_the_alerts_are_true_with_none_one_and_all_nodes_dead(
    tmp_path: Path,
) -> None:
    monitoring_run.run(tmp_path)
