"""Sends the requests of a client with an HTTP library: httpx2, or that of the app's own client."""

import asyncio
import os
import ssl
import sys
from collections.abc import AsyncIterator, Awaitable, Iterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager, suppress
from functools import lru_cache
from typing import Any, Protocol, cast
from weakref import WeakSet

import httpx2

from contextstore.core.exchange import PROBE_TIMEOUT_S, Probe, Response, Send
from contextstore.core.options import Timeout

_LIMITS = httpx2.Limits(max_connections=None, max_keepalive_connections=100)


class AsyncHttpClient(Protocol):
    """An `AsyncClient` of httpx or httpx2, or a `ClientSession` of aiohttp."""

    def request(self, method: str, url: str) -> Awaitable[object]: ...


class HttpClient(Protocol):
    """A `Client` of httpx or httpx2."""

    def build_request(self, method: str, url: str) -> object: ...
    def close(self) -> None: ...


class AsyncTransport(Protocol):
    """What a client needs of an HTTP library."""

    error: type[Exception]
    """What the methods and the chunks of a stream raise if there is no complete response."""

    async def send(self, step: Send, timeout: Timeout) -> Response: ...
    async def probe(self, step: Probe) -> Response: ...
    async def close(self) -> None: ...

    def stream(
        self, step: Send, timeout: Timeout
    ) -> AbstractAsyncContextManager[AsyncIterator[bytes] | Response]:
        """The chunks of the body if the status is 200, and otherwise the whole response."""
        ...


def async_transport(http: AsyncHttpClient | None) -> AsyncTransport:
    """Raises `TypeError` for another kind of client, `ValueError` for `CONTEXTSTORE_CA_CERT`."""
    # aiohttp is not a dependency. A program that has one of its sessions has imported it.
    if (aiohttp := sys.modules.get("aiohttp")) and isinstance(http, aiohttp.ClientSession):
        from contextstore.core.aiohttp_transport import AiohttpTransport

        return AiohttpTransport(http)
    return AsyncHttpxTransport(AsyncHttp() if http is None else http)


def transport(http: HttpClient | None) -> "HttpxTransport":
    """As `async_transport`, for threads."""
    return HttpxTransport(Http() if http is None else http)


class AsyncHttpxTransport:
    """The `AsyncTransport` for httpx and httpx2, which have the same calls but their own errors."""

    def __init__(self, http: object) -> None:
        self.error = _transport_error(http, httpx2.AsyncClient)
        self._http = cast(httpx2.AsyncClient, http)

    async def send(self, step: Send, timeout: Timeout) -> Response:
        response = await self._http.request(
            step.method,
            step.url,
            content=step.body,
            headers=step.headers,
            timeout=timeout,
            # The SDKs' clients follow redirects, which can turn a write into a GET.
            follow_redirects=False,
        )
        return Response(response.status_code, response.headers, response.content)

    async def probe(self, step: Probe) -> Response:
        request = _without_headers(
            self._http.build_request("GET", step.url, timeout=PROBE_TIMEOUT_S)
        )
        response = await self._http.send(request, auth=None, follow_redirects=False)
        return Response(response.status_code, response.headers, b"")

    @asynccontextmanager
    async def stream(
        self, step: Send, timeout: Timeout
    ) -> AsyncIterator[AsyncIterator[bytes] | Response]:
        async with self._http.stream(
            step.method, step.url, headers=step.headers, timeout=timeout
        ) as response:
            if response.status_code == 200:
                yield response.aiter_bytes()
            else:
                yield Response(response.status_code, response.headers, await response.aread())

    async def close(self) -> None:
        await self._http.aclose()


