"""Sends the async client's requests through aiohttp."""

import asyncio
import ssl
from abc import ABC, abstractmethod
from collections.abc import AsyncGenerator, AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from functools import lru_cache
from io import BytesIO
from ipaddress import ip_address, ip_network
from string import punctuation
from urllib.parse import quote, urlsplit
from urllib.request import getproxies, proxy_bypass

import aiohttp
from yarl import URL

from contextstore.core.exchange import PROBE_TIMEOUT_S, Probe, Response, Send
from contextstore.core.options import Timeout

WHOLE_BYTES_MAX = 1 << 20
"""Request bodies above this size are wrapped in a stream, because aiohttp warns when it is given a
large body as plain bytes."""

_Life = AsyncGenerator[aiohttp.ClientSession]
_sessions: set[aiohttp.ClientSession] = set()
"""Keeps the garbage collector from warning of a session that its generator is about to close."""


class _NoResponse(Exception):
    """A network error or timeout from aiohttp. It has its own type so that the client does not
    mistake an `OSError` in the app's code for a lost connection."""


class _Transport(ABC):
    """Sends requests through the session that a subclass provides."""

    error: type[Exception] = _NoResponse

    async def send(self, step: Send, timeout: Timeout) -> Response:
        async with await _open(*await self._route(step.url), step, timeout) as response:
            return await _whole(response)

    async def probe(self, step: Probe) -> Response:
        (session, proxy), timeout = await self._route(step.url), (PROBE_TIMEOUT_S,) * 4
        async with (
            # Use a bare session, because the app's may add credentials and the host is not verified
            # yet.
            aiohttp.ClientSession(connector=session.connector, connector_owner=False) as bare,
            await _open(bare, proxy, Send("GET", step.url, {}, None), timeout) as response,
        ):
            return Response(response.status, response.headers, b"")

    @asynccontextmanager
    async def stream(
        self, step: Send, timeout: Timeout
    ) -> AsyncIterator[AsyncIterator[bytes] | Response]:
        async with await _open(*await self._route(step.url), step, timeout) as response:
            yield _chunks(response) if response.status == 200 else await _whole(response)

    @abstractmethod
    async def _route(self, url: str) -> tuple[aiohttp.ClientSession, str | None]:
        """Return the session for a request, and a proxy in place of the session's own."""


class AiohttpTransport(_Transport):
    """Uses a `ClientSession` that the app provides."""

    def __init__(self, session: aiohttp.ClientSession) -> None:
        self._session = session

    async def close(self) -> None:
        await self._session.close()

    async def _route(self, url: str) -> tuple[aiohttp.ClientSession, None]:
        return self._session, None


class DefaultTransport(_Transport):
    """Opens a session in each event loop that uses it, as with repeated `asyncio.run`."""

    def __init__(self, tls: ssl.SSLContext) -> None:
        self._tls, self._is_closed = tls, False
        self._proxy_for = lru_cache(maxsize=256)(_proxy_for)
        self._opened: dict[asyncio.AbstractEventLoop, tuple[aiohttp.ClientSession, _Life]] = {}

    async def close(self) -> None:
        self._is_closed = True
        if opened := self._opened.pop(asyncio.get_running_loop(), None):
            await opened[1].aclose()

    async def _route(self, url: str) -> tuple[aiohttp.ClientSession, str | None]:
        if (loop := asyncio.get_running_loop()) not in self._opened:
            if self._is_closed:
                raise RuntimeError("The store's client is closed.")
            for ended in [each for each in list(self._opened) if each.is_closed()]:
                self._opened.pop(ended, None)
            life = _session_life(self._tls)
            self._opened[loop] = await anext(life), life
        scheme, _, host = url.split("/", 3)[:3]
        return self._opened[loop][0], self._proxy_for(scheme[:-1], host)


async def _session_life(tls: ssl.SSLContext) -> _Life:
    """Yield one session. asyncio closes an async generator when it is collected or its loop ends,
    so a script that never closes its store leaves no connection open, and gets no warning."""
    # There is no limit, because each stream occupies a connection.
    connector = aiohttp.TCPConnector(limit=0, ssl=tls)
    async with aiohttp.ClientSession(connector=connector) as session:
        _sessions.add(session)
        try:
            yield session
        finally:
            _sessions.remove(session)


def _proxy_for(scheme: str, host: str) -> str | None:
    """Return the proxy that the environment names. With `trust_env`, aiohttp would look it up in a
    thread for every request."""
    proxies = getproxies()
    if not (proxy := proxies.get(scheme) or proxies.get("all")) or _is_exempt(host, proxies):
        return None
    if proxy.startswith("socks"):
        raise ValueError("For a SOCKS proxy, pass http=httpx2.AsyncClient(). Or set NO_PROXY.")
    return proxy if "://" in proxy else f"http://{proxy}"


def _is_exempt(host: str, proxies: dict[str, str]) -> bool:
    """urllib lacks the networks and URLs that httpx2 takes in `NO_PROXY`."""
    name = urlsplit(f"//{host}").hostname or ""
    for entry in map(str.strip, proxies.get("no", "").split(",")):
        with suppress(ValueError):
            if entry.rpartition("://")[2] in ("*", name, host) or ip_address(name) in ip_network(
                entry, False
            ):
                return True
    return bool(proxy_bypass(host))


async def _open(
    session: aiohttp.ClientSession, proxy: str | None, step: Send, timeout: Timeout
) -> aiohttp.ClientResponse:
    connect_s, read_s, write_s, pool_s = timeout
    body = step.body
    limits = aiohttp.ClientTimeout(
        # aiohttp has no timeout for writes.
        total=pool_s + write_s + read_s if body and isinstance(body, bytes) else None,
        connect=pool_s + connect_s,
        sock_connect=connect_s,
        sock_read=read_s,
    )
    with _translated():
        return await session.request(
            step.method,
            URL(quote(step.url, safe=punctuation), encoded=True),
            headers=step.headers,
            data=BytesIO(body) if isinstance(body, bytes) and len(body) > WHOLE_BYTES_MAX else body,
            timeout=limits,
            proxy=proxy,
            allow_redirects=False,  # A redirect can turn a write into a GET.
            raise_for_status=False,
            auto_decompress=True,
        )


async def _whole(response: aiohttp.ClientResponse) -> Response:
    with _translated():
        return Response(response.status, response.headers, await response.read())


async def _chunks(response: aiohttp.ClientResponse) -> AsyncIterator[bytes]:
    with _translated():
        async for chunk in response.content.iter_any():
            yield chunk


@contextmanager
def _translated() -> Iterator[None]:
    try:
        yield
    except aiohttp.ClientHttpProxyError as error:  # Its text has the proxy's password.
        raise _NoResponse(f"the proxy answers {error.status} {error.message}") from None
    except (TimeoutError, aiohttp.ClientError, OSError) as error:
        raise _NoResponse(str(error) or type(error).__name__) from error
