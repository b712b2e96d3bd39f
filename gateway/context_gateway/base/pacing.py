"""Spreads a burst of work over many iterations of the event loop, so that other tasks can run."""

import asyncio
import math
from collections import deque
from time import monotonic

ITERATIONS_PER_TURN = 8
"""How often the event loop runs between two turns. A short request needs dozens of iterations, and
must not wait for a part of the burst in each."""


class Pacer:
    """Lets tasks proceed one at a time, in order of arrival. It uses no timer, so it never leaves
    the processor idle.

    A busy event loop has long iterations, so the wait can also be limited in seconds: to
    `turn_s_max` for each task that is ahead, and to `wait_s_max` in all.
    """

    def __init__(self, turn_s_max: float = math.inf, wait_s_max: float = math.inf) -> None:
        self._turn_s_max, self._wait_s_max = turn_s_max, wait_s_max
        self._is_busy = False
        self._waiting = deque[tuple[float, asyncio.Event]]()
        """Each waiting task's deadline in monotonic time, and its wake-up event."""

    async def wait_for_turn(self) -> None:
        """Wait until the earlier tasks have had their turns. A task alone does not wait."""
        if not self._is_busy:
            self._is_busy = True
            self._count_down(ITERATIONS_PER_TURN)
            return
        wait_s = min((1 + len(self._waiting)) * self._turn_s_max, self._wait_s_max)
        turn = asyncio.Event()
        self._waiting.append((monotonic() + wait_s, turn))
        await turn.wait()

    def _count_down(self, iterations_left: int) -> None:
        while self._waiting and (not iterations_left or self._waiting[0][0] <= monotonic()):
            _, turn = self._waiting.popleft()
            turn.set()
            iterations_left = ITERATIONS_PER_TURN
        if iterations_left:
            asyncio.get_running_loop().call_soon(self._count_down, iterations_left - 1)
        else:
            self._is_busy = False
