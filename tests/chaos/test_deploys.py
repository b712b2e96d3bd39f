"""Answers outlive the workers of their app. `make faults NAME=deploy` has more, and their times."""

from pathlib import Path

import pytest

from support.fault_runs.deploy_run import WAYS, DeployRun
from support.nodes.processes import three_nodes


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.timeout(900)
def test_h12_every_question_gets_its_answer_while_workers_are_killed_and_rolled(
    tmp_path: Path,
) -> None:
    with three_nodes(tmp_path) as nodes:
        report = DeployRun(tmp_path, [node.url for node in nodes], [*WAYS]).play(answers=50)

    assert report.resumed_s["kill"] and report.resumed_s["handover"]
