"""Connects a command to a node through the Python client, which retries and finds leaders.

    async with connected(url, key) as client:
        view = await client.request("GET", context_path("chat-1"))

The client's requests go through aiohttp. An import or a restore sends several requests for each
context. With httpx's own connection pool, they take several times as much CPU time, and more with
each further connection.
"""

import asyncio
import ssl
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from functools import wraps
from typing import Any
from urllib.parse import quote

import aiohttp
import httpx
from yarl import URL

from context_node.cli.remote.options import interruptible, node_options, own_key, trusted
from context_node.server.exits import CannotStart, WorkFailed
from contextstore import (
    AccessDenied,
    AsyncStore,
    Conflict,
    ContextStoreError,
    InvalidRequest,
    NotFound,
    ServerError,
    TooLarge,
    Unavailable,
)

TIMEOUT_S = 60.0
RETRY_S = 30.0
HISTORY_RETRY_S = 3.0
"""Retry budget for the download of one history. It is short, because a command reports a history
that cannot be read, and continues with the next."""
LIST_LIMIT = 200
"""Number of contexts on one page of a list."""

REQUEST_ERRORS = (InvalidRequest, NotFound, TooLarge, Conflict, Unavailable, ServerError)
"""Errors after which a command can continue with another context. After a rejected API key or at
the key's storage limit, all further requests would fail too."""


def with_client(command: Callable[..., Awaitable[None]]) -> Callable[..., None]:
    """Add `--url` and `--key` to an asynchronous command, and pass it a client as its first
    argument."""

    @node_options
    @interruptible()
    @wraps(command)
    async def connect(url: str, key: str | None, **arguments: Any) -> None:
        async with connected(url, key) as client:
            await command(client, **arguments)

    return connect


@asynccontextmanager
async def connected(url: str, key: str | None) -> AsyncIterator[AsyncStore]:
    """As `open_client`. An error of the client that leaves the block becomes `WorkFailed`."""
    try:
        async with open_client(url, key) as client:
            yield client
    except ContextStoreError as error:
        raise WorkFailed(reason(error)) from error


@asynccontextmanager
async def open_client(url: str, key: str | None) -> AsyncIterator[AsyncStore]:
    """A client of the node at `url`. Raises `CannotStart` if no node responds."""
    secret_key = None if key else own_key(url)
    async with httpx.AsyncClient(transport=_AiohttpTransport(trusted(url))) as http:
        try:
            client = AsyncStore(
                url,
                key or secret_key,
                prefix="",
                timeout_s=TIMEOUT_S,
                retry_s=RETRY_S,
                discover=secret_key is None,  # That key must not leave this machine.
                http=http,
            )
        except ValueError as error:
            raise CannotStart(str(error)) from error
        await _check_node(http, url)
        async with client:
            yield client


def reason(error: Exception) -> str:
    """An error as text. The client's advice is for programs, so the node's message replaces it."""
    if not isinstance(error, ContextStoreError) or not error.code:
        return str(error)
    message = error.server_message
    if isinstance(error, AccessDenied) and "prefix" in error.details:
        return f"{message} Ids are given in full; `import` adds --prefix to them."
    if isinstance(error, AccessDenied):
        return f"{message} Set the key with --key or CONTEXTSTORE_API_KEY."
    return f"{message} ({error.status} {error.code})"


def context_path(context_id: str) -> str:
    """The path `/v1/contexts/ID`. The id is escaped, so that clients and proxies do not interpret
    it as path segments; this includes the ids `.` and `..`."""
    return "/v1/contexts/" + quote(context_id, safe="").replace(".", "%2E")


async def find_context(client: AsyncStore, context_id: str) -> dict[str, Any] | None:
    """A context as the API shows it, or None if there is none."""
    try:
        return dict(await client.request("GET", context_path(context_id)))
    except NotFound:
        return None


async def list_contexts(
    client: AsyncStore, prefix: str = "", status: str = "active"
) -> AsyncGenerator[dict[str, Any], None]:
    """All contexts whose id starts with `prefix`, ordered by id. Unlike `AsyncStore.list`, it gives
    every field of the API."""
    query = {"limit": LIST_LIMIT, "order": "id", "status": status, "prefix": prefix}
    while True:
        page = await client.request("GET", "/v1/contexts", query=query)
        for view in page["contexts"]:
            yield view
        if not page["next_cursor"]:
            return
        query["cursor"] = page["next_cursor"]


async def lines(chunks: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    """Split `chunks` into lines without their newlines. Raises `Unavailable` for an incomplete last
    line."""
    rest = bytearray()
    async for chunk in chunks:
        *ends, beginning = chunk.split(b"\n")
        for end in ends:
            yield bytes(rest + end)
            rest.clear()
        rest += beginning
    if rest:
        raise Unavailable("The response ended in the middle of a message.")


async def _check_node(http: httpx.AsyncClient, url: str) -> None:
    """Ask once, without retries, so that a wrong URL is reported immediately."""
    try:
        status = (await http.get(f"{url}/health/live", timeout=TIMEOUT_S)).status_code
    except httpx.TransportError as error:
        raise CannotStart(
            f"No node responds at {url} ({error}). Start one with `contextstore dev`, or set --url."
        ) from error
    if status != 200:
        raise CannotStart(
            f"The server at {url} is not a Context Store node (GET /health/live returned"
            f" {status}). Check --url."
        )


class _AiohttpTransport(httpx.AsyncBaseTransport):
    """Lets httpx send its requests through aiohttp. Has any number of connections, and uses no
    proxy. Create it in a running event loop."""

    def __init__(self, tls: ssl.SSLContext) -> None:
        connector = aiohttp.TCPConnector(limit=0, ssl=tls)
        self._session = aiohttp.ClientSession(connector=connector, auto_decompress=False)

    async def handle_async_request(self, request: httpx.Request) -> httpx.Response:
        limits_s = request.extensions["timeout"]
        timeout = aiohttp.ClientTimeout(connect=limits_s["connect"], sock_read=limits_s["read"])
        with _as_httpx_errors():
            async with asyncio.timeout(limits_s["write"]):  # aiohttp has no timeout for writes.
                response = await self._session.request(
                    request.method,
                    URL(str(request.url), encoded=True),
                    headers=request.headers,
                    data=request.content or None,
                    allow_redirects=False,
                    timeout=timeout,
                )
        return httpx.Response(response.status, headers=response.raw_headers, stream=_Body(response))

    async def aclose(self) -> None:
        await self._session.close()


class _Body(httpx.AsyncByteStream):
    def __init__(self, response: aiohttp.ClientResponse) -> None:
        self._response = response

    async def __aiter__(self) -> AsyncIterator[bytes]:
        with _as_httpx_errors():
            async for chunk in self._response.content.iter_any():
                yield chunk

    async def aclose(self) -> None:
        self._response.release()


@contextmanager
def _as_httpx_errors() -> Iterator[None]:
    try:
        yield
    except (aiohttp.ClientError, OSError) as error:
        raise httpx.TransportError(str(error) or type(error).__name__) from error
