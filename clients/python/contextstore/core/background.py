"""Runs the client's background work, such as saving an answer while it streams, in tasks or
threads. Errors in that work are logged, not raised."""

import asyncio
import threading
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import cast

from contextstore.core.exchange import Signal, Wait, logger


class AsyncBackground:
    """Runs background work in asyncio tasks."""

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[None]] = set()

    def start(self, work: Callable[[], Awaitable[None]]) -> None:
        async def run() -> None:
            try:
                await work()
            except Exception:
                logger.debug("Work in the background failed.", exc_info=True)

        with suppress(RuntimeError):  # There is no loop of asyncio.
            self._tasks.add(task := asyncio.get_running_loop().create_task(run()))
            task.add_done_callback(self._tasks.discard)

    def cancel(self) -> None:
        for task in self._tasks:
            with suppress(RuntimeError):  # Its loop is closed.
                task.cancel()

    def new_signal(self) -> Signal:
        return asyncio.Event()

    async def wait(self, step: Wait) -> None:
        event, timer = cast(asyncio.Event, step.signal), None
        if step.seconds is not None:
            timer = asyncio.get_running_loop().call_later(step.seconds, event.set)
        await event.wait()
        event.clear()
        if timer is not None:
            timer.cancel()


class Background:
    """Runs background work in daemon threads, which do not keep the process alive."""

    def start(self, work: Callable[[], None]) -> None:
        def run() -> None:
            try:
                work()
            except Exception:
                logger.debug("Work in the background failed.", exc_info=True)

        with suppress(RuntimeError):  # The platform has no threads, or the interpreter is ending.
            threading.Thread(target=run, name="contextstore", daemon=True).start()

    def cancel(self) -> None:
        """Do nothing, because Python threads cannot be cancelled. Once the client is closed, each
        background thread exits by itself when its next request fails."""

    def new_signal(self) -> Signal:
        return threading.Event()

    def wait(self, step: Wait) -> None:
        event = cast(threading.Event, step.signal)
        event.wait(step.seconds)
        event.clear()
