"""The Prometheus metrics of the API keys that have a prefix or a limit.

`/metrics` needs no key, so the label is the key's id, and never its name or its prefix.
"""

import time
from collections.abc import Iterable
from contextlib import suppress

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from context_node.admission.rates import KeyCounts, KeyRates
from context_node.replication.shard_directory import ShardDirectory
from context_node.security.api_keys import KeyRing
from context_node.storage.errors import StorageError

PREFIX = "contextstore_key"
MEASURE_S_MAX = 0.2
"""Time after which a scrape leaves out the sizes. Only the first look at a prefix in a shard takes
long, so a later scrape has them."""


class KeyMetrics(Collector):
    """Reads the figures of one node at each scrape."""

    def __init__(self, keyring: KeyRing | None, rates: KeyRates, shards: ShardDirectory) -> None:
        self._keyring = keyring
        self._rates = rates
        self._shards = shards

    def collect(self) -> Iterable[Metric]:
        known = [] if self._keyring is None else self._keyring.identities()
        keys = [key for key in known if key.is_restricted]
        requests = CounterMetricFamily(
            f"{PREFIX}_requests", "Requests of a key, including refused ones.", labels=["key"]
        )
        refused = CounterMetricFamily(
            f"{PREFIX}_refused", "Responses with status 429, by limit.", labels=["key", "limit"]
        )
        limits = GaugeMetricFamily(
            f"{PREFIX}_storage_limit_bytes", "The storage limit of a key.", labels=["key"]
        )
        for key in keys:
            counts = self._rates.counts.get(key.key_id, KeyCounts())
            requests.add_metric([key.key_id], counts.requests)
            refused.add_metric([key.key_id, "rate"], counts.rate_limited)
            refused.add_metric([key.key_id, "storage"], counts.storage_limited)
            if key.storage_bytes is not None:
                limits.add_metric([key.key_id], key.storage_bytes)
        used = GaugeMetricFamily(
            f"{PREFIX}_storage_bytes",
            "Size of the contexts with a key's prefix in the shards that this node leads.",
            labels=["key"],
        )
        with suppress(StorageError):
            for key, size in zip(keys, self._sizes([key.prefix for key in keys]), strict=False):
                used.add_metric([key.key_id], size)
        return requests, refused, limits, used

    def _sizes(self, prefixes: list[str]) -> list[int]:
        """The size for each prefix; none after `MEASURE_S_MAX`."""
        sizes, until_s = [0] * len(prefixes), time.monotonic() + MEASURE_S_MAX
        for replica in self._shards.all():
            if time.monotonic() > until_s:
                return []
            if replica.leads:
                for position, totals in enumerate(replica.totals(prefixes)):
                    sizes[position] += totals.bytes
        return sizes
