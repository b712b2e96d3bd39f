"""Sends the heartbeats of all event streams from one timer.

An idle stream then has no timer of its own, and its task sleeps until its context changes.
"""

import asyncio
from collections import OrderedDict
from collections.abc import Callable
from contextvars import Context

EARLY_SHARE = 1 / 15
"""A heartbeat may come this much of its interval early, so that many share one wake-up."""

BATCH_MAX = 100
"""Maximum number of heartbeats in one iteration of the event loop. They take about 2 ms."""

Beat = Callable[[], object]
"""Writes a stream's heartbeat, without waiting."""


class Heartbeats:
    """Calls each stream's `Beat` when that stream has been silent for `interval_s`."""

    def __init__(self, interval_s: float) -> None:
        self._interval_s = interval_s
        self._due: OrderedDict[Beat, float] = OrderedDict()
        """When each heartbeat is due on the event loop's clock, earliest first."""
        self._timer: asyncio.TimerHandle | None = None

    def postpone(self, beat: Beat) -> None:
        """Begin a stream's interval, because the stream has opened or has just sent something."""
        loop = asyncio.get_running_loop()
        self._due[beat] = due = loop.time() + self._interval_s
        self._due.move_to_end(beat)
        if self._timer is None:
            # The variables of the present request would keep it in memory.
            self._timer = loop.call_at(due, self._send_due, context=Context())

    def remove(self, beat: Beat) -> None:
        self._due.pop(beat, None)

    def _send_due(self) -> None:
        loop = asyncio.get_running_loop()
        until = loop.time() + self._interval_s * EARLY_SHARE
        try:
            for _ in range(min(BATCH_MAX, len(self._due))):
                beat, due = next(iter(self._due.items()))
                if due > until:
                    break
                self.postpone(beat)
                beat()
        finally:
            self._timer = None
            if self._due:
                due = next(iter(self._due.values()))
                self._timer = loop.call_at(due if due > until else 0, self._send_due)
