"""Runs the client's background work, such as saving an answer while it streams, in tasks or
threads. Errors in that work are logged, not raised. It serves many requests, so it belongs to the
trace of none."""

import asyncio
import os
import threading
from collections.abc import Awaitable, Callable, Hashable
from contextlib import suppress

from contextstore.core.exchange import logger
from contextstore.core.tracing import untraced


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

        with untraced(), suppress(RuntimeError):  # There is no loop of asyncio.
            self._tasks.add(task := asyncio.get_running_loop().create_task(run()))
            task.add_done_callback(self._tasks.discard)

    def cancel(self) -> None:
        for task in self._tasks:
            with suppress(RuntimeError):  # Its loop is closed.
                task.cancel()

    def scope(self) -> Hashable:
        """Return the event loop, in which the work runs."""
        return asyncio.get_running_loop()


class Background:
    """Runs background work in daemon threads, which do not keep the process alive."""

    def start(self, work: Callable[[], None]) -> None:
        def run() -> None:
            try:
                work()
            except Exception:
                logger.debug("Work in the background failed.", exc_info=True)

        # The platform may have no threads, or the interpreter may be ending.
        with untraced(), suppress(RuntimeError):
            threading.Thread(target=run, name="contextstore", daemon=True).start()

    def cancel(self) -> None:
        """Do nothing, because Python threads cannot be cancelled. Once the client is closed, each
        background thread exits by itself when its next request fails."""

    def scope(self) -> Hashable:
        """Return the process's id, because a fork has none of its parent's threads."""
        return os.getpid()
