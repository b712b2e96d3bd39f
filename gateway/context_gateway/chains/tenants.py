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

from context_gateway.admission import hold, in_thread_if_large, weigh
from context_gateway.protocol.errors import ApiError
from context_gateway.protocol.ids import Hasher
from contextstore import AccessDenied, AsyncStore, RateLimited, Unavailable, WindowCache

TENANTS_MAX, CHAINS_MAX = 256, 10_000
"""The maximum number of API keys, and of chats across all keys, whose state a gateway caches."""
WINDOW_CACHE_BYTES = 16 << 20
"""The size of the window cache that the store clients of all API keys share."""
CHECK_S, VERIFIED_S = 1.0, 3600.0
"""Limits in seconds for a request that can be served without the store: how long it waits for the
store to verify its API key, and how old an earlier verification may be to count instead."""
RETRY_S = 20.0
"""How many seconds a failing store request is retried. This is long enough for the store's nodes to
elect a new leader. After that, the caller's SDK retries."""
NO_KEY = "none"
"""The placeholder for a caller who sent no API key. Given an empty key, the store client would fall
back to the key in the gateway's own environment."""


@dataclass(slots=True)
class Known:
    """A cache entry for the last response that this gateway stored in a chat, with the chat's
    window version at that time. Conversations are not cached.

    The entry only saves a lookup. A stale entry is harmless, because the store checks the version.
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
    """The key's limit on open streams in the store. Each gateway also applies it to the key's
    concurrent model calls."""


@dataclass(eq=False)
class Shared:
    """The caches, locks and counters that all API keys share, so that one size limit covers them
    all. Chats are keyed by their URL path in the store."""

    known: dict[str, Known] = field(default_factory=dict)
    turns: WeakValueDictionary[str, asyncio.Lock] = field(default_factory=WeakValueDictionary)
    """A write lock for each chat. It keeps one gateway's conditional writes from making each other
    fail."""
    answers: Counter[str] = field(default_factory=Counter)
    """The number of running model calls, by API key id. Entries are removed at zero."""


@dataclass(eq=False)
class Tenant:
    """One API key's access to the store: its client, its permissions and its hasher for ids."""

    store: AsyncStore
    key: Key
    """The API key's description from the latest check. If its prefix changes, a new `Tenant`
    replaces this one."""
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
        """Count a running model call against the API key's limit. Every model call runs in this
        block.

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
    """A store client with a short retry period, for checks that must not delay a request."""
    at_s: float


class _CountedResponse(aiohttp.ClientResponse):
    """A response from the store whose size is charged to the current request's memory. This is
    needed because a small request can read a large chat."""

    async def read(self) -> bytes:
        pieces = []
        async for piece in self.content.iter_any():
            hold(len(piece))
            pieces.append(piece)
        body = b"".join(pieces)
        hold((await in_thread_if_large(lambda: weigh(body))).size_bytes)
        return body


class Tenants:
    """Verifies API keys, and caches a `Tenant` with a store client for each key.

    The clients share one HTTP session and one window cache, so they need no closing. The session
    uses aiohttp, with which a response takes a fifth less CPU time than with the client's default
    HTTP library.
    """

    def __init__(
        self,
        store_url: str,
        store_tls: ssl.SSLContext,
        hasher: Hasher,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._store_url, self._hasher = store_url, hasher
        self._clock = clock
        self._http = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(limit=0, ssl=store_tls),
            cookie_jar=aiohttp.DummyCookieJar(),
            response_class=_CountedResponse,
        )
        self._windows = WindowCache(WINDOW_CACHE_BYTES)
        self._shared = Shared()
        self._verified: dict[str, _Verified] = {}

    async def check(self, api_key: str, *, needs_store: bool = True) -> Tenant:
        """Verify an API key with the store, and return its tenant.

        If `needs_store` is false and the store is unavailable, a recent verification is accepted
        instead. Raises `ApiError` for a malformed key, and the store client's errors for an unknown
        key.
        """
        if not (api_key.isascii() and api_key.isprintable()):
            raise ApiError(401, "invalid_api_key", "The API key has characters that no key has.")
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
        if len(self._verified) > TENANTS_MAX:
            del self._verified[next(iter(self._verified))]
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
    except (Unavailable, TimeoutError):
        return None
