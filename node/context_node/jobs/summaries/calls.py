"""Helpers for calling models and webhooks safely, over HTTP or in a child process.

Responses are limited in size. Redirects are not followed, because they could make the node send its
API key to another address.
"""

import asyncio
import os
import re
import sys
from asyncio.subprocess import DEVNULL, PIPE, Process
from collections.abc import AsyncIterator, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import urlsplit
from urllib.request import getproxies, proxy_bypass

import aiohttp
import msgspec

RESPONSE_BYTES_MAX = 1 << 20
"""Maximum size of an HTTP response from a model or a webhook, and of an output line from a child
process."""

CONNECTIONS_MAX = 64
KEY_BYTES_MAX = 64 * 1024
RETRY_AFTER_S_MAX = 600.0


class RunError(Exception):
    """A call to a model or a webhook gave no usable result. `cause` is a stable label for metrics.
    API clients can see the error's text, so it must not contain chat content, URLs or keys."""

    def __init__(
        self, cause: str, message: str, *, blames_endpoint: bool = True, retry_after_s: float = 0.0
    ) -> None:
        super().__init__(message)
        self.cause = cause
        self.retry_after_s = retry_after_s
        """For how many seconds the endpoint has asked not to be called."""
        self.blames_endpoint = blames_endpoint
        """True if the model or webhook itself seems to be at fault, so that calls for other
        contexts would probably fail too."""


class Refused(RunError):
    """A model or a webhook rejected one particular input, for example as too long. This does not
    count as an outage."""

    def __init__(self, cause: str, message: str) -> None:
        super().__init__(cause, message, blames_endpoint=False)


class Response(NamedTuple):
    status: int
    data: bytes
    retry_after_s: float


class HttpCalls:
    """The HTTP client with which the node calls models and webhooks, for example to get a summary.
    API keys are read from files in `keys_dir`. Call `close` when done."""

    def __init__(self, keys_dir: Path | None = None) -> None:
        self._keys_dir = keys_dir
        self._session: aiohttp.ClientSession | None = None

    async def close(self) -> None:
        if self._session is not None:
            await self._session.close()

    def key(self, name: str) -> str:
        """Read the API key from the file `name` in the keys directory. `name` must already be
        validated as a plain file name. Raises `RunError`."""
        if self._keys_dir is None:
            raise RunError(
                "key",
                f"The policy needs key {name!r}, but this node has no folder with keys; set"
                " `compactor_keys_dir`.",
            )
        missing = f"compactor_keys_dir has no file {name!r} with a key."
        return read_key(self._keys_dir / name, missing)

    async def post(
        self, url: str, body: bytes, headers: Mapping[str, str], bytes_max: int = RESPONSE_BYTES_MAX
    ) -> Response:
        """POST a JSON body. Raises `RunError`. The caller must set a timeout."""
        if self._session is None:
            self._session = aiohttp.ClientSession(
                connector=aiohttp.TCPConnector(limit=CONNECTIONS_MAX),
                cookie_jar=aiohttp.DummyCookieJar(),
                timeout=aiohttp.ClientTimeout(total=None),
                headers={"User-Agent": "contextstore", "Content-Type": "application/json"},
            )
        try:
            async with self._session.post(
                url, data=body, headers=headers, allow_redirects=False, proxy=_find_proxy(url)
            ) as response:
                data = bytearray()
                async for chunk in response.content.iter_any():
                    data += chunk
                    if len(data) > bytes_max:
                        raise RunError("too_long", f"The response has more than {bytes_max} bytes.")
                seconds = re.fullmatch(
                    r"[0-9]+(\.[0-9]+)?", response.headers.get("Retry-After", "")
                )
                wait_s = min(float(seconds[0]), RETRY_AFTER_S_MAX) if seconds else 0.0
                return Response(response.status, bytes(data), wait_s)
        except (aiohttp.ClientError, OSError, ValueError) as error:
            # The error's own text has the address.
            kind = type(error).__name__
            raise RunError("unreachable", f"The endpoint cannot be reached ({kind}).") from None


def route_url(base: str, route: str, *copied: str) -> str:
    """Return the URL of an API's route, with the query of `base`, such as Azure's `api-version`.

    Many users copy the whole address of a request, so `base` may end with the route, or with the
    suffixes `copied`.
    """
    address, separator, query = base.partition("?")
    address = address.rstrip("/")
    for suffix in (route, *copied):
        address = address.removesuffix(suffix)
    return f"{address}{route}{separator}{query}"


