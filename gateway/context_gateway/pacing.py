"""Spreads a burst of work over many iterations of the event loop, so that other tasks can run."""

import asyncio

ITERATIONS_PER_TURN = 8
"""How often the event loop runs between two turns. A short request needs dozens of iterations, and
must not wait for a part of the burst in each."""


class Pacer:
    """Lets tasks proceed one at a time, in order of arrival. It uses no timer, so it never leaves
    the processor idle."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()

    async def wait_for_turn(self) -> None:
        """Return once `ITERATIONS_PER_TURN` iterations have passed since the previous turn."""
        await self._lock.acquire()
        self._release_after(ITERATIONS_PER_TURN)

    def _release_after(self, iterations: int) -> None:
        if iterations:
            asyncio.get_running_loop().call_soon(self._release_after, iterations - 1)
        else:
            self._lock.release()
