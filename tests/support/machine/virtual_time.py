"""An event loop and workers without threads and real time, so that a seed gives the same run again.

When no callback is ready, time jumps to the next timer. A worker runs its job at once, and reports
the outcome in a later turn of the loop.
"""

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

from context_node._native import sync_file
from context_node.storage.disk import Outcome, Worker


class VirtualTimeLoop(asyncio.SelectorEventLoop):
    """An event loop whose clock jumps to the next timer instead of waiting."""

    def __init__(self) -> None:
        super().__init__()
        self._now_s = 0.0

    def time(self) -> float:
        return self._now_s

    def run_in_executor(  # type: ignore[override]
        self, executor: Any, func: Callable[..., Any], *args: Any
    ) -> asyncio.Future[Any]:
        """Run `func` in the loop's next turn. Virtual time would race on while a thread works."""
        future = self.create_future()

        def work() -> None:
            if future.cancelled():
                return
            try:
                future.set_result(func(*args))
            except Exception as error:
                future.set_exception(error)

        self.call_soon(work)
        return future

    def _run_once(self) -> None:
        # Private attributes of asyncio, unchanged since 3.4: `_ready` has the callbacks that are
        # due, `_scheduled` is a heap of timers.
        loop: Any = self
        if not loop._ready and loop._scheduled:
            self._now_s = max(self._now_s, loop._scheduled[0]._when)
        super()._run_once()  # type: ignore[misc]


class InlineWorker(Worker):
    """A worker without a thread. It runs each job at once."""

    def __init__(self, loop: asyncio.AbstractEventLoop, name: str) -> None:
        self._loop = loop

    def submit(self, job: Callable[[], Any], outcome: Outcome) -> None:
        result: Any = None
        error: BaseException | None = None
        try:
            result = job()
        except Exception as raised:
            error = raised
        self._loop.call_soon(outcome, result, error)

    def sync(self, file: int, outcome: Outcome) -> None:
        self.submit(lambda: sync_file(file), outcome)

    def close(self) -> None:
        """Does nothing, as no job is pending."""


class UnsyncedWorker(InlineWorker):
    """A faulty worker that reports a sync as done without syncing."""

    def sync(self, file: int, outcome: Outcome) -> None:
        self._loop.call_soon(outcome, None, None)


def run_virtually(work: Coroutine[Any, Any, None]) -> None:
    """Run a coroutine on a new loop, in virtual time."""
    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        runner.run(work)