class HttpxTransport:
    """As `AsyncHttpxTransport`, for threads."""

    def __init__(self, http: object) -> None:
        self.error = _transport_error(http, httpx2.Client)
        self._http = cast(httpx2.Client, http)

    def send(self, step: Send, timeout: Timeout) -> Response:
        response = self._http.request(
            step.method,
            step.url,
            content=step.body,
            headers=step.headers,
            timeout=timeout,
            # The SDKs' clients follow redirects, which can turn a write into a GET.
            follow_redirects=False,
        )
        return Response(response.status_code, response.headers, response.content)

    def probe(self, step: Probe) -> Response:
        request = _without_headers(
            self._http.build_request("GET", step.url, timeout=PROBE_TIMEOUT_S)
        )
        response = self._http.send(request, auth=None, follow_redirects=False)
        return Response(response.status_code, response.headers, b"")

    @contextmanager
    def stream(self, step: Send, timeout: Timeout) -> Iterator[Iterator[bytes] | Response]:
        with self._http.stream(
            step.method, step.url, headers=step.headers, timeout=timeout
        ) as response:
            if response.status_code == 200:
                yield response.iter_bytes()
            else:
                yield Response(response.status_code, response.headers, response.read())

    def close(self) -> None:
        self._http.close()


class AsyncHttp(httpx2.AsyncClient):
    """httpx2 without a limit on connections, as each stream takes one. It has new ones in each
    event loop: `asyncio.run` may be called several times."""

    def __init__(self) -> None:
        super().__init__(limits=_LIMITS, verify=_trusted())
        self._loop: asyncio.AbstractEventLoop | None = None

    async def send(self, request: httpx2.Request, **options: Any) -> httpx2.Response:
        loop = asyncio.get_running_loop()
        if self._loop not in (None, loop):
            AsyncHttp.__init__(self)
        self._loop = loop
        return await super().send(request, **options)


class Http(httpx2.Client):
    """As `AsyncHttp`. It also closes its connections when it is garbage-collected, and opens new
    ones in a forked process. Two processes with one connection would get each other's responses."""

    def __init__(self) -> None:
        super().__init__(limits=_LIMITS, verify=_trusted())
        _clients.add(self)

    def __del__(self) -> None:
        with suppress(Exception):  # The interpreter may be about to end.
            self.close()


def _trusted() -> ssl.SSLContext:
    """The authorities in `CONTEXTSTORE_CA_CERT`; without it, those of the system."""
    names = ("CONTEXTSTORE_CA_CERT", "SSL_CERT_FILE", "SSL_CERT_DIR")
    return _tls_context(*(os.environ.get(name, "").strip() for name in names))


@lru_cache(maxsize=1)
def _tls_context(authorities: str, *_read_by_httpx2: str) -> ssl.SSLContext:
    """Shared by all clients, because reading the usual authorities takes about 50 ms."""
    if not authorities:
        return httpx2.create_ssl_context()
    try:
        return ssl.create_default_context(cadata=authorities)
    except (ssl.SSLError, TypeError):
        raise ValueError(
            "CONTEXTSTORE_CA_CERT must be the text of a PEM file, not its path."
        ) from None


_clients: WeakSet[Http] = WeakSet()


def _leave_connections() -> None:
    for client in list(_clients):
        Http.__init__(client)


if hasattr(os, "register_at_fork"):  # Windows has no forks.
    os.register_at_fork(after_in_child=_leave_connections)


def _transport_error(http: object, kind: type) -> type[Exception]:
    """The error that `http` raises when it gets no response. Raises `TypeError` unless it is of
    this class of httpx2, or of the same class of httpx."""
    name = kind.__name__
    # httpx is not a dependency. A program that has one of its clients has imported it.
    for library in (httpx2, sys.modules.get("httpx")):
        if library is not None and isinstance(http, getattr(library, name)):
            error: type[Exception] = library.TransportError
            return error
    given = f"{type(http).__module__}.{type(http).__name__}"
    raise TypeError(f"http must be an httpx.{name} or an httpx2.{name}, not {given}.")


def _without_headers(request: httpx2.Request) -> httpx2.Request:
    """The app's own client may have credentials."""
    for name in set(request.headers) - {"host"}:
        del request.headers[name]
    return request
