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
    """An exponential backoff schedule. The delay between retries starts at `first_s` seconds and
    doubles each time, up to `max_s`."""

    first_s: float
    max_s: float

    def pause_s(self, retry: int, jitter: float = 1.0) -> float:
        """Return the seconds to wait before a retry. `retry` is 0 for the first retry.

        Pass a random number between 0 and 1 as `jitter`, so that callers that failed together do
        not retry together. A value of 0 halves the delay, and 1 leaves it unchanged.
        """
        whole_s = min(self.first_s * 2.0 ** min(retry, _DOUBLINGS_MAX), self.max_s)
        # "Equal jitter" in Marc Brooker, "Exponential Backoff And Jitter", AWS Architecture Blog,
        # 2015.
        return whole_s * (0.5 + jitter / 2)
