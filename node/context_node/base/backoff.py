"""Exponential backoff with jitter, for every retry of the node, the command line and the operator.

    RECONNECT = Backoff(first_s=0.5, max_s=60.0)
    await asyncio.sleep(RECONNECT.pause_s(retry, random.random()))

This module only computes delays. The caller counts its failures, draws the random number and
sleeps, so deterministic code, such as a simulated cluster in tests, can use it too.
"""

from dataclasses import dataclass

_DOUBLINGS_MAX = 64
"""Maximum number of times that a retry delay is doubled. Without this cap, a long outage would
overflow the float after 1,023 retries."""


@dataclass(frozen=True, slots=True)
class Backoff:
    """Pauses that double from `first_s` up to `max_s` seconds."""

    first_s: float
    max_s: float

    def pause_s(self, retry: int, jitter: float = 1.0) -> float:
        """Return the seconds to wait before retry number `retry`, which is 0 after the first
        failure.

        `jitter` in [0, 1] scales the pause from its half to its whole. A random one keeps callers
        that failed together from retrying together ("equal jitter" in Marc Brooker, "Exponential
        Backoff And Jitter", AWS Architecture Blog, 2015).
        """
        whole_s = min(self.first_s * 2.0 ** min(retry, _DOUBLINGS_MAX), self.max_s)
        return whole_s * (0.5 + jitter / 2)
