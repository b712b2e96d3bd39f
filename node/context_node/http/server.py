"""Serves the application on a socket, and stops gracefully."""

import asyncio
import logging
import ssl
from functools import partial

from aiohttp import web
from aiohttp.http_exceptions import HttpProcessingError

from context_node.http.connections import (
    FIELD_BYTES_MAX,
    HEADERS_BYTES_MAX,
    ClientConnection,
    ClientConnections,
)
from context_node.http.environment import ENVIRONMENT

logger = logging.getLogger("contextstore.http")

KEEPALIVE_S = 75.0
"""Longer than the usual idle timeout of load balancers (60 s), so that they close the connection
first."""
SHUTDOWN_TIMEOUT_S = 10.0
TLS_HANDSHAKE_S = 10.0
"""Maximum duration of a TLS handshake. No other limit covers a connection before its end."""
BACKLOG = 4096
ACCEPTS_PER_TURN = 32
"""Number of listeners on one socket. Each accepts one connection in a turn of uvloop, so with one
listener a probe would wait a turn for each new client before it."""
READ_AHEAD_BYTES = 64 * 1024
"""aiohttp stops reading a socket when twice this much of a body is unread."""
STOP_REASON = "the node is stopping"


async def serve(
    app: web.Application, host: str, port: int, tls: ssl.SSLContext | None = None
) -> "HttpServer":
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
        for bound in list(listeners[0].sockets) * (ACCEPTS_PER_TURN - 1):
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
    """A running server. `host`, `port` and `url` are its actual address."""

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
        """Fail readiness, continue to serve for `drain_s` seconds, close the streams with a reason,
        finish the requests in progress, and close. Afterwards no request is in progress."""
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


def _log_only_bugs(record: logging.LogRecord) -> bool:
    """Turn aiohttp's errors into events. It also logs invalid requests, which any client can send,
    and quotes them, keys included."""
    if record.exc_info and not isinstance(
        record.exc_info[1], HttpProcessingError | ConnectionError
    ):
        logger.error(
            "a connection failed", exc_info=record.exc_info, extra={"event": "connection_failed"}
        )
    return False
