"""The time of the cluster: what a node puts into its commands, and what may delete data.

A shard's time never goes back by itself, and expiry cannot be undone. So neither may depend on one
machine. Each report has its sender's clock, and a node follows the middle one of all that it knows.

Invariant: while a majority of the clocks is right, no node uses a time that is more than `SKEW_MS`
ahead.
"""

from collections.abc import Callable
from dataclasses import dataclass

from context_node.state.shard.clock_resets import SKEW_MS

HEARD_S = 60.0
"""Time for which the clock in a report counts."""


@dataclass(eq=False)
class ClusterClock:
    """All times are Unix milliseconds. Without other members, they are those of `own_ms`."""

    own_ms: Callable[[], int]
    """Returns the time of this machine."""
    monotonic_s: Callable[[], float]
    logged_ms: Callable[[], int]
    """Returns the newest time that a replica on this node has applied."""
    count_members: Callable[[], int]

    def __post_init__(self) -> None:
        self._heard: dict[int, tuple[int, float]] = {}
        """By node: the clock in its newest report, and when that arrived."""
        self._alone: tuple[int, float] | None = None
        """The last trusted time and its moment, while no other node is heard."""

    def hear(self, node: int, clock_ms: int) -> None:
        """A report of another node has arrived."""
        self._heard[node] = clock_ms, self.monotonic_s()
        self._alone = None

    def now_ms(self) -> int:
        """The time for a command: that of this machine, unless it is outvoted."""
        own_ms = self.own_ms()
        if others := self._others():
            return own_ms - _skew_ms(own_ms, others, self.logged_ms)
        if self.count_members() <= 1:
            return own_ms
        # Nobody can confirm this clock. A time that is too early heals by itself.
        now_s = self.monotonic_s()
        if self._alone is None:
            heard = [clock_ms for clock_ms, _ in self._heard.values()]
            if not (known_ms := max(self.logged_ms(), min(heard, default=0))):
                return own_ms  # It has no replica yet, so it writes nothing.
            self._alone = known_ms, now_s
        trusted_ms = self._alone[0] + round((now_s - self._alone[1]) * 1000)
        return own_ms if abs(own_ms - trusted_ms) <= SKEW_MS else min(own_ms, trusted_ms)

    def passed_ms(self) -> int:
        """The latest time that the clocks of a majority of the members have reached; 0 while fewer
        are known. Only this time may delete data."""
        clocks = sorted([self.own_ms(), *self._others()], reverse=True)
        majority = self.count_members() // 2 + 1
        return clocks[majority - 1] if len(clocks) >= majority else 0

    def skew_ms(self) -> int:
        """How far this machine's clock is ahead of the others; negative if it is behind. 0 up to
        `SKEW_MS`, and while no other is known."""
        others = self._others()
        return _skew_ms(self.own_ms(), others, self.logged_ms) if others else 0

    def _others(self) -> list[int]:
        now_s = self.monotonic_s()
        return [
            clock_ms + round((now_s - at_s) * 1000)
            for clock_ms, at_s in self._heard.values()
            if now_s - at_s < HEARD_S
        ]


def _skew_ms(own_ms: int, others: list[int], logged_ms: Callable[[], int]) -> int:
    if own_ms - SKEW_MS <= min(others) and max(others) <= own_ms + SKEW_MS:
        return 0
    clocks = sorted([own_ms, *others])
    middle_ms, later_ms = clocks[(len(clocks) - 1) // 2], clocks[len(clocks) // 2]
    # In a tie the earlier clock wins, unless the log shows that it is behind.
    if middle_ms < logged_ms() - SKEW_MS:
        middle_ms = later_ms
    return own_ms - middle_ms if abs(own_ms - middle_ms) > SKEW_MS else 0
