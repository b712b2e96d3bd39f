"""Verifies callers' API keys with the store, and caches a store client for each recent key."""

import asyncio
import ssl
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import NamedTuple
from weakref import WeakValueDictionary

import aiohttp
import msgspec
from cachetools import LRUCache

from context_gateway.base.admission import hold, in_thread_if_large, weigh
from context_gateway.protocol.errors import ApiError
from context_gateway.protocol.ids import Hasher
from contextstore import AccessDenied, AsyncStore, RateLimited, Unavailable, WindowCache

TENANTS_MAX, CHAINS_MAX = 256, 10_000
"""The sizes of two caches: the store clients of at most `TENANTS_MAX` API keys, and the last
response ids of at most `CHAINS_MAX` chats."""
CHECK_S, VERIFIED_S = 1.0, 3600.0
"""Two limits in seconds that keep Chat Completions working while the store is down.

A request waits at most `CHECK_S` for the store to verify its API key. After that, it is accepted if
the key was verified within the last `VERIFIED_S`.
"""
RETRY_S = 20.0
"""How many seconds a failing store request is retried. This is long enough for the store's nodes to
elect a new leader. After that, the caller's SDK retries."""
NO_KEY = "none"
"""The placeholder for a caller who sent no API key. Given an empty key, the store client would fall
back to the key in the gateway's own environment."""


@dataclass(slots=True)
class Known:
    """A cache entry for the last response that this gateway stored in a chat. It saves a lookup
    when the next request continues that response.

    `version` is the chat's version number at that time, by which the store detects a stale entry.
    """

    version: int
    response_id: str
    seq: int


class Key(msgspec.Struct, frozen=True):
    """The store's description of an API key: its id, permissions and limits."""

    id: str
    prefix: str
    scopes: frozenset[str]
    streams_max: int | None = None
    """The maximum number of live streams that the store allows this API key, or None for no limit.
    The gateway uses the same number to limit the key's concurrent model calls."""


@dataclass(eq=False)
class Shared:
    """The caches, locks and counters that all API keys of one gateway process share. Entries for
    chats are keyed by the chat's URL path in the store."""

    known: dict[str, Known] = field(default_factory=dict)
    turns: WeakValueDictionary[str, asyncio.Lock] = field(default_factory=WeakValueDictionary)
    """A lock for each chat, so that this gateway's requests write to the chat one at a time instead
    of conflicting in the store."""
    answers: Counter[str] = field(default_factory=Counter)
    """The number of running model calls, by API key id. Entries are removed at zero."""


@dataclass(eq=False)
class Tenant:
    """Everything needed to use the store on behalf of one API key: a client, the key's permissions,
    and the hasher from which its ids are derived."""

    store: AsyncStore
    key: Key
    """The API key's id, permissions and limits, as the store last reported them."""
    hasher: Hasher
    shared: Shared = field(default_factory=Shared)

    @property
    def prefix(self) -> str:
        return self.key.prefix

    @property
    def has_key(self) -> bool:
        """Whether the store verified an API key. False if the store runs without authentication."""
        return self.key.id != "open"

    @asynccontextmanager
    async def answering(self) -> AsyncIterator[None]:
        """Wrap a model call in this context manager to enforce the key's limit on parallel calls.

        Raises `ApiError` if the key is read-only, or already has too many running calls.
        """
        key, answers = self.key, self.shared.answers
        if "write" not in key.scopes:
            text = "This API key is read-only. To ask the model, use a key with the scope write."
            raise ApiError(403, "forbidden", text)
        if key.streams_max is not None and answers[key.id] >= key.streams_max:
            text = f"This API key has {key.streams_max} running answers. Retry when one has ended,"
            text += " or raise the store's setting key_streams_max."
            raise ApiError(429, "rate_limit_exceeded", text, None, "1")
        answers[key.id] += 1
        try:
            yield
        finally:
            answers[key.id] -= 1
            if not answers[key.id]:
                del answers[key.id]


class _Verified(NamedTuple):
    tenant: Tenant
    checker: AsyncStore
    """A store client that gives up quickly. It verifies the API key again for requests that can
    proceed even if the store is down."""
    at_s: float


class _CountedResponse(aiohttp.ClientResponse):
    """An HTTP response from the store whose body counts against the memory limit of the gateway
    request that reads it. This is needed because a small request can read a large chat."""

    async def read(self) -> bytes:
        pieces = []
        async for piece in self.content.iter_any():
            hold(len(piece))
            pieces.append(piece)
        body = b"".join(pieces)
        hold((await in_thread_if_large(lambda: weigh(body))).size_bytes)
        return body


class Tenants:
    """Verifies API keys with the store, and caches a store client (in a `Tenant`) for each key. All
    clients share one cache of windows, and one HTTP session, which `close` closes."""

    def __init__(
        self,
        store_url: str,
        store_tls: ssl.SSLContext,
        hasher: Hasher,
        window_cache_bytes: int,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._store_url, self._hasher = store_url, hasher
        self._clock = clock
        # With aiohttp, a response takes a fifth less CPU time than with the client's default HTTP
        # library.
        self._http = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(limit=0, ssl=store_tls),
            cookie_jar=aiohttp.DummyCookieJar(),
            response_class=_CountedResponse,
        )
        self._windows = WindowCache(window_cache_bytes)
        self._shared = Shared()
        self._verified = LRUCache[str, _Verified](TENANTS_MAX)

    async def check(self, api_key: str, *, needs_store: bool = True) -> Tenant:
        """Verify an API key with the store, and return the key's store client and permissions.

        If `needs_store` is false and the store is unavailable, a recent verification is accepted
        instead. Raises `ApiError` for a malformed key, and the store client's errors for an unknown
        key.
        """
        if not (api_key.isascii() and api_key.isprintable()):
            raise ApiError(401, "invalid_api_key", "The API key contains invalid characters.")
        last = self._verified.get(api_key)
        checker = last.checker if last else self._client(api_key, "", CHECK_S / 2)
        try:
            if last is None:
                key = await _describe(self._client(api_key, "", RETRY_S))
            elif needs_store or self._clock() - last.at_s > VERIFIED_S:
                key = await _describe(last.tenant.store)
            elif (found := await _describe_if_available(checker)) is None:
                return last.tenant
            else:
                key = found
        except AccessDenied:
            self._verified.pop(api_key, None)
            raise
        last = self._verified.pop(api_key, None)
        if last is not None and last.tenant.prefix == key.prefix:
            tenant = last.tenant
            tenant.key = key
        else:
            store = self._client(api_key, key.prefix, RETRY_S)
            tenant = Tenant(store, key, self._hasher.scoped(key.prefix), self._shared)
        self._verified[api_key] = _Verified(tenant, checker, self._clock())
        return tenant

    async def close(self) -> None:
        await self._http.close()

    def _client(self, api_key: str, prefix: str, retry_s: float) -> AsyncStore:
        return AsyncStore(
            self._store_url,
            api_key.strip() or NO_KEY,
            prefix=prefix,
            retry_s=retry_s,
            window_cache_bytes=self._windows,
            http=self._http,
        )


async def _describe(store: AsyncStore) -> Key:
    return msgspec.convert(await store.request("GET", "/v1/key", query={"usage": "false"}), Key)


async def _describe_if_available(store: AsyncStore) -> Key | None:
    try:
        async with asyncio.timeout(CHECK_S):
            return await _describe(store)
    except RateLimited:
        raise
    except Unavailable, TimeoutError:
        return None
