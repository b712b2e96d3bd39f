"""The gateway's Prometheus metrics, which docs/reference/metrics.md lists."""

from collections.abc import Iterator

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram, ProcessCollector
from prometheus_client.core import CounterMetricFamily
from prometheus_client.registry import Collector

from context_gateway.protocol.usage import CallUsage
from context_windows import Cache, read_usage

PREFIX = "contextstore_gateway"


class Metrics:
    def __init__(self) -> None:
        self.registry = CollectorRegistry()
        ProcessCollector(registry=self.registry)
        self.requests = self._counter(
            "requests", "Requests, by route and status.", "route", "status"
        )
        self.calls = self._counter(
            "upstream_calls",
            "Calls of the model. The outcome is `ok`, `overflow`, `refused`, `rate_limited`,"
            " `failed` or `cancelled`.",
            "outcome",
        )
        self.tokens = self._counter(
            "tokens",
            "Tokens of the calls of the model. The kind is `input`, `cached` or `output`.",
            "kind",
        )
        self.estimates = self._counter(
            "estimated_calls",
            "Calls of the model that reported no usage, so that their tokens were estimated.",
        )
        self.recordings = self._counter(
            "recordings",
            "Recordings of chats. The outcome is `ok`, `skipped` or `failed`.",
            "outcome",
        )
        for outcome in ("ok", "skipped", "failed"):
            self.recordings.labels(outcome)
        for outcome in ("ok", "overflow", "refused", "rate_limited", "failed", "cancelled"):
            self.calls.labels(outcome)
        self.upstream_up = Gauge(
            f"{PREFIX}_upstream_up",
            "1 if the model's server responded to the last check, which runs every ten seconds.",
            registry=self.registry,
        )
        self.store_up = Gauge(
            f"{PREFIX}_store_up",
            "0 if the gateway has a store and cannot connect to it.",
            registry=self.registry,
        )
        self.store_up.set(1)
        self.window_seconds = Histogram(
            f"{PREFIX}_window_seconds",
            "Time to store an input and to get its window.",
            buckets=(0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 1, 5),
            registry=self.registry,
        )

    def count_tokens(self, usage: CallUsage) -> None:
        """Add the token usage of one model call to the counters."""
        counts = read_usage(usage.counts)
        if usage.is_estimate:
            self.estimates.inc()
        self.tokens.labels("input").inc(counts.input)
        self.tokens.labels("cached").inc(counts.cache_read)
        self.tokens.labels("output").inc(counts.output)

    def _counter(self, name: str, text: str, *labels: str) -> Counter:
        return Counter(f"{PREFIX}_{name}", text, labels, registry=self.registry)


class CacheCollector(Collector):
    """Reports the hits and misses of the library's cache."""

    def __init__(self, cache: Cache) -> None:
        self._cache = cache

    def collect(self) -> Iterator[CounterMetricFamily]:
        lookups = CounterMetricFamily(
            f"{PREFIX}_cache_lookups",
            "Windows that were fitted. The outcome in the cache is `hit`, `partial`, or `miss`,"
            " which reads the whole history.",
            labels=["outcome"],
        )
        for outcome, count in self._cache.lookups.items():
            lookups.add_metric([outcome], count)
        yield lookups
