"""Measures for how long something has been the same."""

from collections.abc import Callable


class Stopwatch:
    """`clock` is monotonic."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock, self._what, self._since = clock, "", clock()

    def read(self, what: str) -> float:
        """Seconds since `what` became the value; 0 for an empty one."""
        if what != self._what:
            self._what, self._since = what, self._clock()
        return self._clock() - self._since if what else 0.0
