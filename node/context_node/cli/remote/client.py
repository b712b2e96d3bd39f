"""An HTTP client for a node, with retries.

429, 502, 503, 504 and lost connections are retried with growing pauses, not earlier than
`Retry-After`. The number of attempts is limited. Callers must make their writes safe to repeat, for
example with an idempotency key. Other 4xx responses are not retried. A rejected API key ends the
command, and so does its storage limit.
"""

import asyncio
import random
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any
from urllib.parse import quote

import aiohttp
import msgspec
from yarl import URL

from context_node.backoff import Backoff
from context_node.cli.remote.options import DEFAULT_URL
from context_node.cli.remote.own_node import own_key, trusted
from context_node.contexts.api.errors import StorageLimitExceeded
from context_node.server.exits import CannotStart, WorkFailed

ATTEMPTS_MAX = 8
BACKOFF = Backoff(first_s=0.2, max_s=15.0)
RETRY_AFTER_MAX_S = 60.0
TIMEOUT_S = 60.0
RESPONSE_BYTES_MAX = 64 << 20
LIST_LIMIT = 200
"""Number of contexts on one page of a list."""

RETRIED_STATUSES = frozenset({429, 502, 503, 504})


class ResponseError(Exception):
    """The node rejected the request, and a retry would not help. `code` and `message` come from the
    response; `status` is the HTTP status."""

    def __init__(
        self, status: int, code: str, message: str, details: Mapping[str, Any] | None = None
    ) -> None:
        super().__init__(f"{message} ({status} {code})")
        self.status = status
        self.code = code
        self.message = message
        self.details = details or {}


class RetriesExhausted(Exception):
    """All attempts failed with errors that may be temporary."""


@dataclass(frozen=True, slots=True)
class JsonResponse:
    """A successful response, or a 404 if the caller accepts it."""

    status: int
    body: Any


def base_url(given: str) -> str:
    """The node's URL without `/v1` and trailing slashes. Raises `CannotStart` for an invalid
    URL."""
    url = given.strip().rstrip("/").removesuffix("/v1").rstrip("/")
    try:
        parsed = URL(url)
        usable = parsed.scheme in ("http", "https") and bool(parsed.host)
    except ValueError:
        usable = False
    if not usable:
        raise CannotStart(f"{given!r} is not the URL of a node; use a URL such as {DEFAULT_URL}.")
    return url


def context_path(context_id: str) -> str:
    """The path `/v1/contexts/ID`. The id is escaped, so that clients and proxies do not interpret
    it as path segments; this includes the ids `.` and `..`."""
    escaped = (
        context_id.replace(".", "%2E") if context_id in (".", "..") else quote(context_id, safe="")
    )
    return f"/v1/contexts/{escaped}"


