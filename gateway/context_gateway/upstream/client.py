"""The HTTP client for the model server: calls models, and reads their context lengths."""

import asyncio
import logging
import time
import zlib
from collections.abc import AsyncGenerator, AsyncIterator, Iterator, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager, contextmanager, suppress
from functools import partial
from typing import Any
from urllib.parse import urlsplit
from urllib.request import getproxies, proxy_bypass
from weakref import WeakSet

import aiohttp
import msgspec

from context_gateway.base.admission import ANSWER_COPIES, briefly, hold, hold_chunk, release_copies
from context_gateway.base.metrics import Metrics
from context_gateway.base.pacing import Pacer
from context_gateway.base.settings import Settings
from context_gateway.protocol.answers import first_choice
from context_gateway.protocol.chat_requests import max_tokens_of
from context_gateway.protocol.errors import (
    ApiError,
    ContextFull,
    Json,
    Overflow,
    Reply,
    upstream_failed,
)
from context_gateway.protocol.event_streams import LineBuffer, event_data
from context_gateway.protocol.refusals import (
    as_overflow,
    context_full_at,
    is_context_full,
    listed_limit,
)
from context_gateway.upstream import ollama
from context_windows.refusals import error_text

logger = logging.getLogger(__name__)

CHECK_S, CHECK_TIMEOUT_S, CONNECT_TIMEOUT_S = 10.0, 5.0, 10.0
ERROR_CHARS_MAX, ANSWER_BYTES_MAX = 1000, 256 << 20
PIECE_BYTES, SENT_PIECE_BYTES = 8 << 10, 256 << 10
ERROR_BYTES_MAX, MODELS_BYTES_MAX = 64 << 10, 4 << 20
"""The maximum number of bytes read from the model server: `ERROR_BYTES_MAX` of an error response,
and `MODELS_BYTES_MAX` of its list of models."""

NO_LIMIT = (
    "The model's server names no limit, so it gets whole chats until it refuses one. If it cuts"
    " them instead, set --context-tokens or CONTEXTSTORE_GATEWAY_CONTEXT_TOKENS to its limit."
)

_HOP_HEADERS = frozenset(
    {"connection", "keep-alive", "te", "trailer", "transfer-encoding", "upgrade", "expect", "host"}
    | {"content-length", "content-encoding", "accept-encoding", "date", "server"}
    | {"authorization", "proxy-authorization", "api-key", "x-api-key", "cookie", "set-cookie"}
    | {"origin", "access-control-allow-origin", "access-control-allow-credentials"}
)
"""The headers that are not forwarded in either direction, because they apply to a single connection
(RFC 9110 §7.6.1), contain credentials, or belong to CORS, which the gateway handles itself."""

_decode_chunk = msgspec.json.Decoder(Json).decode


class _Models(msgspec.Struct):
    data: list[Json] | None = None


class Prompt:
    """An encoded request body for the model server, which can be sent only once.

    `tokens` is the window's size as the gateway counts it, or 0 if the request was not fitted. The
    constructor raises `ApiError` if there is not enough memory for the body.
    """

    def __init__(self, body: Json, tokens: int = 0, images: int = 0) -> None:
        self.tokens, self.images, self.max_tokens = tokens, images, max_tokens_of(body)
        self._json = msgspec.json.encode(body)
        self.size_bytes, self.checksum = len(self._json), zlib.crc32(self._json)
        hold(self.size_bytes)

    async def pieces(self) -> AsyncIterator[bytes]:
        """Yield the JSON body in fragments, and then release the memory reserved for the window."""
        for start in range(0, self.size_bytes, SENT_PIECE_BYTES):
            yield self._json[start : start + SENT_PIECE_BYTES]
        self._json = b""
        release_copies()


