"""Keeps a client of the store for each API key that has called lately."""

import asyncio
import ssl
from collections import OrderedDict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from weakref import WeakValueDictionary

import aiohttp

from context_gateway.protocol.errors import ApiError
from contextstore import AsyncStore

TENANTS_MAX, CHAINS_MAX = 256, 1000
"""Number of idle clients, and for each the number of chains whose state it remembers."""
WINDOW_CACHE_BYTES = 16 << 20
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


@dataclass(eq=False)
class Tenant:
    """The store as one API key sees it."""

    store: AsyncStore
    prefix: str
    has_key: bool
    """False if the store takes any key."""
    requests: int = 0
    """Those in progress."""
    known: dict[str, Known] = field(default_factory=dict)
    excesses: dict[str, float] = field(default_factory=dict)
    """By model, its count of a refused window for each token of the store's. It is for windows that
    are not stored, which have no context to remember it."""
    turns: WeakValueDictionary[str, asyncio.Lock] = field(default_factory=WeakValueDictionary)
    """By chain. They spare the writes of one gateway from failing each other's conditions."""


class Tenants:
    """The clients share their connections. With aiohttp, a response takes a fifth less CPU time
    than with the client's own HTTP library."""

    def __init__(self, store_url: str, store_tls: ssl.SSLContext) -> None:
        self._store_url = store_url
        self._connector = aiohttp.TCPConnector(limit=0, ssl=store_tls)
        self._tenants: OrderedDict[str, Tenant] = OrderedDict()

    @asynccontextmanager
    async def using(self, api_key: str) -> AsyncIterator[Tenant]:
        """Raises `ApiError` for a malformed key, and the client's errors for an unknown one."""
        tenant = self._tenants.get(api_key) or await self._connect(api_key)
        self._tenants[api_key] = tenant
        self._tenants.move_to_end(api_key)
        tenant.requests += 1
        try:
            await self._close_idle()
            yield tenant
        finally:
            tenant.requests -= 1

    async def close(self) -> None:
        for tenant in self._tenants.values():
            await tenant.store.close()
        await self._connector.close()

    def _session(self) -> aiohttp.ClientSession:
        return aiohttp.ClientSession(connector=self._connector, connector_owner=False)

    async def _connect(self, api_key: str) -> Tenant:
        if not (api_key.isascii() and api_key.isprintable()):
            raise ApiError(401, "invalid_api_key", "The API key has characters that no key has.")
        key = api_key.strip() or NO_KEY
        async with AsyncStore(
            self._store_url, key, retry_s=RETRY_S, discover=False, http=self._session()
        ) as first:
            info = await first.request("GET", "/v1/key")
        prefix = info["prefix"]
        if (tenant := self._tenants.get(api_key)) is not None:
            return tenant
        store = AsyncStore(
            self._store_url,
            key,
            prefix=prefix,
            retry_s=RETRY_S,
            window_cache_bytes=WINDOW_CACHE_BYTES,
            http=self._session(),
        )
        return Tenant(store, prefix, has_key=info["id"] != "open")

    async def _close_idle(self) -> None:
        if len(self._tenants) > TENANTS_MAX:
            idle = next((key for key, each in self._tenants.items() if not each.requests), None)
            if idle is not None:
                await self._tenants.pop(idle).store.close()
