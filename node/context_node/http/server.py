"""Serves the HTTP API on a socket, limits its connections, and shuts down gracefully.

aiohttp limits the size of each header, but not the number of connections, nor the time and memory
that incomplete headers take. To enforce those limits before any API key is checked, a
`ClientConnection` sits between each socket and aiohttp and passes the bytes through. It does not
parse HTTP, so the middleware `track_request` tells it when a request begins and ends.

In this module, "headers" includes the request line.
"""

import asyncio
import logging
import ssl
from collections import OrderedDict
from collections.abc import Callable
from functools import partial
from typing import Any, cast

from aiohttp import StreamReader, web
from aiohttp.http_exceptions import HttpProcessingError
from aiohttp.typedefs import Handler

from context_node.admission.fair_queue import Flow
from context_node.admission.scheduler import Admission
from context_node.base.config.settings import HttpLimits
from context_node.http.environment import ENVIRONMENT, STREAMED_BYTES, HttpCounts, WatchedConnection
from context_node.http.responses import encode_error

logger = logging.getLogger("contextstore.http")

KEEPALIVE_S = 620.0
"""The seconds for which an idle HTTP connection stays open. This exceeds the 600 s of Google's load
balancers, so that they never reuse a connection that the node is just closing."""
SHUTDOWN_TIMEOUT_S = 10.0
TLS_HANDSHAKE_S = 10.0
"""The seconds that a client has to complete the TLS handshake. It needs its own timeout, because
the server's other limits on a connection begin only afterwards."""
BACKLOG = 4096
LISTENERS_PER_SOCKET = 32
"""How many asyncio servers share each listening socket.

Under uvloop, a server accepts only one connection per event loop iteration. Several servers keep a
burst of new clients from delaying health probes.
"""
READ_AHEAD_BYTES = 64 * 1024
"""The size of aiohttp's read buffer for a request body. aiohttp pauses the socket when twice this
much is waiting for the handler."""
STOP_REASON = "the node is stopping"
HEADERS_BYTES_MAX = 64 * 1024
"""Maximum bytes to buffer while waiting for the end of a request's headers, including the request
line."""
FIELD_BYTES_MAX = 16 * 1024
"""Maximum size of one header."""
ALL_HEADERS_BYTES_MAX = 16 * 1024 * 1024
"""Maximum memory for partly received request headers, across all connections. Above it, the
connection that has been sending its headers the longest is closed."""
DISCARD_BYTES_MAX = 16 * 1024 * 1024
"""When a request is rejected, the server reads and discards up to this many bytes of its body.
Closing the socket with unread data would give the client a connection reset instead of the error
response."""
DISCARD_S = 3.0
"""The maximum number of seconds that the server keeps reading and discarding a rejected request, so
that the client can receive the error response before the connection closes."""
SLOW_READ_S, SLOW_READ_BYTES = 1.0, 64 * 1024
"""A client is considered slow if it reads fewer than `SLOW_READ_BYTES` of its response in
`SLOW_READ_S` seconds. Slow clients are disconnected when the memory held by their responses is
needed for other requests or streams."""
END_OF_HEADERS = b"\r\n\r\n"


