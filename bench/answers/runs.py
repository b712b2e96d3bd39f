"""Runs the app against one side's servers, and measures what its turns cost."""

import os
import subprocess
import time
from dataclasses import dataclass
from pathlib import Path
from typing import IO

import msgspec

from processes import cpu_of_tree_s
from sides import Servers, Side
from workload import Mode, Phase, Plan, Waits, Workload

APP = Path(__file__).with_name("chat_app.py")
SETTLE_S, IDLE_S = 35, 20
"""A node writes its changes to SQLite within 30 seconds, and is idle only afterwards."""


@dataclass(frozen=True, slots=True)
class Cost:
    """The turns of one phase."""

    app_ms: float
    """The app's CPU time for a turn."""
    servers_ms: float
    """The CPU time of all servers for a turn, including what they would use while idle."""
    waits: list[Waits]


@dataclass(frozen=True, slots=True)
class Run:
    costs: dict[Mode, Cost]
    idle_ms: float | None
    """The CPU time of all servers in a second without requests. None if it was not measured."""


def run(side: Side, nodes: int, workload: Workload, *, with_idle: bool = False) -> Run:
    """Hold all turns on new servers. Raises `SystemExit` if an answer was lost or wrong."""
    with side.start(nodes, workload) as servers:
        costs = _run_app(side, servers, workload)
        idle_ms = _measure_idle_ms(servers) if with_idle else None
        for turn, texts in zip(workload.turns, servers.read_new_texts(workload.turns), strict=True):
            if texts != [turn.question, turn.answer]:
                raise SystemExit(f"FAILED: {side.name} has not stored the turn of {turn.chat_id}.")
    return Run(costs, idle_ms)


def _run_app(side: Side, servers: Servers, workload: Workload) -> dict[Mode, Cost]:
    plan = Plan(side.peer_packages is not None, servers.urls, workload.turns)
    # The peer shares its SQL with `make bench NAME=step`.
    path = f"{side.peer_packages}:{APP.parents[1] / 'report'}" if plan.is_peer else ""
    with subprocess.Popen(
        [side.python, APP],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        env={**os.environ, "PYTHONPATH": path},
    ) as app:
        assert app.stdin and app.stdout
        app.stdin.write(msgspec.json.encode(plan))
        app.stdin.close()
        _read_line(side, app.stdout)
        started_at = time.monotonic()
        used_s = [_measure_cpu_s(app.pid, servers, started_at, each) for each in workload.phases]
        waits = msgspec.json.decode(_read_line(side, app.stdout), type=list[Waits])
    costs = {}
    for phase, (app_s, servers_s) in zip(workload.phases, used_s, strict=True):
        turns = workload.turns_per_s * (phase.ends_s - phase.begins_s)
        measured = [
            each
            for turn, each in zip(workload.turns, waits, strict=True)
            if phase.begins_s <= turn.begins_s < phase.ends_s
        ]
        costs[phase.mode] = Cost(1000 * app_s / turns, 1000 * servers_s / turns, measured)
    return costs


def _read_line(side: Side, output: IO[bytes]) -> bytes:
    if line := output.readline():
        return line
    raise SystemExit(f"FAILED: the app of {side.name}. If it is overloaded, lower --turns-per-s.")


def _measure_cpu_s(
    app_pid: int, servers: Servers, started_at: float, phase: Phase
) -> tuple[float, float]:
    """Wait for the end of a phase. Returns the CPU time of the app and of the servers in it."""
    _sleep_until(started_at + phase.begins_s)
    app_s, servers_s = cpu_of_tree_s(app_pid), servers.cpu_s()
    _sleep_until(started_at + phase.ends_s)
    return cpu_of_tree_s(app_pid) - app_s, servers.cpu_s() - servers_s


def _sleep_until(moment: float) -> None:
    time.sleep(max(0, moment - time.monotonic()))


def _measure_idle_ms(servers: Servers) -> float:
    time.sleep(SETTLE_S)
    before_s = servers.cpu_s()
    time.sleep(IDLE_S)
    return 1000 * (servers.cpu_s() - before_s) / IDLE_S
