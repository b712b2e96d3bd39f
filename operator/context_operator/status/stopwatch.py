"""A stopwatch with which the operator measures how long a problem, such as an unready pod, has
lasted."""

from collections.abc import Callable


class Stopwatch:
    """Measures how long a state, such as an error, has lasted. The caller names the current state
    in each call of `read`, and a different name restarts the count. `clock` is monotonic."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock, self._what, self._since = clock, "", clock()

    def read(self, what: str) -> float:
        """Return how many seconds the condition named `what` has lasted, such as an error.

        The stopwatch restarts whenever `what` differs from the previous call's. Pass "" when there
        is nothing to time, which returns 0.
        """
        if what != self._what:
            self._what, self._since = what, self._clock()
        return self._clock() - self._since if what else 0.0
