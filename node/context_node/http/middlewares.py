"""The aiohttp middlewares that run around every handler.

They assign request ids, check API keys, queue requests under load, enforce the timeout, format
errors, compress responses and record metrics. Cheap checks come first, and a request's body is
never read before its API key has been checked.
"""

import asyncio
import itertools
import logging
import re
from collections import defaultdict
from collections.abc import Iterable
from contextlib import nullcontext
from itertools import takewhile
from typing import Any

from aiohttp import web
from aiohttp.typedefs import Handler
from prometheus_client import Histogram, disable_created_metrics
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from context_node import __version__
from context_node.admission.fair_queue import FlowId, Lane
from context_node.admission.scheduler import Admitted
from context_node.base.config.settings import KIB, HttpLimits
from context_node.base.security.key_format import Identity
from context_node.http import auth, compression
from context_node.http.auth import ANYONE
from context_node.http.calls import (
    CONTEXT_ID,
    HAS_FAILED,
    IDENTITY,
    IDLE_S,
    REQUEST_ID,
    RESERVE,
    TICKET,
)
from context_node.http.environment import ENVIRONMENT, Environment
from context_node.http.responses import (
    ERROR_STATUS,
    MODEL_PATHS,
    InternalError,
    MethodNotAllowed,
    RouteNotFound,
    error_response,
    gateway_hint,
)
from context_node.http.routing import EVENTS, Route
from context_node.http.schema.parsing import parse_query
from context_node.http.schema.queries import StreamQuery
from context_node.http.server import ClientConnection
from context_node.http.tickets import Ticket, ticket_in
from context_node.state.api.errors import (
    ApiError,
    OutcomeUnknown,
    Overloaded,
    RateLimited,
    StorageLimitExceeded,
    Unavailable,
    drop_tracebacks,
)

logger = logging.getLogger("contextstore.http")
_REQUEST_ID = re.compile(r"[A-Za-z0-9._:/+=-]{1,128}\Z")
UPLOAD_ABOVE_BYTES = 64 * KIB
UNKNOWN_BODY_BYTES = 512 * KIB
"""The memory to reserve for a request body whose size is unknown because it has no
`Content-Length`."""
INTERNAL_ERROR = "Internal error; search the node's log for this request's id."

BUCKETS_S = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10, 30)
NO_ROUTE = "none"
EXPECTED_STATUSES = (404, 409)
"""Statuses that metrics count separately from other 4xx errors. They are normal results of
existence checks and conditional writes."""
PREFIX = "contextstore_http"

Task = asyncio.Task[Any]


class Deadlines:
    """Enforces the request timeout, by cancelling a request's task `timeout_s` after it began.

    One timer serves all requests, since they expire in the order in which they began. A timer per
    request, as with `asyncio.timeout`, would take a tenth of a small request's CPU time.
    """

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._ends: dict[Task, float] = {}
        """Maps each running request's task to its deadline on the event loop's clock, earliest
        first."""
        self._timer: asyncio.TimerHandle | None = None

    def begin(self, task: Task) -> None:
        """Start the timeout for the request that `task` is handling. Call `end` when the request
        finishes."""
        loop = task.get_loop()
        self._ends[task] = end = loop.time() + self._timeout_s
        if self._timer is None:
            self._timer = loop.call_at(end, self._expire, loop)

    def renew(self) -> None:
        """Restart the current request's timeout. Does nothing if the request has no timeout or has
        already timed out."""
        if (task := asyncio.current_task()) is not None and self._ends.pop(task, None) is not None:
            self.begin(task)

    def has_expired(self, task: Task) -> bool:
        """Return whether the request that `task` handles has timed out. Call this only after
        `begin(task)` and before `end(task)`."""
        return task not in self._ends

    def end(self, task: Task) -> None:
        if self._ends.pop(task, None) is None:
            # The timeout cancelled only this request, and the task must still send the error
            # response.
            task.uncancel()

    def _expire(self, loop: asyncio.AbstractEventLoop) -> None:
        now = loop.time()
        for task in list(takewhile(lambda task: self._ends[task] <= now, self._ends)):
            del self._ends[task]
            task.cancel()
        end = next(iter(self._ends.values()), None)
        self._timer = None if end is None else loop.call_at(end, self._expire, loop)


