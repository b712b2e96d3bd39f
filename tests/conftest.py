"""Fixtures of all tests."""

import asyncio
import gc
from collections import Counter
from collections.abc import Callable, Coroutine
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest
import uvloop

from support.machine.cpu_times import CpuTimes
from support.machine.examples import configure_examples
from support.machine.loops import Run
from support.machine.temporary_files import keep_temporary_files_in_memory
from support.machine.waiting import until

LONGEST_FILES = "tests/simulation/test_simulation.py", "tests/ways_in/"


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--in-memory", action="store_true", help="keep temporary files in /dev/shm, if it has room"
    )
    parser.addoption("--cpu-times", type=Path, help="write each test's CPU time to this file")


def pytest_configure(config: pytest.Config) -> None:
    if config.getoption("in_memory"):
        keep_temporary_files_in_memory()
    if path := config.getoption("cpu_times"):
        config.pluginmanager.register(CpuTimes(path))
    gc.disable()  # Until the tests are collected, nearly all that is made stays.
    configure_examples(has_seed=config.getoption("hypothesis_seed") is not None)


def pytest_report_header(config: pytest.Config) -> str:
    seed = config.getoption("hypothesis_seed")
    return "examples: fixed" if seed is None else f"examples: new, by --hypothesis-seed={seed}"


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Mark the further cases of `sampled` tests as slow. Refuse two tests with one name:
    pytest-xdist would run only one of them."""
    sampled: set[str] = set()
    for item in items:
        if item.get_closest_marker("sampled") and not item.get_closest_marker("slow"):
            if (test := item.nodeid.partition("[")[0]) in sampled:
                item.add_marker(pytest.mark.slow)
            sampled.add(test)
    # Started last, the longest files would keep one worker busy while the others are idle.
    items.sort(key=lambda item: not item.nodeid.startswith(LONGEST_FILES))
    repeated = [name for name, count in Counter(item.nodeid for item in items).items() if count > 1]
    if repeated:
        raise pytest.UsageError(f"several tests have the name {repeated[0]}")


def pytest_collection_finish() -> None:
    """Keep the garbage collector away from modules and collected tests, which live to the end."""
    gc.freeze()
    gc.set_threshold(20_000)
    gc.enable()


@pytest.fixture(scope="module", autouse=True)
def _short_collections() -> None:
    """The same for the caches and the reports that earlier tests have left."""
    gc.collect()
    gc.freeze()


@pytest.fixture
def run() -> Run:
    """Runs a test on uvloop, as a node runs. At the end it closes the test's resources and
    waits until no task is left."""

    def go(check: Callable[[AsyncExitStack], Coroutine[Any, Any, None]]) -> None:
        async def bounded() -> None:
            async with asyncio.timeout(60.0):
                async with AsyncExitStack() as stack:
                    await check(stack)
                await until(
                    lambda: asyncio.all_tasks() == {asyncio.current_task()}, "all tasks to end"
                )

        with asyncio.Runner(loop_factory=uvloop.new_event_loop) as runner:
            runner.run(bounded())

    return go