async def serve(
    app: web.Application, host: str, port: int, tls: ssl.SSLContext | None = None
) -> HttpServer:
    """Serve an application from `build_app`. The caller must stop the returned server.

    Port 0 selects a free port. With `tls` the server speaks HTTPS. Raises `OSError` if it cannot
    listen on the address."""
    aiohttp_logger = logging.getLogger("contextstore.http.aiohttp")
    aiohttp_logger.addFilter(_log_only_bugs)
    runner = web.AppRunner(
        app,
        logger=aiohttp_logger,
        access_log=None,
        keepalive_timeout=KEEPALIVE_S,
        shutdown_timeout=SHUTDOWN_TIMEOUT_S,
        lingering_time=0,  # It has no limit on bytes; `track_request` replaces it.
        auto_decompress=False,  # It would run before the key check, and on the event loop.
        read_bufsize=READ_AHEAD_BYTES,
        max_line_size=HEADERS_BYTES_MAX,
        max_field_size=FIELD_BYTES_MAX,
    )
    await runner.setup()
    create_handler = runner.server
    assert create_handler is not None
    environment = app[ENVIRONMENT]
    connections = ClientConnections(environment.limits, environment.metrics, environment.admission)
    listen = partial(
        asyncio.get_running_loop().create_server,
        lambda: ClientConnection(connections, create_handler),
        backlog=BACKLOG,
        ssl=tls,
        ssl_handshake_timeout=None if tls is None else TLS_HANDSHAKE_S,
    )
    listeners: list[asyncio.Server] = []
    try:
        listeners.append(await listen(host, port))
        for bound in list(listeners[0].sockets) * (LISTENERS_PER_SOCKET - 1):
            listeners.append(await listen(sock=bound.dup()))
    except BaseException:
        for listener in listeners:
            listener.close()
        await runner.cleanup()
        raise
    server = HttpServer(runner, listeners, connections, "http" if tls is None else "https")
    logger.info("listening", extra={"event": "listening", "url": server.url})
    return server


class HttpServer:
    """A running HTTP server. `host`, `port` and `url` give the address that it is listening on."""

    def __init__(
        self,
        runner: web.AppRunner,
        listeners: list[asyncio.Server],
        connections: ClientConnections,
        scheme: str,
    ) -> None:
        self._runner = runner
        self._listeners = listeners
        self._connections = connections
        self.environment = runner.app[ENVIRONMENT]
        self.host: str = listeners[0].sockets[0].getsockname()[0]
        self.port: int = listeners[0].sockets[0].getsockname()[1]
        host = f"[{self.host}]" if ":" in self.host else self.host
        self.url = f"{scheme}://{host}:{self.port}"

    async def stop(self, drain_s: float = 0.0) -> None:
        """Shut the server down gracefully, and return when no request is left.

        For `drain_s` seconds the server fails its readiness check but still serves, so that load
        balancers can remove it. Then it ends all streams, finishes the running requests, and closes
        its connections.
        """
        self.environment.drain()
        if drain_s > 0:
            await asyncio.sleep(drain_s)
        self.environment.streams.close(STOP_REASON)
        for listener in self._listeners:
            listener.close()
        if self._runner.server is not None:
            await self._runner.cleanup()
        self._connections.close()
        logger.info("stopped listening", extra={"event": "stopped_listening"})


@web.middleware
async def track_request(request: web.Request, handler: Handler) -> web.StreamResponse:
    """Mark the request's connection as busy until the response is sent, so that it is not closed as
    idle. Afterwards, discard any part of the request body that the handler did not read."""
    connection, body = request.transport, request.content
    if not isinstance(connection, ClientConnection):  # The client has disconnected.
        return await handler(request)
    connection.begin_request(body)
    response = await handler(request)
    if not body.is_eof() and "Expect" in request.headers:
        # The client may omit the body that it announced, so its next bytes are ambiguous.
        response.force_close()
    connection.response_bytes = response.content_length or 0
    flow, size = connection.flow, request.get(STREAMED_BYTES, 0)
    if flow is None or not size:
        await response.prepare(request)
        await response.write_eof()
    else:
        admission = request.app[ENVIRONMENT].admission
        admission.add_unsent(flow, size)
        try:
            await response.prepare(request)
            await response.write_eof()
        finally:
            admission.add_unsent(flow, -size)
    if isinstance(response, web.Response):
        response.body = None  # aiohttp keeps a response until the connection's next request.
    connection.is_busy = False
    if not body.is_eof():
        await _discard(body)
    return response


