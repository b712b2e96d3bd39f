"""Reports the CPU time of each test file, with its fixtures and the processes that they start.

    make test ARGS="--cpu-times=build/cpu.tsv"

The file gets a row for each test: CPU seconds, wall seconds and name. It needs Linux's /proc.
"""

import os
import time
from collections import defaultdict
from collections.abc import Generator
from contextlib import suppress
from pathlib import Path

import pytest

FILES_SHOWN = 25


class CpuTimes:
    """A plugin for pytest. Workers measure, and send the figures along with their reports."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._cpu_s, self._wall_s = defaultdict[str, float](float), defaultdict[str, float](float)
        self._used_s = 0.0

    def pytest_collection_finish(self) -> None:
        self._used_s = tree_cpu_s(os.getpid())

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(
        self, call: pytest.CallInfo[None]
    ) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        if call.when == "teardown":
            before_s, self._used_s = self._used_s, tree_cpu_s(os.getpid())
            vars(report)["cpu_s"] = self._used_s - before_s
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self._wall_s[report.nodeid] += report.duration
        self._cpu_s[report.nodeid] += getattr(report, "cpu_s", 0.0)

    def pytest_terminal_summary(self, terminalreporter: pytest.TerminalReporter) -> None:
        files = defaultdict[str, float](float)
        with self._path.open("w") as rows:
            for test, cpu_s in _dearest_first(self._cpu_s):
                files[test.partition("::")[0]] += cpu_s
                rows.write(f"{cpu_s:.3f}\t{self._wall_s[test]:.3f}\t{test}\n")
        terminalreporter.section(f"{sum(files.values()):.0f} s of CPU time; the dearest files")
        for file, cpu_s in _dearest_first(files)[:FILES_SHOWN]:
            terminalreporter.line(f"{cpu_s:6.1f} s  {file}")


def _dearest_first(costs: dict[str, float]) -> list[tuple[str, float]]:
    return sorted(costs.items(), key=lambda each: -each[1])


def tree_cpu_s(pid: int) -> float:
    """The CPU time of a process and of all its descendants, running or ended (see proc(5))."""
    used_s = 0.0
    with suppress(OSError):  # It has just ended, so its parent will have its time.
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        own, ended = sum(map(int, fields[11:13])), sum(map(int, fields[13:15]))
        tick_s = 1 / os.sysconf("SC_CLK_TCK")
        used_s = (time.process_time() if pid == os.getpid() else own * tick_s) + ended * tick_s
        for children in Path(f"/proc/{pid}/task").glob("*/children"):
            used_s += sum(tree_cpu_s(int(child)) for child in children.read_text().split())
    return used_s