def read_key(path: Path, missing: str) -> str:
    """Read an API key from a file. It is not cached, so a new key needs no restart. Raises
    `RunError` with the message `missing` if there is no valid key."""
    try:
        with path.open("rb") as file:
            key = file.read(KEY_BYTES_MAX).decode("ascii").strip()
    except OSError, UnicodeDecodeError:
        key = ""
    if not key or not key.isprintable():
        raise RunError("key", missing)
    return key


@asynccontextmanager
async def time_limit(limit_s: float, message: str) -> AsyncIterator[None]:
    """Cancel the block after `limit_s`, and raise `RunError` with this message."""
    try:
        async with asyncio.timeout(limit_s):
            yield
    except TimeoutError:
        raise RunError("timeout", message) from None


async def start_child(arguments: Sequence[str], environment: Mapping[str, str]) -> Process:
    """Run `python -m ARGUMENTS` with pipes and extra environment variables. Raises `OSError`.

    The child inherits none of the node's settings, which may be secret. Its standard error is
    discarded, because it may quote a message.
    """
    inherited = {key: value for key, value in os.environ.items() if "CONTEXTSTORE" not in key}
    # Without -P, any file in the working directory could take the place of a module.
    return await asyncio.create_subprocess_exec(
        *(sys.executable, "-P", "-m", *arguments),
        stdin=PIPE,
        stdout=PIPE,
        stderr=DEVNULL,
        env={**inherited, **environment},
        limit=RESPONSE_BYTES_MAX,
    )


async def stop_child(process: Process) -> None:
    """Kill a child process if it is still running, and wait for it to exit."""
    with suppress(ProcessLookupError):
        process.kill()
    await process.wait()


def _find_proxy(url: str) -> str | None:
    """Return the proxy for `url` from environment variables such as `HTTPS_PROXY`, or None."""
    # aiohttp's `trust_env` would do this in a thread for each call. It would also refuse to send an
    # API key to a host that `~/.netrc` names.
    parts = urlsplit(url)
    return None if proxy_bypass(parts.netloc) else getproxies().get(parts.scheme)


def check_status(response: Response, advices: Mapping[int, str] | None = None) -> None:
    """Raise `RunError` if an HTTP request to a model or a webhook got a status other than 2xx.

    If the input was at fault, for example too long, the error is the subclass `Refused`. `advices`
    maps statuses to troubleshooting hints, and replaces the default hints.
    """
    status, data, retry_after_s = response
    if not 200 <= status < 300:
        code = _error_code(data)
        advice = (
            "redirects are not followed" if status < 400 else (advices or _ADVICE).get(status, "")
        )
        text = f"The endpoint responded with status {status}{code and f' ({code})'}"
        is_refused = status in _REFUSALS or (status == 500 and _TOO_LONG.search(data))
        cause = "login" if status in (401, 403) else "status"
        text += f"{advice and f'; {advice}'}."
        if is_refused:
            raise Refused(cause, text)
        raise RunError(cause, text, retry_after_s=retry_after_s)


_REFUSALS = (400, 413, 422)

_TOO_LONG = re.compile(rb"too large|too long|context (length|size)")
"""Matches the errors with which llama.cpp and Ollama reject a text as too long, sometimes with
status 500."""

_ADVICE = {
    **dict.fromkeys(_REFUSALS, "it refuses this context's messages, or the policy's settings"),
    401: "check the policy's `key`",
    403: "check the policy's `key`",
    404: "check the policy's address, and its `model` if it has one",
    429: "it limits requests, or its credit is used up",
}


def _error_code(data: bytes) -> str:
    """Extract an error code such as `model_not_found` from a provider's response. The error's
    message is ignored, because it may quote the conversation or the key."""
    try:
        response = msgspec.json.decode(data)
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        return ""
    if isinstance(response, list) and response:
        response = response[0]
    error = response.get("error", response) if isinstance(response, dict) else None
    if isinstance(error, dict):
        for name in ("code", "type", "status"):
            if isinstance(word := error.get(name), str) and _WORD.fullmatch(word):
                return word
    return ""


_WORD = re.compile("[A-Za-z_]{3,60}")


def decode_object(data: bytes) -> dict[str, Any]:
    """Parse a response body as a JSON object. Raises `RunError` if it is not one."""
    try:
        return msgspec.json.decode(data, type=dict[str, Any])
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        raise RunError("invalid", "The response is not a JSON object.") from None