class ClientConnections:
    """Tracks all open client connections of an HTTP server. It limits their number, and the total
    memory used by their partly received headers."""

    def __init__(self, limits: HttpLimits, metrics: HttpCounts, admission: Admission) -> None:
        self.admission = admission
        self.limits = limits
        self.metrics = metrics
        self._unauthenticated: OrderedDict[ClientConnection, None] = OrderedDict()
        """The connections that have not yet sent an authenticated request, least recently used
        first."""
        self._authenticated: OrderedDict[ClientConnection, None] = OrderedDict()
        """The connections that have sent an authenticated request, least recently used first."""
        self._incomplete: dict[ClientConnection, int] = {}
        """Maps each connection that is partway through sending request headers to the bytes
        received so far, oldest first."""
        self._incomplete_bytes = 0

    def admit(self, connection: ClientConnection) -> bool:
        """Register a new connection, and return whether there was room for it.

        At the connection limit, the longest idle connection is closed to make room, preferably one
        that has never authenticated. If all are busy, the result is False.
        """
        if self.metrics.connections >= self.limits.connections_allowed and not (
            self._evict_idle(self._unauthenticated) or self._evict_idle(self._authenticated)
        ):
            self.metrics.refused_connections += 1
            return False
        self._unauthenticated[connection] = None
        self.metrics.connections += 1
        return True

    def mark_authenticated(self, connection: ClientConnection) -> None:
        if connection in self._unauthenticated:
            del self._unauthenticated[connection]
            self._authenticated[connection] = None

    def mark_used(self, connection: ClientConnection) -> None:
        if connection in self._authenticated:
            self._authenticated.move_to_end(connection)
        elif connection in self._unauthenticated:
            self._unauthenticated.move_to_end(connection)

    def add_header_bytes(self, connection: ClientConnection, size: int) -> None:
        """Record that a connection has received `size` more bytes of request headers that are still
        incomplete.

        If incomplete headers now use too much memory across the server, close the connections that
        have been sending theirs the longest.
        """
        self._incomplete[connection] = self._incomplete.get(connection, 0) + size
        self._incomplete_bytes += size
        while self._incomplete_bytes > ALL_HEADERS_BYTES_MAX:
            self.metrics.rejected_headers += 1
            next(iter(self._incomplete)).disconnect()

    def release_header_bytes(self, connection: ClientConnection) -> None:
        self._incomplete_bytes -= self._incomplete.pop(connection, 0)

    def remove(self, connection: ClientConnection) -> None:
        self.release_header_bytes(connection)
        self._unauthenticated.pop(connection, None)
        self._authenticated.pop(connection, None)
        self.metrics.connections = len(self._unauthenticated) + len(self._authenticated)

    def close(self) -> None:
        for connection in (*self._unauthenticated, *self._authenticated):
            connection.disconnect()

    def _evict_idle(self, among: OrderedDict[ClientConnection, None]) -> bool:
        for _ in range(len(among)):
            connection = next(iter(among))
            if not connection.is_busy:
                self.metrics.closed_idle += 1
                connection.disconnect()
                return True
            among.move_to_end(connection)  # The next search starts after it.
        return False


