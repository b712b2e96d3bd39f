"""The hook that runs a test coroutine in its own event loop, with a deadline."""

import asyncio
import inspect
from typing import Any

import pytest

from support.machine.effort import EFFORT, USUAL

DEADLINE_S, LONG_DEADLINE_S = 60, 1200


@pytest.hookimpl(tryfirst=True)
def pytest_pyfunc_call(pyfuncitem: pytest.Function) -> bool | None:
    if not inspect.iscoroutinefunction(pyfuncitem.obj):
        return None
    names = pyfuncitem._fixtureinfo.argnames
    arguments: dict[str, Any] = {name: pyfuncitem.funcargs[name] for name in names}

    is_long = EFFORT > USUAL or pyfuncitem.get_closest_marker("slow")

    async def bounded() -> None:
        async with asyncio.timeout(LONG_DEADLINE_S if is_long else DEADLINE_S):
            await pyfuncitem.obj(**arguments)

    # A fixture `runner` lets the tests of a module share an event loop, and so a server.
    runner = pyfuncitem.funcargs.get("runner")
    (runner.run if isinstance(runner, asyncio.Runner) else asyncio.run)(bounded())
    return True
