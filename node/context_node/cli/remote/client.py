"""Connects a command to a node through the Python client, which retries and finds leaders.

    async with connected(url, key) as client:
        view = await client.request("GET", context_path("chat-1"))

The client is given an aiohttp session, because its default HTTP library takes several times as much
CPU time. That matters for the many requests of an import or a restore. Both are imported
only when a client is opened, because `blocking` needs neither.
"""

import json
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from functools import wraps
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

import contextstore
from context_node.cli.remote.options import interruptible, node_options, own_key, trusted
from context_node.server.exits import CannotStart, WorkFailed
from contextstore.core.errors import (
    AccessDenied,
    Conflict,
    ContextStoreError,
    InvalidRequest,
    NotFound,
    ServerError,
    TooLarge,
    Unavailable,
)

if TYPE_CHECKING:
    import aiohttp

    from contextstore import AsyncStore

TIMEOUT_S = 60.0
RETRY_S = 30.0
HISTORY_RETRY_S = 3.0
"""Seconds for which a failing download of one context's messages is retried. The time is short, so
that one unreadable context does not hold up the rest."""
LIST_LIMIT = 200
"""Number of contexts to request per page from `GET /v1/contexts`."""

REQUEST_ERRORS = (InvalidRequest, NotFound, TooLarge, Conflict, Unavailable, ServerError)
"""The client errors that may concern just one context, so that a bulk command can continue with the
next. Errors that would fail every request, such as a rejected API key, are not included."""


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
    """Open a client for the node at `url`, and turn client errors in the block into the
    command-line error `WorkFailed`. Raises `CannotStart` if no node responds."""
    try:
        async with open_client(url, key) as client:
            yield client
    except ContextStoreError as error:
        raise WorkFailed(reason(error)) from error


@asynccontextmanager
async def open_client(url: str, key: str | None) -> AsyncIterator[AsyncStore]:
    """Open a client of the node at `url`. Raises `CannotStart` if no node responds."""
    import aiohttp

    secret_key = None if key else own_key(url)
    connector = aiohttp.TCPConnector(limit=0, ssl=trusted(url) or True)
    async with aiohttp.ClientSession(connector=connector) as http:
        try:
            client = contextstore.AsyncStore(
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
    """Describe an error for the command line. This uses the node's own message, because the advice
    that the Python client adds is meant for programmers."""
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
    """Fetch a context's JSON description, or None if the context does not exist."""
    try:
        return dict(await client.request("GET", context_path(context_id)))
    except NotFound:
        return None


async def list_contexts(
    client: AsyncStore, prefix: str = "", status: str = "active"
) -> AsyncGenerator[dict[str, Any]]:
    """Yield the JSON description of each context whose id starts with `prefix`, in order of id.
    Unlike `AsyncStore.list`, this keeps every field that the API returns."""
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


def no_node(url: str, why: str) -> CannotStart:
    return CannotStart(
        f"No node responds at {url} ({why}). Start one with `contextstore dev`, or set --url."
    )


def check_is_node(url: str, status: int, body: bytes) -> None:
    """Raise `CannotStart` unless this is a node's response to `GET /health/live`. The status alone
    does not tell, because the gateway and many other servers respond with 200 too."""
    if status == 200 and _says_live(body):
        return
    returned = "another response than a node's" if status == 200 else status
    raise CannotStart(
        f"The server at {url} is not a Context Store node (GET /health/live returned"
        f" {returned}). Check --url."
    )


def _says_live(body: bytes) -> bool:
    try:
        health = json.loads(body)
    except ValueError, RecursionError:
        return False
    return isinstance(health, dict) and health.get("status") == "live"


async def _check_node(http: aiohttp.ClientSession, url: str) -> None:
    """Check that a Context Store node responds at `url`, or raise `CannotStart`. There are no
    retries, so a wrong URL is reported immediately."""
    import aiohttp

    timeout = aiohttp.ClientTimeout(total=TIMEOUT_S)
    try:
        async with http.get(f"{url}/health/live", timeout=timeout, allow_redirects=False) as live:
            check_is_node(url, live.status, await live.read())
    except (aiohttp.ClientError, OSError) as error:
        raise no_node(url, str(error) or type(error).__name__) from error
