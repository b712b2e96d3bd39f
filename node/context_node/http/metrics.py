"""The Prometheus metrics of the HTTP API."""

from collections import defaultdict
from collections.abc import Iterable

from prometheus_client import CollectorRegistry, Histogram, disable_created_metrics
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from context_node.admission.scheduler import Admission
from context_node.http.routing import Route

BUCKETS_S = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30)
NO_ROUTE = "none"
PREFIX = "contextstore_http"


class HttpMetrics(Collector):
    """All metrics of one HTTP API. Registers itself on `registry`.

    Counters and gauges are plain numbers, because the limits read some of them."""

    def __init__(
        self, registry: CollectorRegistry, admission: Admission, routes: Iterable[Route]
    ) -> None:
        self._admission = admission
        self.in_flight = 0
        self.connections = 0
        self.streams = 0
        self.refused_connections = 0
        self.closed_idle = 0
        self.header_timeouts = 0
        self.rejected_headers = 0
        self.refused_streams = 0
        self.slow_readers = 0
        self.stream_frames = 0
        self.bytes_in = 0
        self.bytes_out = 0
        self._requests: defaultdict[tuple[str, int], int] = defaultdict(int)
        disable_created_metrics()  # type: ignore[no-untyped-call]
        durations = Histogram(
            f"{PREFIX}_request_duration_seconds",
            "Time from a request's headers to its response, by route. Without streams, exports,"
            " long polls, probes and administration.",
            ["route"],
            registry=registry,
            buckets=BUCKETS_S,
        )
        # These series begin at 0. A rate misses all that a series has at its first scrape.
        timed = [route for route in routes if route.is_timed]
        self._durations = {route.name: durations.labels(route.path) for route in timed}
        self._requests.update({(route.path, kind): 0 for route in timed for kind in (2, 4, 5)})
        registry.register(self)

    @property
    def refused_overload(self) -> int:
        return self._admission.refused + self.refused_streams

    def observe(self, route: Route | None, status: int, seconds: float) -> None:
        """Record a completed request. `route` is None if it matched none."""
        self._requests[NO_ROUTE if route is None else route.path, status // 100] += 1
        if route is not None and route.name in self._durations:
            self._durations[route.name].observe(seconds)

    def collect(self) -> Iterable[Metric]:
        requests = CounterMetricFamily(
            f"{PREFIX}_requests",
            "Completed requests, by route and status class.",
            labels=["route", "status"],
        )
        for (route, status_class), count in self._requests.items():
            requests.add_metric([route, f"{status_class}xx"], count)
        yield requests
        yield _gauge("requests_in_flight", "Requests in progress.", self.in_flight)
        queue = self._admission.queue
        yield _gauge("requests_waiting", "Requests that wait to start.", queue.waiting)
        yield _gauge(
            "in_flight_bytes",
            "Size of requests in progress and unsent responses.",
            queue.held_bytes,
        )
        yield _gauge("connections", "Open connections.", self.connections)
        yield _gauge("streams", "Open streams.", self.streams)
        yield _counter(
            "refused_connections",
            "New connections rejected because all others were busy.",
            self.refused_connections,
        )
        yield _counter(
            "closed_idle_connections",
            "Idle connections closed to make room for new ones.",
            self.closed_idle,
        )
        yield _counter(
            "header_timeouts",
            "Connections closed because they sent no complete headers in time.",
            self.header_timeouts,
        )
        yield _counter(
            "rejected_headers",
            "Connections closed because incomplete headers used too much memory.",
            self.rejected_headers,
        )
        yield _counter(
            "closed_slow_readers",
            "Connections closed because their unread responses held memory that others needed.",
            self.slow_readers,
        )
        yield _counter(
            "refused_overload",
            "Requests, streams and calls of other nodes rejected because of overload.",
            self.refused_overload,
        )
        yield _counter("stream_frames", "Frames sent on streams.", self.stream_frames)
        yield _counter("request_body_bytes", "Bytes of request bodies read.", self.bytes_in)
        yield _counter(
            "response_body_bytes", "Bytes of response bodies, including streams.", self.bytes_out
        )


def _counter(name: str, text: str, value: int) -> Metric:
    return CounterMetricFamily(f"{PREFIX}_{name}", text, value)


def _gauge(name: str, text: str, value: int) -> Metric:
    return GaugeMetricFamily(f"{PREFIX}_{name}", text, value)
