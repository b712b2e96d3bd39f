"""Ends a framework's run while its generator waits at a `yield`."""

import asyncio
import inspect
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Any

ITEMS_MAX = 10_000


async def cancel_run(items: AsyncIterator[Any]) -> None:
    """Frameworks stop their tools when the task that reads them is cancelled. If their generator is
    only closed, OpenAI's Agents SDK finishes its whole run. So this reads on, and cancels that."""
    task = asyncio.current_task()
    if task is None or not inspect.isasyncgen(items):
        return
    with suppress(asyncio.CancelledError):
        await _cancel_next_tasks()
    task.cancel()
    with suppress(Exception, asyncio.CancelledError):
        for _ in range(ITEMS_MAX):  # Some may be ready without a wait.
            await anext(items)
    with suppress(asyncio.CancelledError):
        await asyncio.sleep(0)  # This takes the cancellation, if the generator has not.


async def _cancel_next_tasks() -> None:
    """Cancel the tasks that the caller creates before it next waits, so that they never start.

    LangGraph creates one for its next call of the model, which would send its request before the
    caller's own cancellation has reached it.
    """
    loop = asyncio.get_running_loop()
    woken: asyncio.Future[None] = loop.create_future()

    def cancel_new() -> None:
        for task in asyncio.all_tasks() - known:
            task.cancel()

    def wake() -> None:
        if not woken.cancelled():
            # The loop runs its callbacks in order, so nothing comes between these two.
            woken.set_result(None)
            loop.call_soon(cancel_new)

    loop.call_soon(wake)
    try:
        await woken
    finally:
        known = asyncio.all_tasks()
