"""The cluster's time, which nodes use to timestamp writes and to expire data.

A machine whose clock is far in the future could do lasting harm. Data would expire early, and later
timestamps would be wrong too, because a shard never lets them decrease. So nodes report their
clocks to each other, and a node that is far from the median uses the median instead.

As long as most clocks are right, no node uses a time that is more than `SKEW_MS` ahead.
"""

from collections.abc import Callable
from dataclasses import dataclass

from context_node.state.shard.clock_resets import SKEW_MS

HEARD_S = 60.0
"""Nodes report their current time to each other in order to detect a wrong clock. A report is
ignored once it is this many seconds old."""


@dataclass(eq=False)
class ClusterClock:
    """A wall clock that protects against a wrongly set machine. If this machine's time is far from
    the median of all nodes' clocks, the median is used. Times are Unix milliseconds."""

    own_ms: Callable[[], int]
    """Returns this machine's uncorrected time, in Unix milliseconds."""
    monotonic_s: Callable[[], float]
    logged_ms: Callable[[], int]
    """Returns the newest timestamp in the Raft log entries that this node has applied, in Unix
    milliseconds."""
    count_members: Callable[[], int]

    def __post_init__(self) -> None:
        self._heard: dict[int, tuple[int, float]] = {}
        """The time that each other node last reported, by node number. A value is (that node's Unix
        milliseconds, this node's monotonic seconds when the report arrived)."""
        self._alone: tuple[int, float] | None = None
        """A reference point for detecting jumps of the system clock while no other node is
        reachable. It pairs the last trusted time (Unix milliseconds) with a reading of the
        monotonic clock (seconds). None while other nodes are reachable."""

    def hear(self, node: int, clock_ms: int) -> None:
        """Record the current time that another node has reported, in Unix milliseconds."""
        self._heard[node] = clock_ms, self.monotonic_s()
        self._alone = None

    def now_ms(self) -> int:
        """Return the current time in Unix milliseconds, for timestamping a write. This is normally
        the machine's own time. If that is far from the median of all nodes' clocks, the median is
        returned instead."""
        own_ms = self.own_ms()
        if others := self._others():
            return own_ms - _skew_ms(own_ms, others, self.logged_ms)
        if self.count_members() <= 1:
            return own_ms
        # No other node can confirm this clock, so prefer the earlier time. A time that is too early
        # corrects itself, but a shard's time does not go back.
        now_s = self.monotonic_s()
        if self._alone is None:
            heard = [clock_ms for clock_ms, _ in self._heard.values()]
            if not (known_ms := max(self.logged_ms(), min(heard, default=0))):
                return own_ms  # It has no replica yet, so it writes nothing.
            self._alone = known_ms, now_s
        trusted_ms = self._alone[0] + round((now_s - self._alone[1]) * 1000)
        return own_ms if abs(own_ms - trusted_ms) <= SKEW_MS else min(own_ms, trusted_ms)

    def passed_ms(self) -> int:
        """Return the latest time that a majority of the nodes' clocks have reached; 0 if too few
        clocks are known. Expiry must use this time, so that one fast clock cannot delete data
        early."""
        clocks = sorted([self.own_ms(), *self._others()], reverse=True)
        majority = self.count_members() // 2 + 1
        return clocks[majority - 1] if len(clocks) >= majority else 0

    def skew_ms(self) -> int:
        """Return how many milliseconds this machine's clock is ahead of the cluster's median clock
        (negative if it is behind). Returns 0 if the difference is at most `SKEW_MS`, or if no other
        node has reported its time."""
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
