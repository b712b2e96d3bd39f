"""Enforces the rate limits of API keys across the cluster, and counts their requests.

Each node keeps a token bucket for each key, which refills at the key's full rate. Nodes tell each
other in the background how many requests they have accepted, and deduct those too. A request
therefore never waits for another node. If the nodes together accept too many requests, the buckets
go negative and take longer to refill.

This module does no I/O.
"""

import math
from collections import defaultdict
from collections.abc import Callable, Mapping

import msgspec

from context_node.state.api.errors import RateLimited

BURST_S = 2.0
"""The burst that a rate limit allows, in seconds' worth of requests. For example, an idle API key
limited to 10 requests per second may send 20 at once. A burst is always at least one request."""

OVERDRAFT_S = 60.0
"""How many seconds of a key's rate the writes of running turns may use in advance."""


class KeyCounts(msgspec.Struct, array_like=True):
    """How many requests an API key has sent, and how many its limits have refused."""

    requests: int = 0
    rate_limited: int = 0
    storage_limited: int = 0


class KeyReport(msgspec.Struct, array_like=True):
    """An API key's usage on one node since that node last reported it to the others."""

    spent_s: float = 0.0
    """How much of its rate limit the API key has used, in seconds. For example, 5 requests at a
    limit of 10 per second use 0.5 seconds."""
    rate_limited: int = 0
    storage_limited: int = 0


class KeyRates:
    """Enforces the API keys' rate limits on one node, and counts each key's requests. Times are in
    seconds on a monotonic clock."""

    def __init__(self) -> None:
        self.counts: defaultdict[str, KeyCounts] = defaultdict(KeyCounts)
        """Each API key's request counts on this node since it started."""
        self.reported: defaultdict[str, KeyCounts] = defaultdict(KeyCounts)
        """For each API key, how many requests the other nodes have refused because of its rate or
        storage limit. Counting begins when this node starts."""
        # A bucket is stored as the time at which it is full again (the generic cell rate algorithm,
        # ITU-T I.371).
        self._full_at_s: dict[str, float] = {}
        self._unsent: dict[str, KeyReport] = {}
        self._listener: Callable[[], None] = lambda: None

    def take(
        self, key_id: str, rate: float | None, now_s: float, may_overdraw: bool = False
    ) -> None:
        """Count a request against an API key's limit of `rate` requests per second (None for no
        limit). Raises `RateLimited` if the key is over its limit."""
        self.counts[key_id].requests += 1
        if rate is None:
            return
        cost_s = 1 / rate
        missing_s = max(0.0, self._full_at_s.get(key_id, now_s) - now_s)
        wait_s = missing_s - max(0.0, BURST_S - cost_s) - OVERDRAFT_S * may_overdraw
        if wait_s > 1e-9:  # rounding must not cost the last request of a burst
            self.counts[key_id].rate_limited += 1
            self._report(key_id).rate_limited += 1
            raise RateLimited(
                f"This API key may send {rate:g} requests per second; retry after the given time.",
                retry_after_s=math.ceil(wait_s),
                requests_per_second=rate,
            )
        self._full_at_s[key_id] = now_s + missing_s + cost_s
        self._report(key_id).spent_s += cost_s

    def charge(self, key_id: str, rate: float, requests: float, now_s: float) -> None:
        """Count work that is done already against a key's limit, as so many requests."""
        self._full_at_s[key_id] = max(now_s, self._full_at_s.get(key_id, now_s)) + requests / rate
        self._report(key_id).spent_s += requests / rate

    def excess_s(self, key_id: str, rate: float, now_s: float) -> float:
        """Return by how many seconds `charge` has taken a key beyond its whole overdraft, or 0."""
        missing_s = self._full_at_s.get(key_id, now_s) - now_s
        return max(0.0, missing_s - max(BURST_S, 1 / rate) - OVERDRAFT_S)

    def count_storage_limited(self, key_id: str) -> None:
        """Count a write that was refused by this API key's storage limit."""
        self.counts[key_id].storage_limited += 1
        self._report(key_id).storage_limited += 1

    def on_unsent(self, listener: Callable[[], None]) -> None:
        """Set a callback that is called when this node has new API key usage to report to the other
        nodes. It is not called again until that usage has been collected with `take_reports`."""
        self._listener = listener

    def take_reports(self) -> dict[str, KeyReport]:
        """Return and reset each API key's usage that has not been reported to other nodes yet."""
        reports, self._unsent = self._unsent, {}
        return reports

    def receive(self, reports: Mapping[str, KeyReport], now_s: float) -> None:
        """Add another node's usage of each API key to this node's counts, so that rate limits apply
        to the whole cluster. `reports` is keyed by API key id."""
        for key_id, report in reports.items():
            full_at_s = max(self._full_at_s.get(key_id, now_s), now_s)
            self._full_at_s[key_id] = full_at_s + report.spent_s
            self.reported[key_id].rate_limited += report.rate_limited
            self.reported[key_id].storage_limited += report.storage_limited

    def _report(self, key_id: str) -> KeyReport:
        if not self._unsent:
            self._listener()
        return self._unsent.setdefault(key_id, KeyReport())