class ClientConnection(asyncio.Protocol, WatchedConnection):
    """Wraps a client's connection to protect the node from misbehaving clients, such as those that
    send slow or oversized headers or never read their responses.

    Incoming bytes are passed on to an aiohttp protocol, which `create_handler` creates.
    """

    _socket: asyncio.Transport

    def __init__(
        self, connections: ClientConnections, create_handler: Callable[[], asyncio.Protocol]
    ) -> None:
        super().__init__()
        self.is_busy = False
        """Whether a request is in progress."""
        self.is_upgraded = False
        """Whether the connection was upgraded to a WebSocket. Its incoming bytes then no longer
        count against the limits on HTTP headers."""
        self.flow: Flow | None = None
        """Tracks how much memory this connection's client is using, including unsent responses.
        None if the current request is exempt from memory limits, as health probes are."""
        self.response_bytes = 0
        """The size of the response being sent, or 0 if unknown. A slow client keeps the whole
        response in memory, so this size counts towards that client's memory limit."""
        self._connections = connections
        self._handler = create_handler()
        self._timer: asyncio.TimerHandle | None = None
        """The timer that will close this connection, or None. For example, it disconnects a client
        that is too slow to send its first request's headers."""
        self._is_admitted = False
        self._is_rejected = False
        self._body: StreamReader | None = None
        """The body stream of this connection's latest request. Once it is complete, any further
        bytes received belong to the next request."""
        self._pending_bytes = 0
        """The number of bytes received for upcoming requests, whose handlers have not started
        yet."""
        self._pending_requests = 0
        """An estimate of how many requests on this connection are waiting for their handler to
        start. Requests are counted by the blank line that ends their headers, so the estimate can
        be too high."""
        self._last_bytes = b""
        """The last three bytes received from the socket. They are kept to detect the blank line
        that ends the HTTP headers, even if it is split across two reads."""
        self._is_paused_by_handler = False
        self._unsent: _Unsent | None = None

    def begin_request(self, body: StreamReader) -> None:
        was_paused = self._pending_bytes > HEADERS_BYTES_MAX
        self.is_busy, self._body = True, body
        self.flow, self.response_bytes = None, 0
        self._pending_bytes, self._last_bytes = 0, b""
        if self._pending_requests:
            self._pending_requests -= 1
        if was_paused:
            self._update_reading()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        self._connections.release_header_bytes(self)
        self._connections.mark_used(self)

    def mark_authenticated(self) -> None:
        """Record that this connection has sent an authenticated request. At the connection limit,
        unauthenticated connections are closed first."""
        self._connections.mark_authenticated(self)

    def disconnect(self) -> None:
        """Close the socket, and at once stop counting the connection against the server's
        limits."""
        self._connections.remove(self)
        self._socket.close()

    # The protocol of the socket.

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._socket = cast(asyncio.Transport, transport)
        self._is_admitted = self._connections.admit(self)
        if self._is_admitted:
            self._start_timer(self._connections.limits.header_timeout_s, self._time_out)
            self._handler.connection_made(self)
        else:
            self._socket.abort()

    def data_received(self, data: bytes) -> None:
        if not self._is_admitted or self._is_rejected:
            return
        if not self.is_upgraded and (self._body is None or self._body.is_eof()):
            self._count_pending(data)
        if not self._is_rejected:
            self._handler.data_received(data)

    def pause_writing(self) -> None:
        self._handler.pause_writing()
        if self.flow is not None:
            self._unsent = _Unsent(self._connections, self._socket, self.flow, self.response_bytes)

    def resume_writing(self) -> None:
        self._release_unsent()
        self._handler.resume_writing()

    def connection_lost(self, exc: Exception | None) -> None:
        self._release_unsent()
        if self._timer is not None:
            self._timer.cancel()
        if self._is_admitted:
            self._connections.remove(self)
            self._handler.connection_lost(exc)
        on_lost, self.on_lost = self.on_lost, None
        if on_lost is not None:
            on_lost()

    # The transport of aiohttp.

    def write(self, data: bytes | bytearray | memoryview[Any]) -> None:
        if self.is_busy:
            self._socket.write(data)
        else:
            # Outside of a request, aiohttp writes only its plain-text response to invalid HTTP.
            text = bytes(data).partition(END_OF_HEADERS)[2].decode(errors="replace")
            self._reject(text.partition("\n")[0][:200])

    def pause_reading(self) -> None:
        self._is_paused_by_handler = True
        self._update_reading()

    def resume_reading(self) -> None:
        if self._is_paused_by_handler:
            self._is_paused_by_handler = False
            self._update_reading()

    def get_extra_info(self, name: str, default: Any = None) -> Any:
        return self._socket.get_extra_info(name, default)

    def get_write_buffer_size(self) -> int:
        return self._socket.get_write_buffer_size()

    def is_closing(self) -> bool:
        return self._socket.is_closing()

    def close(self) -> None:
        # After a rejection the timer closes the socket. Closing it now could reset the connection
        # before the client has read the response.
        if not self._is_rejected:
            self._socket.close()

    def abort(self) -> None:
        self._socket.abort()

    def _release_unsent(self) -> None:
        if self._unsent is not None:
            self._unsent.release()
            self._unsent = None

    def _count_pending(self, data: bytes) -> None:
        recent = self._last_bytes + data
        self._last_bytes = recent[-3:]
        self._pending_requests += recent.count(END_OF_HEADERS)
        self._pending_bytes += len(data)
        if not self._pending_requests:
            self._connections.add_header_bytes(self, len(data))
        if self._pending_bytes > HEADERS_BYTES_MAX:
            if self._pending_requests or self.is_busy:
                self._update_reading()  # The bytes may be a body: wait until its request begins.
            else:
                self._reject("the headers are too long")

    def _update_reading(self) -> None:
        if self._socket.is_closing():
            return
        is_full = self._is_paused_by_handler or self._pending_bytes > HEADERS_BYTES_MAX
        if is_full and not self._is_rejected:
            self._socket.pause_reading()
        else:
            self._socket.resume_reading()

    def _reject(self, why: str) -> None:
        """Respond to invalid HTTP with 400. Further input is discarded until the client
        disconnects, or `DISCARD_S` seconds have passed."""
        if self._is_rejected or self._socket.is_closing():
            return
        self._is_rejected = True
        self._update_reading()
        self._socket.write(_bad_http_response(why))
        if self._socket.can_write_eof():
            self._socket.write_eof()
        self._start_timer(DISCARD_S, self.disconnect)

    def _start_timer(self, delay_s: float, callback: Callable[[], None]) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_later(delay_s, callback)

    def _time_out(self) -> None:
        self._connections.metrics.header_timeouts += 1
        self.disconnect()


