"""H1, H2, H4, W5 of a real process that is killed repeatedly under load. `bench/faults/crash.py`
runs the same 100 times."""

import asyncio
from pathlib import Path

import pytest

from support.fault_runs.crash_run import CrashRun

pytestmark = [pytest.mark.crash, pytest.mark.slow]


@pytest.mark.full
def test_h1_kills_under_load_neither_lose_nor_repeat_acknowledged_messages(tmp_path: Path) -> None:
    """H1, H2, H4, W5: SIGKILL at random moments, also during a start, and a normal stop at the
    end."""

    async def check() -> None:
        tally = await CrashRun(tmp_path / "data", seed=5).run(kills=5)
        print(f"\n{tally}")
        assert tally.is_clean, tally
        assert tally.kills >= 5 and tally.acknowledged > 100 and tally.windows_compared > 20

    asyncio.run(check())
