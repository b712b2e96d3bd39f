"""The cluster's time, which nodes use to timestamp commands and to expire data.

One machine with a clock far in the future could do lasting harm: data would expire early, and a
shard's timestamps never go back by themselves. So nodes report their clocks to each other, and a
node that is far from the median uses the median.

Invariant: while a majority of the clocks is right, no node uses a time that is more than `SKEW_MS`
ahead.
"""

from collections.abc import Callable
from dataclasses import dataclass

from context_node.state.shard.clock_resets import SKEW_MS

HEARD_S = 60.0
"""How long another node's reported clock stays valid."""


@dataclass(eq=False)
class ClusterClock:
    """A wall clock that is checked against the other nodes' clocks. Times are Unix milliseconds. A
    node without a cluster uses its own clock."""

    own_ms: Callable[[], int]
    """Returns the time of this machine."""
    monotonic_s: Callable[[], float]
    logged_ms: Callable[[], int]
    """Returns the newest timestamp in the commands that this node has applied."""
    count_members: Callable[[], int]

    def __post_init__(self) -> None:
        self._heard: dict[int, tuple[int, float]] = {}
        """Each node's last reported clock, and the monotonic time at which the report arrived."""
        self._alone: tuple[int, float] | None = None
        """The reference against which this machine's clock is checked while no other node reports
        its time: (last trusted Unix milliseconds, monotonic seconds at that moment)."""

    def hear(self, node: int, clock_ms: int) -> None:
        """Record the clock that another node has reported."""
        self._heard[node] = clock_ms, self.monotonic_s()
        self._alone = None

    def now_ms(self) -> int:
        """Return the timestamp for a new command: this machine's time, unless most clocks
        disagree."""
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
        """Return how far this machine's clock is ahead of the others, or negative if behind. It is
        0 within the tolerance `SKEW_MS`, and while no other clock is known."""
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
