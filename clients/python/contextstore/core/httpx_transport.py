"""Sends the clients' requests through httpx or httpx2."""

import _thread
import os
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from typing import cast
from weakref import WeakSet

import httpx2

from contextstore.core.exchange import PROBE_TIMEOUT_S, Probe, Response, Send
from contextstore.core.options import Timeout
from contextstore.core.tls import trusted

_LIMITS = httpx2.Limits(max_connections=None, max_keepalive_connections=100)


class AsyncHttpxTransport:
    """Sends requests with an `AsyncClient` of httpx or httpx2."""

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
            step.method, step.url, content=step.body, headers=step.headers, timeout=timeout
        ) as response:
            if response.status_code == 200:
                yield response.aiter_bytes()
            else:
                yield Response(response.status_code, response.headers, await response.aread())

    async def close(self) -> None:
        await self._http.aclose()


class HttpxTransport:
    """Sends requests with a synchronous client of httpx or httpx2."""

    def __init__(self, http: object) -> None:
        self.error = _transport_error(http, httpx2.Client)
        self._http = cast(httpx2.Client, http)
        self._streams: dict[httpx2.Response, Iterator[bytes]] = {}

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
        request = self._http.build_request(
            step.method, step.url, content=step.body, headers=step.headers, timeout=timeout
        )
        response = self._http.send(request, stream=True)
        # The garbage collector may close an app's generator in a thread that holds the lock of the
        # connection pool. So it must find none of httpx's generators, and another thread closes.
        self._streams[response] = chunks = response.iter_bytes()
        try:
            is_open = response.status_code == 200
            yield (
                chunks
                if is_open
                else Response(response.status_code, response.headers, response.read())
            )
        except GeneratorExit:
            with suppress(RuntimeError):  # The interpreter is ending.
                _thread.start_new_thread(
                    self._end_stream, (response,)
                )  # `Thread` would take locks.
            raise
        except BaseException:
            self._end_stream(response)
            raise
        self._end_stream(response)

    def _end_stream(self, response: httpx2.Response) -> None:
        with suppress(self.error):
            response.close()
        del self._streams[response]

    def close(self) -> None:
        self._http.close()


class Http(httpx2.Client):
    """The default synchronous HTTP client, without a connection limit. It closes its connections
    when it is garbage-collected. A forked process opens new ones, because two processes on one
    connection would get each other's responses."""

    def __init__(self) -> None:
        super().__init__(limits=_LIMITS, verify=trusted())
        _clients.add(self)

    def __del__(self) -> None:
        with suppress(Exception):  # The interpreter may be about to end.
            self.close()


_clients: WeakSet[Http] = WeakSet()


def _leave_connections() -> None:
    for client in list(_clients):
        Http.__init__(client)


if hasattr(os, "register_at_fork"):  # Windows has no forks.
    os.register_at_fork(after_in_child=_leave_connections)


def _transport_error(http: object, kind: type) -> type[Exception]:
    """Return the exception class that the HTTP client `http` raises for network errors. It differs
    between the two supported libraries, httpx and httpx2.

    `kind` is `Client` or `AsyncClient`. Raises `TypeError` if `http` is not that kind of client.
    """
    name = kind.__name__
    # httpx is not a dependency. A program that has one of its clients has imported it.
    for library in (httpx2, sys.modules.get("httpx")):
        if library is not None and isinstance(http, getattr(library, name)):
            error: type[Exception] = library.TransportError
            return error
    given = f"{type(http).__module__}.{type(http).__name__}"
    raise TypeError(f"http must be an httpx.{name} or an httpx2.{name}, not {given}.")


def _without_headers(request: httpx2.Request) -> httpx2.Request:
    """Remove all headers except `Host` from a request, so that no credentials are sent to a host
    that is not yet known to be one of the cluster's nodes."""
    for name in set(request.headers) - {"host"}:
        del request.headers[name]
    return request
