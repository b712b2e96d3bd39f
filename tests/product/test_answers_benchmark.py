"""`make bench NAME=answers` subtracts idling only from the seconds that belong to a wave."""

import asyncio
from importlib import import_module
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

BENCH = Path(__file__).resolve().parents[2] / "bench"


@pytest.mark.parametrize(("delay_s", "measured_s"), [(1, 6), (31, 36)])
def test_a_wave_ends_when_its_servers_have_settled(
    monkeypatch: pytest.MonkeyPatch, delay_s: int, measured_s: int
) -> None:
    for folder in "cluster", "node", "peers", "report", "answers":
        monkeypatch.syspath_prepend(BENCH / folder)
    answers, runs = import_module("answers"), import_module("runs")
    clock = SimpleNamespace(now_s=0)
    monkeypatch.setattr(runs, "time", SimpleNamespace(monotonic=lambda: clock.now_s))
    monkeypatch.setattr(runs, "cpu_of_tree_s", lambda _: 0)
    monkeypatch.setattr(answers, "NODE_DELAY_S", 0)

    async def ask_for_three_seconds(*_: object) -> None:
        clock.now_s += 3

    monkeypatch.setattr(runs.Run, "_ask", ask_for_three_seconds)
    servers = SimpleNamespace(pids=[], delay_s=delay_s, disk_bytes=AsyncMock(return_value=0))
    sides = [runs.Run(Mock(), Mock(), servers, Mock(), Mock()) for _ in range(15)]
    for side in sides:
        asyncio.run(side.fill(Mock(), size=10, users=0))

    asyncio.run(answers.take_turns(sides, "plain", SimpleNamespace(rounds=1, sizes=[10])))

    assert [wave.usage.elapsed_s for wave in sides[0].waves] == [measured_s]
