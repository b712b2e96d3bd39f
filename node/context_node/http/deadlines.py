"""Request timeouts, enforced by one timer for all requests.

`asyncio.timeout` would arm and disarm a timer for each request, a tenth of the work of a small one.
All requests have the same limit, so they expire in the order in which they began.
"""

import asyncio
from itertools import takewhile
from typing import Any

Task = asyncio.Task[Any]


class Deadlines:
    """Cancels the task of a request `timeout_s` after it began."""

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._ends: dict[Task, float] = {}
        """The time of the event loop at which each request expires, oldest first."""
        self._timer: asyncio.TimerHandle | None = None

    def begin(self, task: Task) -> None:
        """Start the timeout of the request that `task` handles. The task must call `end`."""
        loop = task.get_loop()
        self._ends[task] = end = loop.time() + self._timeout_s
        if self._timer is None:
            self._timer = loop.call_at(end, self._expire, loop)

    def renew(self) -> None:
        """Start the timeout of the current task again, if it has one that has not expired."""
        if (task := asyncio.current_task()) is not None and self._ends.pop(task, None) is not None:
            self.begin(task)

    def has_expired(self, task: Task) -> bool:
        """Between `begin` and `end`: whether the timeout cancelled the task."""
        return task not in self._ends

    def end(self, task: Task) -> None:
        if self._ends.pop(task, None) is None:
            task.uncancel()

    def _expire(self, loop: asyncio.AbstractEventLoop) -> None:
        now = loop.time()
        for task in list(takewhile(lambda task: self._ends[task] <= now, self._ends)):
            del self._ends[task]
            task.cancel()
        end = next(iter(self._ends.values()), None)
        self._timer = None if end is None else loop.call_at(end, self._expire, loop)
