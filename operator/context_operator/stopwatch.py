"""Measures for how long something has been the same."""

from collections.abc import Callable


class Stopwatch:
    """Measures how long a value has stayed the same. `clock` is monotonic."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock, self._what, self._since = clock, "", clock()

    def read(self, what: str) -> float:
        """Record `what` as the current value, and return the seconds since the value last changed.
        Returns 0 for an empty value."""
        if what != self._what:
            self._what, self._since = what, self._clock()
        return self._clock() - self._since if what else 0.0
