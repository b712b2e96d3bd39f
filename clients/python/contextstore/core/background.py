"""Runs work that no call waits for, one piece at a time. Its errors are only logged."""

import asyncio
import threading
from collections.abc import Awaitable, Callable
from contextlib import suppress

from contextstore.core.exchange import logger


class AsyncBackground:
    """Runs it in a task."""

    def __init__(self) -> None:
        self._task: asyncio.Task[None] | None = None

    def start(self, work: Callable[[], Awaitable[None]]) -> None:
        async def run() -> None:
            try:
                await work()
            except Exception:
                logger.debug("Work in the background failed.", exc_info=True)

        self.cancel()
        with suppress(RuntimeError):  # There is no loop of asyncio.
            self._task = asyncio.get_running_loop().create_task(run())

    def cancel(self) -> None:
        if self._task is not None:
            with suppress(RuntimeError):  # Its loop is closed.
                self._task.cancel()


class Background:
    """Runs it in a thread, which does not keep the process alive."""

    def start(self, work: Callable[[], None]) -> None:
        def run() -> None:
            try:
                work()
            except Exception:
                logger.debug("Work in the background failed.", exc_info=True)

        with suppress(RuntimeError):  # The platform has no threads, or the interpreter is ending.
            threading.Thread(target=run, name="contextstore", daemon=True).start()

    def cancel(self) -> None:
        """Does nothing: the thread ends at its next request, as the connections are closed."""
