"""The rate limits of API keys for the whole cluster, and the counts of their requests. Pure.

Each node has a token bucket with the key's full rate, and also takes from it what the other nodes
report. So no request waits for another node, and it does not matter which nodes a client uses. A
bucket is stored as the time at which it is full again (the generic cell rate algorithm, ITU-T
I.371). It can go into debt, so requests that nodes admit before a report arrives are paid later.
"""

import math
from collections import defaultdict
from collections.abc import Callable, Mapping

import msgspec

from context_node.state.api.errors import RateLimited

BURST_S = 2.0
"""An idle key may send the requests of this time at once, and at least one."""


class KeyCounts(msgspec.Struct, array_like=True):
    """What became of the requests of one key."""

    requests: int = 0
    rate_limited: int = 0
    storage_limited: int = 0


class KeyReport(msgspec.Struct, array_like=True):
    """What a node tells the others about a key with limits, since its last report."""

    spent_s: float = 0.0
    """The admitted requests, divided by the rate."""
    rate_limited: int = 0
    storage_limited: int = 0


class KeyRates:
    """The buckets and counts of one node, by key id. Times are monotonic seconds."""

    def __init__(self) -> None:
        self.counts: defaultdict[str, KeyCounts] = defaultdict(KeyCounts)
        """Of this node, since its start."""
        self.reported: defaultdict[str, KeyCounts] = defaultdict(KeyCounts)
        """The refusals that other nodes have reported since then."""
        self._full_at_s: dict[str, float] = {}
        self._unsent: dict[str, KeyReport] = {}
        self._listener: Callable[[], None] = lambda: None

    def take(self, key_id: str, rate: float | None, now_s: float) -> None:
        """Count a request of a key that may send `rate` in a second. Raises `RateLimited`."""
        self.counts[key_id].requests += 1
        if rate is None:
            return
        cost_s = 1 / rate
        missing_s = max(0.0, self._full_at_s.get(key_id, now_s) - now_s)
        wait_s = missing_s - max(0.0, BURST_S - cost_s)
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

    def count_storage_limited(self, key_id: str) -> None:
        """A write of this key did not fit into its storage limit."""
        self.counts[key_id].storage_limited += 1
        self._report(key_id).storage_limited += 1

    def on_unsent(self, listener: Callable[[], None]) -> None:
        """Call `listener` when `take_reports` begins to have something."""
        self._listener = listener

    def take_reports(self) -> dict[str, KeyReport]:
        """What the other nodes must learn. Each report is returned once."""
        reports, self._unsent = self._unsent, {}
        return reports

    def receive(self, reports: Mapping[str, KeyReport], now_s: float) -> None:
        """Take over the reports of another node."""
        for key_id, report in reports.items():
            full_at_s = max(self._full_at_s.get(key_id, now_s), now_s)
            self._full_at_s[key_id] = full_at_s + report.spent_s
            self.reported[key_id].rate_limited += report.rate_limited
            self.reported[key_id].storage_limited += report.storage_limited

    def _report(self, key_id: str) -> KeyReport:
        if not self._unsent:
            self._listener()
        return self._unsent.setdefault(key_id, KeyReport())
