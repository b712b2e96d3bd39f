"""Answers outlive the workers of their app. `make faults NAME=deploy` has more, and their times."""

from pathlib import Path

import pytest

from support.clients.typescript_client import build_client
from support.fault_runs.deploy_run import DeployRun
from support.machine.missing import skip_outside_ci
from support.nodes.processes import three_nodes


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.timeout(900)
@pytest.mark.parametrize("ways", [["async", "sync"], ["typescript"]], ids="-".join)
def test_h12_every_question_gets_its_answer_while_workers_are_killed_and_rolled(
    tmp_path: Path, ways: list[str]
) -> None:
    if "typescript" in ways and (missing := build_client()):
        skip_outside_ci(missing)
    with three_nodes(tmp_path) as nodes:
        report = DeployRun(tmp_path, [node.url for node in nodes], ways).play(answers=50)

    assert report.resumed_s["kill"] and report.resumed_s["handover"]