class Middlewares:
    """The HTTP API's two main middlewares.

    `respond` runs first, and handles request ids, errors and metrics. `admit` runs inside it, and
    handles authentication, limits and compression. The work is not split further, because each
    middleware adds overhead to every request.
    """

    def __init__(self, environment: Environment, deadlines: Deadlines, boot_id: str) -> None:
        self._environment = environment
        self._deadlines = deadlines
        self._metrics = HttpMetrics(environment)
        self._ids = (f"{boot_id}-{number:x}" for number in itertools.count(1))
        """Generates ids for requests without a valid `X-Request-Id`."""

    @web.middleware
    async def respond(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Give the request its id, turn errors into responses, and record metrics."""
        environment = self._environment
        metrics, started = environment.metrics, environment.clock()
        given = request.headers.get("X-Request-Id")
        request[REQUEST_ID] = given if given and _REQUEST_ID.match(given) else next(self._ids)
        metrics.in_flight += 1
        try:
            response = await handler(request)
        except ConnectionError:
            raise
        except Exception as error:
            response = self._convert_error(request, error)
            drop_tracebacks(error)
        finally:
            metrics.in_flight -= 1
        seconds = environment.clock() - started
        route = environment.routes.get(request.match_info.route)
        counted_status = 500 if HAS_FAILED in request else response.status
        self._metrics.observe(route, counted_status, seconds - request.get(IDLE_S, 0.0))
        if environment.access_log:
            _log_access(request, response.status, seconds)
        if type(response) is web.Response and isinstance(body := response.body, bytes):
            metrics.bytes_out += len(body)
        return response

    @web.middleware
    async def admit(self, request: web.Request, handler: Handler) -> web.StreamResponse:
        """Authenticate and authorize a request, apply its API key's rate limit, and wait until the
        node has capacity. Then run the handler within the request timeout, and compress the
        response."""
        environment = self._environment
        environment.access.check_host(request)
        route = environment.routes.get(request.match_info.route)
        if route is None:
            return await handler(request)
        if "%" in request.rel_url.raw_path:
            _check_literal_segments(route.path, request.rel_url.raw_path)
        identity = self._authenticate(request, route)
        connection = request.transport
        if not isinstance(connection, ClientConnection):  # The client has disconnected.
            connection = None
        elif route.scope is not None:
            connection.mark_authenticated()
        if identity.is_restricted:
            admission = environment.admission
            rate = None if route.rate == "free" else identity.requests_per_second
            admission.rates.take(
                identity.key_id, rate, admission.clock(), route.rate == "overdraft"
            )
            auth.confine(identity, route, request.match_info)
        admitted: Admitted | None = None
        if not route.is_exempt:
            body_bytes = _body_bytes(request, environment.limits)
            flow = _flow(request, identity, route, body_bytes)
            admitted = await environment.admission.admit(flow, body_bytes, not route.is_waiting)
            admitted = self._charge_connection(connection, identity, route, admitted)
        with admitted or nullcontext():
            if route.is_stream:
                return await handler(request)
            response = await self._run_with_timeout(request, handler, route, admitted)
            limits = environment.limits
            if (
                type(response) is web.Response
                and isinstance(body := response.body, bytes)
                and len(body) >= limits.compression_bytes_min
            ):
                accepted = request.headers.get("Accept-Encoding", "")
                await compression.compress_response(response, body, accepted)
            return response

    def _authenticate(self, request: web.Request, route: Route) -> Identity:
        """Authenticate a request by its API key or temporary stream token. Returns the key's
        identity, and also stores it on the request for handlers to use."""
        environment = self._environment
        ticket = _verify_ticket(environment, request) if route.query is StreamQuery else None
        ticket_key = None
        if ticket is not None:
            request[TICKET], ticket_key = ticket, ticket.key_id
        request[IDENTITY] = identity = environment.access.identify(request, route, ticket_key)
        return identity

    def _charge_connection(
        self,
        connection: ClientConnection | None,
        identity: Identity,
        route: Route,
        admitted: Admitted,
    ) -> Admitted | None:
        """Count the connection's send buffer towards the client's memory limit.

        Returns `admitted`, the request's permit to run, which the caller must release. Streams and
        long polls are mostly idle and need no permit, so for them this releases it and returns
        None.
        """
        if not route.is_waiting:
            if connection is not None:
                connection.flow = admitted.ticket.flow
            return admitted
        # Streams and long polls are mostly idle, so they do not count as requests in progress.
        admitted.end()
        if route.is_stream and connection is not None:
            queue = self._environment.admission.queue
            connection.flow = queue.flow((identity.key_id, Lane.STREAMS))
        return None

    async def _run_with_timeout(
        self, request: web.Request, handler: Handler, route: Route, admitted: Admitted | None
    ) -> web.StreamResponse:
        """Run a request's handler, and cancel it if it times out. For requests that may add data,
        also enforce the API key's storage quota."""
        task = asyncio.current_task()
        assert task is not None
        self._deadlines.begin(task)
        try:
            if request[IDENTITY].storage_bytes and admitted and _may_add_data(route):
                return await self._write_within_limit(request, handler, admitted)
            return await handler(request)
        except asyncio.CancelledError:
            if self._deadlines.has_expired(task):
                timeout_s = self._environment.limits.request_timeout_s
                raise _timeout_error(route.is_write, timeout_s) from None
            raise
        finally:
            self._deadlines.end(task)

    async def _write_within_limit(
        self, request: web.Request, handler: Handler, admitted: Admitted
    ) -> web.StreamResponse:
        """Run the handler of a write request while enforcing the API key's storage quota. Raises
        `StorageLimitExceeded` if the write would exceed the quota."""
        environment, identity = self._environment, request[IDENTITY]
        assert identity.storage_bytes is not None
        try:
            async with environment.storage_limits.write(
                admitted, identity.prefix, identity.storage_bytes, request.content_length or 0
            ) as reserve:
                request[RESERVE] = reserve
                return await handler(request)
        except StorageLimitExceeded:
            environment.admission.rates.count_storage_limited(identity.key_id)
            raise

    async def add_headers(self, request: web.Request, response: web.StreamResponse) -> None:
        """Add the headers that every response has. This is an `on_response_prepare` hook, because a
        stream sends its headers before a middleware sees the response."""
        environment, headers = self._environment, response.headers
        headers["Server"] = "contextstore"
        headers["X-Content-Type-Options"] = "nosniff"
        headers["X-Context-Node"] = environment.node_name
        if node_id := environment.service.node_id:
            headers["X-Context-Node-Id"] = node_id
        if response.status < 400 and (context_id := request.get(CONTEXT_ID)):
            headers["X-Context-Leader"] = environment.service.leader_name(context_id)
        headers["X-Request-Id"] = request[REQUEST_ID]
        if environment.access.cors_origins and (origin := request.headers.get("Origin")):
            headers.extend(auth.cors_headers(origin, environment.access.cors_origins))
        if response.status == 101 and isinstance(connection := request.transport, ClientConnection):
            connection.is_upgraded = True

    def _convert_error(self, request: web.Request, error: Exception) -> web.Response:
        """Convert an exception to an error response. An unexpected exception is logged, and the
        client gets a generic 500."""
        match error:
            case Overloaded() | RateLimited() | Unavailable() if _resumes_stream(request):
                # An empty stream, instead of a temporary error. A browser's `EventSource` gives up
                # at an error, but opens a stream that ended again.
                if ERROR_STATUS[error.code] >= 500:
                    request[HAS_FAILED] = True
                headers = {"Content-Type": EVENTS, "Cache-Control": "no-store"}
                return web.Response(body=b": not ready\n\n", headers=headers)
            case ApiError() if ERROR_STATUS.get(error.code, 500) != 500:
                return error_response(error)
            case web.HTTPNotFound() if request.path in MODEL_PATHS:
                return gateway_hint()
            case web.HTTPNotFound():
                return error_response(RouteNotFound(_no_route(request.path)))
            case web.HTTPMethodNotAllowed():
                allow = ", ".join(sorted(error.allowed_methods))
                if self._environment.access.is_preflight(request):
                    return _preflight_response(request, allow)
                text = f"This path supports only {allow}."
                return error_response(MethodNotAllowed(text, allow=allow))
            case ApiError():
                logger.exception(
                    "an error has no HTTP status",
                    extra={
                        "event": "error_code_unknown",
                        **_log_fields(request),
                        "code": error.code,
                    },
                )
            case _:
                logger.exception(
                    "a request failed", extra={"event": "request_failed", **_log_fields(request)}
                )
        return error_response(InternalError(INTERNAL_ERROR))


class HttpMetrics(Collector):
    """Collects the Prometheus metrics of the HTTP API, such as request counts and latencies.
    Creating the collector registers it for `/metrics`."""

    def __init__(self, environment: Environment) -> None:
        self._environment = environment
        self._requests: defaultdict[tuple[str, str], int] = defaultdict(int)
        disable_created_metrics()  # type: ignore[no-untyped-call]
        durations = Histogram(
            f"{PREFIX}_request_duration_seconds",
            "Time from a request's headers to its response. It leaves out streams, exports,"
            " `/v1/live`, `/v1/takeovers`, probes, administration, and the time that a user"
            " message waits for its turn.",
            ["route"],
            registry=environment.registry,
            buckets=BUCKETS_S,
        )
        # Export these series as 0 from the start, because `rate()` ignores the value that a series
        # has at its first scrape.
        of_apps = [route for route in environment.routes.values() if route.is_for_apps]
        timed = [route for route in of_apps if route.is_timed]
        self._durations = {route.name: durations.labels(route.path) for route in timed}
        kinds = "2xx", "4xx", "5xx", *map(str, EXPECTED_STATUSES)
        self._requests.update({(route.path, kind): 0 for route in of_apps for kind in kinds})
        environment.registry.register(self)

    def observe(self, route: Route | None, status: int, seconds: float) -> None:
        """Add a completed request to the request count and latency metrics. `route` is None if the
        request matched no route."""
        kind = (
            str(status)
            if route is not None and status in EXPECTED_STATUSES
            else f"{status // 100}xx"
        )
        self._requests[NO_ROUTE if route is None else route.path, kind] += 1
        if route is not None and route.name in self._durations:
            self._durations[route.name].observe(seconds)

    def collect(self) -> Iterable[Metric]:
        counts, queue = self._environment.metrics, self._environment.admission.queue
        requests = CounterMetricFamily(
            f"{PREFIX}_requests",
            "Completed requests, by route and status class. `404` and `409` count apart from"
            " `4xx`. A stream or a report to `/v1/live` counts as `5xx` if it fails later.",
            labels=["route", "status"],
        )
        for (route, kind), count in self._requests.items():
            requests.add_metric([route, kind], count)
        yield requests
        yield gauge("http_requests_in_flight", "Requests in progress.", counts.in_flight)
        yield gauge("http_requests_waiting", "Requests that wait to start.", queue.waiting)
        yield gauge(
            "http_in_flight_bytes",
            "Size of requests in progress and unsent responses.",
            queue.held_bytes,
        )
        yield gauge("http_connections", "Open connections.", counts.connections)
        yield gauge("http_streams", "Open streams.", counts.streams)
        yield counter(
            "http_refused_connections",
            "New connections that were rejected because all others were busy.",
            counts.refused_connections,
        )
        yield counter(
            "http_closed_idle_connections",
            "Idle connections closed to make room for new ones.",
            counts.closed_idle,
        )
        yield counter(
            "http_header_timeouts",
            "Connections closed because they sent no complete headers in time.",
            counts.header_timeouts,
        )
        yield counter(
            "http_rejected_headers",
            "Connections closed because incomplete headers used too much memory.",
            counts.rejected_headers,
        )
        yield counter(
            "http_closed_slow_readers",
            "Connections closed because their unread responses held memory that others needed.",
            counts.slow_readers,
        )
        yield counter(
            "http_refused_overload",
            "Requests, streams and calls of other nodes rejected because of overload.",
            self._environment.refused_overload,
        )
        yield counter("http_stream_frames", "Frames sent on streams.", counts.stream_frames)
        yield counter("http_request_body_bytes", "Bytes of request bodies read.", counts.bytes_in)
        yield counter(
            "http_response_body_bytes",
            "Bytes of response bodies, including streams.",
            counts.bytes_out,
        )


def _log_access(request: web.Request, status: int, seconds: float) -> None:
    identity = request.get(IDENTITY, ANYONE)
    fields = {
        **_log_fields(request),
        "path": request.rel_url.raw_path,
        "status": status,
        "seconds": seconds,
        "key": None if identity is ANYONE else identity.key_id,
    }
    logger.info("request", extra={"event": "request", **fields})


def _log_fields(request: web.Request) -> dict[str, str]:
    return {"request_id": request[REQUEST_ID], "method": request.method}


def _no_route(path: str) -> str:
    advice = "GET /openapi.json lists all routes"
    if path.startswith("/contexts"):
        advice = "paths begin with /v1"
    elif path.startswith("/v1/contexts/") and path.endswith("/window"):
        advice = "the window is at GET /v1/contexts/{id}/context"
    elif path.startswith("/v1/contexts/") and path.endswith("/history"):
        advice = "the history is at GET /v1/contexts/{id}/messages"
    return f"No route has this path in release {__version__}; {advice}."


def _resumes_stream(request: web.Request) -> bool:
    route = request.app[ENVIRONMENT].routes.get(request.match_info.route)
    return route is not None and route.query is StreamQuery and "Last-Event-ID" in request.headers


def _preflight_response(request: web.Request, allow: str) -> web.Response:
    response = web.Response(status=204)
    if auth.cors_headers(request.headers["Origin"], request.app[ENVIRONMENT].access.cors_origins):
        response.headers.update({"Access-Control-Allow-Methods": allow, **auth.PREFLIGHT_HEADERS})
    return response


def _check_literal_segments(pattern: str, raw_path: str) -> None:
    """Respond with 404 if a fixed part of the path is percent-encoded. Otherwise `/v1/%63luster`
    would bypass a proxy's rule for `/v1/cluster`."""
    for expected, given in zip(pattern.split("/"), raw_path.split("/"), strict=False):
        if expected != given and not expected.startswith("{"):
            raise web.HTTPNotFound


def _body_bytes(request: web.Request, limits: HttpLimits) -> int:
    """Estimate the size of a request's body before reading it, so that memory can be reserved for
    it."""
    if request.content.is_eof():
        return request.content.total_bytes if request.body_exists else 0
    announced = request.content_length
    return UNKNOWN_BODY_BYTES if announced is None else min(announced, limits.append_bytes_max)


def _may_add_data(route: Route) -> bool:
    return route.is_write and route.method != "DELETE" and not route.makes_room


def _flow(request: web.Request, identity: Identity, route: Route, body_bytes: int) -> FlowId:
    # In open mode there are no keys, so clients are told apart by their addresses.
    client = (request.remote or "") if identity is ANYONE else identity.key_id
    if body_bytes > UPLOAD_ABOVE_BYTES:
        return client, Lane.UPLOADS
    return client, Lane.WRITES if route.is_write else Lane.READS


def _verify_ticket(environment: Environment, request: web.Request) -> Ticket | None:
    if "ticket=" not in (query := request.rel_url.raw_query_string):
        return None
    ticket, context_id = parse_query(query, StreamQuery).ticket, request.match_info["id"]
    if ticket is None or not context_id.isascii():
        # A non-ASCII id is invalid and cannot be signed. The handler reports the error.
        return None
    # A browser reconnects with the old URL, whose ticket may have expired.
    renewed = ticket_in(request.headers.get("Last-Event-ID", ""))
    tickets = environment.tickets
    return tickets.verify(renewed, context_id) or tickets.verify(ticket, context_id)


def _timeout_error(is_write: bool, timeout_s: float) -> ApiError:
    if is_write:
        return OutcomeUnknown(
            "The write was not confirmed in time and may or may not have happened; retry it"
            " with the same idempotency key.",
            timeout_s=timeout_s,
        )
    return Unavailable("The request took too long; retry shortly.", timeout_s=timeout_s)


def counter(name: str, text: str, value: float) -> Metric:
    """Build a counter named `contextstore_NAME`."""
    return CounterMetricFamily(f"contextstore_{name}", text, value)


def gauge(name: str, text: str, value: float | None) -> Metric:
    """Build a gauge named `contextstore_NAME`. It has no sample if `value` is None."""
    return GaugeMetricFamily(f"contextstore_{name}", text, value)