class _Unsent:
    """Accounts for the memory of a response that a slow client has not read yet.

    The bytes count against that client's memory limit until `release()` is called. The client is
    disconnected if other requests need the memory.
    """

    def __init__(
        self, connections: ClientConnections, socket: asyncio.Transport, flow: Flow, size: int
    ) -> None:
        self._admission = connections.admission
        self._metrics = connections.metrics
        self._socket = socket
        self._flow = flow
        self._left_bytes = socket.get_write_buffer_size()
        self._size = max(size, self._left_bytes)
        self._admission.add_unsent(flow, self._size)
        self._timer = asyncio.get_running_loop().call_later(SLOW_READ_S, self._check)

    def release(self) -> None:
        self._timer.cancel()
        self._admission.add_unsent(self._flow, -self._size)

    def _check(self) -> None:
        before, self._left_bytes = self._left_bytes, self._socket.get_write_buffer_size()
        is_needed = self._flow.waiting_streams or self._admission.queue.lacks_memory()
        if before - self._left_bytes < SLOW_READ_BYTES and is_needed:
            self._metrics.slow_readers += 1
            self._socket.abort()
        else:
            self._timer = asyncio.get_running_loop().call_later(SLOW_READ_S, self._check)


def _bad_http_response(why: str) -> bytes:
    message = (
        "This is not a valid HTTP request, or its headers are too long. The maximum is"
        f" {HEADERS_BYTES_MAX} bytes, and {FIELD_BYTES_MAX} for each header."
    )
    body = encode_error("bad_http", message, {"why": why, "bytes_max": HEADERS_BYTES_MAX})
    return (
        b"HTTP/1.1 400 Bad Request\r\nContent-Type: application/json\r\nConnection: close\r\n"
        b"Content-Length: %d\r\n\r\n%b" % (len(body), body)
    )


async def _discard(body: StreamReader) -> None:
    """Read and drop the unread rest of a request body, so that the client sees the response instead
    of a connection reset. Gives up after `DISCARD_BYTES_MAX` bytes or `DISCARD_S` seconds."""
    size = 0
    try:
        async with asyncio.timeout(DISCARD_S):
            while size < DISCARD_BYTES_MAX and (chunk := await body.readany()):
                size += len(chunk)
    except TimeoutError, HttpProcessingError, web.RequestPayloadError, ConnectionError:
        pass  # The body is truncated or malformed, and the response is already sent.


def _log_only_bugs(record: logging.LogRecord) -> bool:
    """A logging filter that drops all of aiohttp's records, because they may quote a request's API
    key. If a record holds an unexpected exception, our own logger reports that exception
    instead."""
    if record.exc_info and not isinstance(
        record.exc_info[1], HttpProcessingError | ConnectionError
    ):
        logger.error(
            "a connection failed", exc_info=record.exc_info, extra={"event": "connection_failed"}
        )
    return False
