"""Lets the async client send its requests through aiohttp instead of httpx."""

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from io import BytesIO
from string import punctuation
from urllib.parse import quote

import aiohttp
from yarl import URL

from contextstore.core.exchange import PROBE_TIMEOUT_S, Probe, Response, Send
from contextstore.core.options import Timeout

WHOLE_BYTES_MAX = 1 << 20
"""Request bodies above this size are wrapped in a stream, because aiohttp warns when it is given a
large body as plain bytes."""


class _NoResponse(Exception):
    """A network error or timeout from aiohttp. It has its own type so that the client does not
    mistake an `OSError` in the app's code for a lost connection."""


class AiohttpTransport:
    """Sends the async client's requests through an aiohttp `ClientSession` that the app
    provides."""

    error: type[Exception] = _NoResponse

    def __init__(self, session: aiohttp.ClientSession) -> None:
        self._session = session

    async def send(self, step: Send, timeout: Timeout) -> Response:
        async with await _open(self._session, step, timeout) as response:
            return await _whole(response)

    async def probe(self, step: Probe) -> Response:
        timeout = (PROBE_TIMEOUT_S,) * 4
        async with (
            # Use a bare session, because the app's may add credentials and the host is not verified
            # yet.
            aiohttp.ClientSession(connector=self._session.connector, connector_owner=False) as bare,
            await _open(bare, Send("GET", step.url, {}, None), timeout) as response,
        ):
            return Response(response.status, response.headers, b"")

    @asynccontextmanager
    async def stream(
        self, step: Send, timeout: Timeout
    ) -> AsyncIterator[AsyncIterator[bytes] | Response]:
        async with await _open(self._session, step, timeout) as response:
            yield _chunks(response) if response.status == 200 else await _whole(response)

    async def close(self) -> None:
        await self._session.close()


async def _open(
    session: aiohttp.ClientSession, step: Send, timeout: Timeout
) -> aiohttp.ClientResponse:
    connect_s, read_s, write_s, pool_s = timeout
    body = step.body
    limits = aiohttp.ClientTimeout(
        # aiohttp has no timeout for writes. Before Python 3.12, `wait_for` may lose a cancellation.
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
    except (aiohttp.ClientError, OSError, asyncio.TimeoutError) as error:
        raise _NoResponse(str(error) or type(error).__name__) from error
