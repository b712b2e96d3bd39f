"""Adapters that send the client's requests with an HTTP library. The default is aiohttp for
asyncio and httpx2 for threads, but an app can supply its own httpx, httpx2 or aiohttp client.

Each library is imported when a client needs it, because each is slow to load.
"""

from collections.abc import AsyncIterator, Awaitable
from contextlib import AbstractAsyncContextManager
from typing import TYPE_CHECKING, Protocol

from contextstore.core.exchange import Probe, Response, Send
from contextstore.core.options import Timeout

if TYPE_CHECKING:
    from contextstore.core.httpx_transport import HttpxTransport


class AsyncHttpClient(Protocol):
    """An `AsyncClient` of httpx or httpx2, or a `ClientSession` of aiohttp."""

    def request(self, method: str, url: str) -> Awaitable[object]: ...


class HttpClient(Protocol):
    """A `Client` of httpx or httpx2."""

    def build_request(self, method: str, url: str) -> object: ...
    def close(self) -> None: ...


class AsyncTransport(Protocol):
    """The interface through which the async client uses an HTTP library."""

    error: type[Exception]
    """The exception class that this HTTP library raises for network errors and timeouts."""

    async def send(self, step: Send, timeout: Timeout) -> Response: ...
    async def probe(self, step: Probe) -> Response: ...
    async def close(self) -> None: ...

    def stream(
        self, step: Send, timeout: Timeout
    ) -> AbstractAsyncContextManager[AsyncIterator[bytes] | Response]:
        """Send a request whose response is streamed. For status 200, the context manager yields an
        iterator over the body's chunks. For any other status, it yields the complete `Response`."""
        ...


def async_transport(http: AsyncHttpClient | None) -> AsyncTransport:
    """Wrap the app's async HTTP client, or create a default one. Raises `TypeError` for an
    unsupported client, and `ValueError` for an invalid `CONTEXTSTORE_CA_CERT`."""
    from aiohttp import ClientSession

    from contextstore.core.aiohttp_transport import AiohttpTransport, DefaultTransport

    if isinstance(http, ClientSession):
        return AiohttpTransport(http)
    from contextstore.core.httpx_transport import AsyncHttpxTransport
    from contextstore.core.tls import trusted

    return DefaultTransport(trusted()) if http is None else AsyncHttpxTransport(http)


def transport(http: HttpClient | None) -> HttpxTransport:
    """Wrap the app's synchronous HTTP client, or create a default one. Raises `TypeError` for an
    unsupported client, and `ValueError` for an invalid `CONTEXTSTORE_CA_CERT`."""
    from contextstore.core.httpx_transport import Http, HttpxTransport

    return HttpxTransport(Http() if http is None else http)