class Client:
    """A client for one node with one key, created by `connected`. Tasks can share it."""

    def __init__(
        self,
        session: aiohttp.ClientSession,
        url: str,
        *,
        sleep: Callable[[float], Awaitable[None]] = asyncio.sleep,
        jitter: Callable[[], float] = random.random,
    ) -> None:
        """`jitter` returns random numbers in [0, 1)."""
        self.url = url
        self.retries = 0
        self._session = session
        self._sleep = sleep
        self._jitter = jitter

    async def call(
        self,
        method: str,
        path: str,
        *,
        body: bytes | None = None,
        headers: Mapping[str, str] | None = None,
        missing_ok: bool = False,
    ) -> JsonResponse:
        """Send a request, with retries. If `missing_ok`, return a 404 for a missing context.

        Raises `ResponseError`, `RetriesExhausted`, or `WorkFailed` if the API key is rejected."""
        return parse_response(*await self._send(method, path, body, headers), missing_ok)

    async def call_binary(
        self, method: str, path: str, *, body: bytes, headers: Mapping[str, str]
    ) -> bytes:
        """As `call`, for a response that is not JSON."""
        status, content = await self._send(method, path, body, headers)
        if status != 200:
            parse_response(status, content, False)
        return content

    async def _send(
        self, method: str, path: str, body: bytes | None, headers: Mapping[str, str] | None
    ) -> tuple[int, bytes]:
        sent = dict(headers or {})
        if body is not None:
            sent.setdefault("Content-Type", "application/json")
        reason = ""
        for attempt in range(ATTEMPTS_MAX):
            after_s: float | None = None
            try:
                async with self._session.request(
                    method, self._url(path), data=body, headers=sent
                ) as response:
                    content = await read_bounded(response)
                    if response.status not in RETRIED_STATUSES:
                        return response.status, content
                    after_s = retry_after_s(response.headers.get("Retry-After"))
                    refusal = parse_error(response.status, content)
                    if refusal.code == StorageLimitExceeded.code:
                        raise WorkFailed(refusal.message)
                    reason = str(refusal)
            except (aiohttp.ClientError, TimeoutError, OSError) as error:
                reason = str(error) or type(error).__name__
            self.retries += 1
            if attempt + 1 < ATTEMPTS_MAX:
                await self.pause(attempt, after_s)
        raise RetriesExhausted(f"failed after {ATTEMPTS_MAX} attempts: {reason}")

    async def pause(self, attempt: int, after_s: float | None = None) -> None:
        """Wait before the next attempt. `attempt` is the number of the last one, starting at 0. The
        pause is at least `after_s`, the node's `Retry-After`, up to a minute."""
        pause_s = BACKOFF.pause_s(attempt, self._jitter())
        await self._sleep(max(pause_s, min(after_s or 0.0, RETRY_AFTER_MAX_S)))

    @asynccontextmanager
    async def stream(
        self, path: str, headers: Mapping[str, str] | None = None
    ) -> AsyncIterator[aiohttp.StreamReader]:
        """Stream the body of a GET, without retries. Raises `ResponseError` or
        `RetriesExhausted`."""
        try:
            async with self._session.get(
                self._url(path),
                headers=headers,
                timeout=aiohttp.ClientTimeout(total=None, sock_read=TIMEOUT_S),
            ) as response:
                if response.status in RETRIED_STATUSES:
                    raise RetriesExhausted(
                        str(parse_error(response.status, await read_bounded(response)))
                    )
                if response.status != 200:
                    parse_response(response.status, await read_bounded(response), False)
                yield response.content
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            raise RetriesExhausted(str(error) or type(error).__name__) from error

    async def contexts(
        self, prefix: str, status: str = "active"
    ) -> AsyncGenerator[dict[str, Any], None]:
        """All contexts whose id starts with `prefix`, ordered by id. Raises `ResponseError` or
        `RetriesExhausted`."""
        query = f"limit={LIST_LIMIT}&order=id&status={status}&prefix={quote(prefix, safe='')}"
        path = f"/v1/contexts?{query}"
        cursor = ""
        while True:
            page = await self.call(
                "GET", path + (f"&cursor={quote(cursor, safe='')}" if cursor else "")
            )
            for view in page.body["contexts"]:
                yield view
            cursor = page.body["next_cursor"]
            if not cursor:
                return

    async def check(self) -> None:
        """Check once that a node responds. Raises `CannotStart` if not."""
        try:
            async with self._session.get(self._url("/health/live")) as response:
                await read_bounded(response)
                found = response.status
        except (aiohttp.ClientError, TimeoutError, OSError) as error:
            reason = str(error) or type(error).__name__
            raise CannotStart(
                f"No node responds at {self.url} ({reason}). Start one with `contextstore dev`, or"
                " set --url."
            ) from error
        if found != 200:
            raise CannotStart(
                f"The server at {self.url} is not a Context Store node (GET /health/live returned"
                f" {found}). Check --url."
            )

    def _url(self, path: str) -> URL:
        # The path is already escaped. yarl must not normalize an id that looks like a path.
        return URL(self.url + path, encoded=True)


@asynccontextmanager
async def connected(url: str, key: str | None, connections: int) -> AsyncIterator[Client]:
    """A client with at most `connections` connections. Raises `CannotStart` if no node responds."""
    key = key or own_key(url)
    headers = {"Authorization": f"Bearer {key}"} if key else {}
    async with aiohttp.ClientSession(
        headers=headers,
        connector=aiohttp.TCPConnector(limit=connections, ssl=trusted(url) or True),
        timeout=aiohttp.ClientTimeout(total=TIMEOUT_S),
    ) as session:
        client = Client(session, base_url(url))
        await client.check()
        yield client


async def read_bounded(response: aiohttp.ClientResponse) -> bytes:
    """Read the body. Raises `aiohttp.ClientPayloadError` above `RESPONSE_BYTES_MAX`."""
    chunks, size = [], 0
    async for chunk in response.content.iter_any():
        size += len(chunk)
        if size > RESPONSE_BYTES_MAX:
            raise aiohttp.ClientPayloadError(f"the response exceeds {RESPONSE_BYTES_MAX} bytes")
        chunks.append(chunk)
    return b"".join(chunks)


def parse_response(status: int, content: bytes, missing_ok: bool) -> JsonResponse:
    """Decode a response. Raises `ResponseError` for an error status, and `WorkFailed` for 401 and
    403, because all further requests would fail too."""
    if 200 <= status < 300:
        return JsonResponse(status, msgspec.json.decode(content) if content else None)
    error = parse_error(status, content)
    if status == 404 and missing_ok and error.code == "context_not_found":
        return JsonResponse(status, None)
    if status == 403 and "prefix" in error.details:
        raise WorkFailed(f"{error.message} Ids are given in full; `import` adds --prefix to them.")
    if status in (401, 403):
        raise WorkFailed(f"{error.message} Set the key with --key or CONTEXTSTORE_API_KEY.")
    raise error


def parse_error(status: int, content: bytes) -> ResponseError:
    """The error in a response body. If the body has another format, such as a proxy's error page,
    the result has only the HTTP status."""
    try:
        problem = msgspec.json.decode(content)
        code, message = str(problem["error"]), str(problem["message"])
        return ResponseError(status, code, message, dict(problem.get("details", {})))
    except (msgspec.DecodeError, UnicodeDecodeError, KeyError, TypeError, ValueError):
        return ResponseError(status, "http_error", f"The server returned HTTP status {status}.")


def retry_after_s(header: str | None) -> float | None:
    """The seconds of a `Retry-After` header, or None. Dates are ignored, because nodes do not send
    them."""
    try:
        return max(0.0, float(header)) if header else None
    except ValueError:
        return None