class Upstream:
    """The client for the model server, which speaks Chat Completions. Failures are raised as
    `ApiError`, and never reveal the gateway's key for that server."""

    def __init__(self, settings: Settings, metrics: Metrics) -> None:
        self.problem: str | None = None
        """Why the last health check failed, or None if it passed."""
        self._url, self._timeout_s = settings.upstream, settings.upstream_timeout_s
        self._key_file = settings.upstream_key_file
        self._api_key = settings.upstream_api_key
        self._metrics = metrics
        self._models: list[Json] = []
        self._passes_keys = settings.passes_keys
        self._has_given_limit = settings.context_tokens is not None
        self._warns_of_no_limit = not self._has_given_limit
        self._is_ollama: bool | None = None
        """None while that is unknown."""
        self._ollama_limits = ollama.OllamaLimits()
        self._listed_s = -CHECK_S
        """The monotonic time at which the list of models was last fetched."""
        self._backlog = Pacer()
        self._responses = WeakSet[aiohttp.ClientResponse]()
        self._http = aiohttp.ClientSession(
            proxy=_find_proxy(self._url),
            connector=aiohttp.TCPConnector(limit=0),
            # Keep no cookies, or one caller's cookie would be sent for all other callers.
            cookie_jar=aiohttp.DummyCookieJar(),
            timeout=aiohttp.ClientTimeout(
                connect=CONNECT_TIMEOUT_S, sock_read=settings.upstream_timeout_s
            ),
        )

    async def close(self) -> None:
        """Close all connections. Running and later calls fail with an `ApiError` that asks the
        caller to retry."""
        for response in list(self._responses):
            response.close()
        await self._http.close()

    async def keep_checking(self) -> None:
        """Refresh the health status and the list of models periodically, until cancelled."""
        while True:
            await asyncio.sleep(CHECK_S)
            await self.check()

    async def check(self, api_key: str = "") -> None:
        """Check the model server's health by fetching its list of models, which also refreshes
        their context lengths. Sets `problem` if the check fails, and logs any change in health."""
        before = self.problem
        with suppress(ApiError):
            await self.models(api_key)
        if self.problem != before:
            logger.warning(
                self.problem or "The model's server answers again.",
                extra={"event": "model_health_changed"},
            )

    async def models(self, api_key: str = "") -> list[Json]:
        """Fetch the server's list of models, which is empty if the server has no such route.
        `api_key` is the caller's key."""
        timeout = aiohttp.ClientTimeout(total=CHECK_TIMEOUT_S)
        self._read_key()
        try:
            with self._translated():
                async with self._send("GET", "models", api_key, timeout=timeout) as response:
                    if response.status not in (200, 404, 405):
                        raise await self._refusal(response)
                    body = await _beginning(response, MODELS_BYTES_MAX) if response.ok else b"{}"
                self._models = msgspec.json.decode(body, type=_Models).data or []
        except ApiError as error:
            # A 401 is not a health problem: the server just expects a caller's key.
            self.problem = None if error.status == 401 else error.message
            self._metrics.upstream_up.set(self.problem is None)
            raise
        await self._identify(api_key)
        self.problem, self._listed_s = None, time.monotonic()
        self._metrics.upstream_up.set(1)
        return self._models

    async def _identify(self, api_key: str) -> None:
        """If the server lists no context length for any model, find out whether it is Ollama, and
        otherwise log a warning, once. The server may start later than the gateway, or be replaced
        by another, so it is asked again after it has failed."""
        has_limit = any(listed_limit(self._models, model.get("id", "")) for model in self._models)
        if has_limit:
            self._is_ollama = False
        elif self._is_ollama is None or self.problem:
            self._is_ollama = await ollama.is_ollama(partial(self._call, api_key), CHECK_TIMEOUT_S)
        if self._warns_of_no_limit and self._models and not (has_limit or self._is_ollama):
            self._warns_of_no_limit = False
            logger.warning(NO_LIMIT, extra={"event": "model_limit_unknown"})

    async def limit(self, model: str, api_key: str = "") -> int | None:
        """Return a model's context length in tokens, including the answer, or None if the server
        does not say. With Ollama, this may wait until the model is loaded."""
        # Fetch the list again: the server may have recovered, or may list its models only for
        # callers with a key.
        if self.problem or (api_key and time.monotonic() > self._listed_s + 2 * CHECK_S):
            await self.check(api_key)
        if not self._is_ollama:
            return listed_limit(self._models, model)
        if ollama.listed_name(self._models, model) is None:  # It may have just been pulled.
            await self.check(api_key)
        name = ollama.listed_name(self._models, model)
        return await self._ollama_limits.read(name, partial(self._call, api_key)) if name else None

    @property
    def cuts_silently(self) -> bool:
        """Whether the server truncates a prompt that is too long, instead of rejecting it. Ollama
        does, and `--context-tokens` is the option for other such servers."""
        return self._has_given_limit or bool(self._is_ollama)

    @property
    def is_llama_server(self) -> bool:
        """Whether the model server is llama.cpp's llama-server. That server reports token counts at
        the end of every stream, so the gateway need not ask for them."""
        return any(model.get("owned_by") == "llamacpp" for model in self._models)

    @property
    def is_strict(self) -> bool:
        """Whether the model server is known to reject a prompt that is too long."""
        return any(model.get("owned_by") in ("llamacpp", "vllm") for model in self._models)

    async def count_tokens(self, api_key: str, model: str, request: Json) -> int:
        """Ask llama-server, vLLM or Ollama for the number of tokens in the `messages` and `tools`
        of `request`. Returns 0 if the server does not say."""
        body = {**request, "model": model}
        with suppress(ApiError, KeyError), self._translated():
            if self._is_ollama:
                return await ollama.count_tokens(body, partial(self._call, api_key))
            if not self.is_strict:
                return 0
            if self.is_llama_server:
                text = (await self._utility("apply-template", api_key, body))["prompt"]
                body = {"model": model, "content": text, "add_special": True}
            return bytes((await self._utility("tokenize", api_key, body))["tokens"]).count(b",") + 1
        return 0

    async def _utility(self, name: str, api_key: str, body: Json) -> dict[str, msgspec.Raw]:
        """Post to a route outside of /v1, and return the fields of its response undecoded."""
        data = aiohttp.BytesPayload(msgspec.json.encode(body), content_type="application/json")
        with briefly():
            hold(3 * (data.size or 0))
            async with self._send("POST", f"../{name}", api_key, data=data) as response:
                found = await _beginning(response, MODELS_BYTES_MAX)
        return msgspec.json.decode(found, type=dict[str, msgspec.Raw])

    async def complete(self, api_key: str, prompt: Prompt) -> AsyncGenerator[list[Json]]:
        """Call the model, and yield the decoded chunks of its stream in batches as they arrive.

        An empty batch means that the server sent a keep-alive comment. Closing the generator
        cancels the call. Raises `Overflow` if the prompt is too long, and `ApiError` for other
        failures.
        """
        outcome = "cancelled"
        try:
            with self._translated():
                async with self._post(api_key, prompt, []) as response:
                    if response.status != 200:
                        raise await self._refusal(response)
                    has_ended = False
                    async for chunks in self._chunks(response):
                        if any(first_choice(each).get("finish_reason") for each in chunks):
                            has_ended = True
                        yield chunks
                    outcome = "ok" if has_ended else "failed"
        except ApiError as error:
            outcome = _outcome(error)
            raise
        finally:
            self._metrics.calls.labels(outcome).inc()

    async def relay(
        self, api_key: str, headers: Mapping[str, str], prompt: Prompt
    ) -> AsyncGenerator[Reply]:
        """Call the model with the caller's `headers`, and yield the raw response in fragments.

        Closing the generator cancels the call. Raises `Overflow` if the prompt is too long, and
        `ApiError` for other failures.
        """
        outcome, is_first = "", True
        try:
            with self._translated():
                async with self._post(api_key, prompt, _passed_on(headers)) as response:
                    if response.status != 200:
                        raise await self._refusal(response)
                    passed = _passed_on(response.headers)
                    async for data in self._pieces(response):
                        if is_first and (overflow := _overflow_in_stream(data)):
                            overflow.reply = Reply(200, passed, data)
                            raise overflow
                        if (error_at := context_full_at(data)) is not None:
                            if error_at and not is_first:
                                yield Reply(200, passed, data[:error_at])
                            raise ContextFull
                        outcome, is_first = outcome or _outcome_in_stream(data), False
                        yield Reply(200, passed, data)
                    outcome = outcome or "ok"
        except ApiError as error:
            outcome = _outcome(error)
            raise
        finally:
            self._metrics.calls.labels(outcome or "cancelled").inc()

    async def forward(
        self,
        api_key: str,
        path: str,
        query: Mapping[str, str],
        headers: Mapping[str, str],
        body: bytearray,
    ) -> AsyncGenerator[Reply]:
        """Post a caller's request unchanged to the same `path` of the server, and yield the raw
        response in fragments. Closing the generator cancels the call. Raises `ApiError`."""
        sent = [*_passed_on(headers), ("Content-Length", str(len(body)))]
        options = {"params": query, "headers": sent, "data": _in_pieces(body)}
        outcome = ""
        try:
            with self._translated():
                async with self._send(
                    "POST", path.removeprefix("/v1/"), api_key, **options
                ) as response:
                    if response.status >= 300:
                        raise await self._refusal(response)
                    passed = _passed_on(response.headers)
                    async for data in self._pieces(response):
                        outcome = outcome or _outcome_in_stream(data)
                        yield Reply(response.status, passed, data)
                    outcome = outcome or "ok"
        except ApiError as error:
            outcome = _outcome(error)
            raise
        finally:
            self._metrics.calls.labels(outcome or "cancelled").inc()

    async def _call(self, api_key: str, path: str, body: Json | None) -> bytes:
        """See `ollama.Call`."""
        with self._translated():
            async with self._send("POST" if body else "GET", path, api_key, json=body) as response:
                if response.status != 200:
                    raise await self._refusal(response)
                return await _beginning(response, MODELS_BYTES_MAX)

    def _post(
        self, api_key: str, prompt: Prompt, headers: list[tuple[str, str]]
    ) -> AbstractAsyncContextManager[aiohttp.ClientResponse]:
        body = aiohttp.AsyncIterablePayload(prompt.pieces(), content_type="application/json")
        headers = [*headers, ("Content-Length", str(prompt.size_bytes))]
        return self._send("POST", "chat/completions", api_key, data=body, headers=headers)

    @asynccontextmanager
    async def _send(
        self, method: str, path: str, callers_key: str, **options: Any
    ) -> AsyncIterator[aiohttp.ClientResponse]:
        if self._http.closed:
            raise aiohttp.ClientConnectionError
        options["headers"] = headers = [*options.get("headers", ())]
        if api_key := callers_key if self._passes_keys else self._api_key:
            headers.append(("Authorization", f"Bearer {api_key}"))
        if self.is_llama_server:
            # It closes a connection after a stream without notice, which could lose the next call.
            headers.append(("Connection", "close"))
        # A path with a leading slash is outside of /v1.
        url = self._url.removesuffix("/v1") + path if path[0] == "/" else f"{self._url}/{path}"
        # aiohttp's read timeout does not cover a server that never reads the request.
        async with asyncio.timeout(self._timeout_s):
            response = await self._http.request(method, url, allow_redirects=False, **options)
        async with response:
            self._responses.add(response)
            yield response

    def _read_key(self) -> None:
        if self._key_file is not None:
            # Keep the previous key. If it is wrong, the server's error reports that.
            with suppress(OSError, UnicodeDecodeError):
                self._api_key = "".join(self._key_file.read_text("ascii").split())

    async def _chunks(self, response: aiohttp.ClientResponse) -> AsyncIterator[list[Json]]:
        if response.content_type != "text/event-stream":
            raise upstream_failed("The model's server sent no stream. Check the URL of --upstream.")
        buffer = LineBuffer()
        async for data in self._pieces(response):
            if response.content.total_bytes > ANSWER_BYTES_MAX:
                raise upstream_failed("The model's answer does not end. Set max_output_tokens.")
            if not (lines := buffer.feed(data)):
                hold(ANSWER_COPIES * len(data))
                continue
            texts = [*filter(None, map(event_data, lines))]
            for text in texts:
                hold_chunk(text)
            chunks = [_decode_chunk(text) for text in texts if text != b"[DONE]"]
            for chunk in chunks:
                if chunk.get("error"):
                    raise self._error(502, {"error": chunk["error"]})
            if chunks or any(line.startswith(b":") for line in lines):
                yield chunks

    async def _pieces(self, response: aiohttp.ClientResponse) -> AsyncIterator[bytes]:
        """Yield a response body in fragments. If data arrives faster than it is processed, other
        tasks get to run between the fragments, so that one fast stream cannot stall other
        requests."""
        async for piece in response.content.iter_chunked(PIECE_BYTES):
            if len(piece) == PIECE_BYTES:
                await self._backlog.wait_for_turn()
            yield piece

    async def _refusal(self, response: aiohttp.ClientResponse) -> ApiError:
        data = await _beginning(response, ERROR_BYTES_MAX)
        data = data.replace(self._api_key.encode(), b"[key]") if self._api_key else data
        body: Any = data.decode(errors="replace")
        with suppress(msgspec.DecodeError):
            body = msgspec.json.decode(body)
        error = self._error(response.status, body, response.headers.get("Retry-After", ""))
        if response.status >= 400 and (self._passes_keys or response.status not in (401, 403)):
            error.reply = Reply(response.status, _passed_on(response.headers), data)
        return error

    def _error(self, status: int, body: Any, retry_after: str = "") -> ApiError:
        if status in (401, 403) and self._passes_keys:
            return ApiError(401, "invalid_api_key", "The model's server refuses your API key.")
        if status in (401, 403):  # Hide the body, which may quote part of the gateway's key.
            text = "The model's server refuses the gateway's key. Give the gateway the right one."
            return upstream_failed(text)
        if is_context_full(status, body):
            return ContextFull()
        text = error_text(body)
        text = text.replace(self._api_key, "[key]") if self._api_key else text
        overflow = as_overflow(status, body)
        error = overflow or _other_error(status, text, retry_after)
        error.server_text = text
        return error

    @contextmanager
    def _translated(self) -> Iterator[None]:
        """Convert network and decoding errors to `ApiError`. The original messages of network
        errors are omitted, because they may contain the model server's address."""
        try:
            yield
        except (aiohttp.ClientConnectorError, aiohttp.ConnectionTimeoutError) as error:
            text = "The model's server is unreachable. Start it, or check the URL of --upstream."
            if _find_proxy(self._url):
                text += " The gateway calls it through a proxy, unless NO_PROXY names it."
            raise upstream_failed(text) from error
        except TimeoutError as error:
            text = "The model's server has stalled. Retry, or raise --upstream-timeout-s."
            raise ApiError(504, "upstream_timeout", text) from error
        except aiohttp.ClientError as error:
            if self._http.closed:
                text = "The gateway is shutting down. Send the request again."
                raise ApiError(503, "shutting_down", text, None, "1") from error
            text = "The connection to the model's server was lost. Send the request again."
            raise upstream_failed(text) from error
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            text = f"The model's server does not speak Chat Completions: {error}."
            raise upstream_failed(text) from error


