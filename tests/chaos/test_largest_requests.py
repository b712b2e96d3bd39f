"""The table of `make faults NAME=largest` knows every route, and a short run of it."""

import asyncio

import pytest

from context_node.base.config.settings import MIB, Settings
from context_node.server.options import node_options
from support.fault_runs.largest_requests import LargestRequests
from support.fault_runs.largest_run import ROUTES, LargestRun, Row, folder_on_disk
from support.machine.cgroups import NoCgroup


def test_s2_every_route_has_a_largest_form() -> None:
    """Add a new route to `LargestRequests.cases`, and run it: make faults NAME=largest ARGS=NAME"""
    cases = LargestRequests(node_options(Settings(memory_limit=512 * MIB)), 1).cases()

    assert {case.route for case in cases} == set(ROUTES)


@pytest.mark.slow
@pytest.mark.full
def test_s2_a_node_with_256_mib_survives_bursts_of_different_kinds_in_a_row() -> None:
    """What one burst leaves in memory must not be missing for the next."""
    names = [
        "putPolicy",
        "appendMessages:large",
        "appendMessages:many",
        "listContexts",
        "getWindow:wide",
    ]

    async def send() -> list[Row]:
        with folder_on_disk() as folder:
            run = LargestRun(folder, nodes=1, limit_bytes=256 * MIB, at_once=50)
            return [row async for row in run.run(run.cases(names))]

    try:
        rows = asyncio.run(send())
    except NoCgroup as error:
        pytest.skip(str(error))

    assert not any(row.problems for row in rows), "\n".join(map(str, rows))
    assert rows[-1].at_once["200"] > 0
