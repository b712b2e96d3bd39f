"""Keeps a client of the store for each API key that has called lately."""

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
"""Number of keys, and of the chains of all keys, whose state a gateway remembers."""
WINDOW_CACHE_BYTES = 16 << 20
"""For all keys together."""
CHECK_S, VERIFIED_S = 1.0, 3600.0
"""How long a request that needs no store waits for the check of its key, and how old the last
check may then be."""
RETRY_S = 20.0
"""Enough for an election. The SDKs retry after that."""
NO_KEY = "none"
"""Without a key, the client would take that of the gateway's own environment."""


@dataclass(slots=True)
class Known:
    """A chain had this response, outside conversations, when its window had this version. It
    only saves a request: the store checks the version."""

    version: int
    response_id: str
    seq: int


class Key(msgspec.Struct, frozen=True):
    """What the store says about an API key."""

    id: str
    prefix: str
    scopes: frozenset[str]
    streams_max: int | None = None
    """It also limits the key's running answers in each gateway."""


@dataclass(eq=False)
class Shared:
    """The state of all tenants, which has one bound. A chain is named by its path."""

    known: dict[str, Known] = field(default_factory=dict)
    turns: WeakValueDictionary[str, asyncio.Lock] = field(default_factory=WeakValueDictionary)
    """By chain. They spare the writes of one gateway from failing each other's conditions."""
    answers: Counter[str] = field(default_factory=Counter)
    """Number of running answers, by the id of their key. Has no zeros."""


@dataclass(eq=False)
class Tenant:
    """The store as one API key sees it."""

    store: AsyncStore
    key: Key
    """From the newest check. A key with another prefix gets a new tenant."""
    hasher: Hasher
    shared: Shared = field(default_factory=Shared)

    @property
    def prefix(self) -> str:
        return self.key.prefix

    @property
    def has_key(self) -> bool:
        """False if the store takes any key."""
        return self.key.id != "open"

    @asynccontextmanager
    async def answering(self) -> AsyncIterator[None]:
        """Every call of the model runs in this. Raises `ApiError` if the key may not write, or has
        too many running answers."""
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
    """A client that gives up soon."""
    at_s: float


class _CountedResponse(aiohttp.ClientResponse):
    """A small request may read a large chat, so the store's responses count as its memory."""

    async def read(self) -> bytes:
        pieces = []
        async for piece in self.content.iter_any():
            hold(len(piece))
            pieces.append(piece)
        body = b"".join(pieces)
        hold((await in_thread_if_large(lambda: weigh(body))).size_bytes)
        return body


class Tenants:
    """The clients share one session and one cache of windows, so a client needs no closing. With
    aiohttp, a response takes a fifth less CPU time than with the client's own HTTP library."""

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
        """Ask the store about a key. Unless the request `needs_store`, an earlier check counts
        while the store is unavailable. Raises `ApiError` for a malformed key, and the client's
        errors for an unknown one."""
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