def _find_proxy(url: str) -> str | None:
    """Return the proxy for `url` from `HTTPS_PROXY` or `HTTP_PROXY`, or None. A server on this
    machine is always called directly, because a proxy could not reach it."""
    parts = urlsplit(url)
    is_local = parts.hostname in ("localhost", "127.0.0.1", "::1")
    return None if is_local or proxy_bypass(parts.netloc) else getproxies().get(parts.scheme)


def _other_error(status: int, text: str, retry_after: str) -> ApiError:
    message = f"The model's server answered with status {status}: {text[:ERROR_CHARS_MAX]}"
    if status == 404:
        message += " Check the name of the model, and the URL of --upstream."
    if status in (400, 404, 413, 422, 429):
        code = {404: "model_not_found", 429: "rate_limit_exceeded"}.get(status)
        return ApiError(status, code or "upstream_refused", message, None, retry_after)
    return ApiError(503 if status == 503 else 502, "upstream_error", message, None, retry_after)


def _outcome(error: ApiError) -> str:
    """Return the `outcome` label in the metrics for a model call that failed with `error`."""
    if isinstance(error, Overflow):
        return "overflow"
    if error.status == 429:
        return "rate_limited"
    return "failed" if error.status >= 500 else "refused"


def _outcome_in_stream(data: bytes) -> str:
    """Return the `outcome` label if this fragment of a stream has an error or the last event, in
    OpenAI's or Anthropic's form, and otherwise "". JSON escapes such bytes in an answer's text."""
    if b'data: {"error"' in data or b"event: error\n" in data:
        return "failed"
    return "ok" if b"data: [DONE]\n" in data or b"event: message_stop\n" in data else ""


async def _in_pieces(body: bytearray) -> AsyncIterator[bytes]:
    """Yield a request body in fragments, and then release the memory reserved for copies of it."""
    for start in range(0, len(body), SENT_PIECE_BYTES):
        yield bytes(body[start : start + SENT_PIECE_BYTES])
    release_copies()


async def _beginning(response: aiohttp.ClientResponse, size_bytes: int) -> bytes:
    try:
        return await response.content.readexactly(size_bytes)
    except asyncio.IncompleteReadError as shorter:
        return shorter.partial


def _passed_on(headers: Mapping[str, str]) -> list[tuple[str, str]]:
    return [(name, value) for name, value in headers.items() if name.lower() not in _HOP_HEADERS]


def _overflow_in_stream(first: bytes) -> Overflow | None:
    """Return the "prompt too long" error at the start of a stream, or None. vLLM and LiteLLM may
    respond with status 200 before they detect that error."""
    if not first.startswith(b'data: {"error"'):
        return None
    try:
        return as_overflow(200, msgspec.json.decode(first[5:].partition(b"\n")[0]))
    except msgspec.DecodeError, UnicodeDecodeError:
        return None
