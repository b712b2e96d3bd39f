"""Periodically checks that the gateway can connect to its store."""

import asyncio
import logging
import ssl

import aiohttp

from context_gateway.base.metrics import Metrics

logger = logging.getLogger(__name__)

CHECK_S, AGAIN_S, TIMEOUT_S = 10.0, 1.0, 3.0
FAILURES_MAX = 3
"""The number of consecutive failed checks before a problem is reported. Fewer failures may just
mean that a node is restarting."""


class StoreCheck:
    """A periodic health check of the store. `urls` lists the nodes, separated by commas, and the
    check passes if any node responds."""

    def __init__(self, urls: str, tls: ssl.SSLContext, metrics: Metrics) -> None:
        self.problem: str | None = None
        """A description of why the store is unreachable, or None if it is healthy."""
        self._urls = [url.strip().rstrip("/") for url in urls.split(",")]
        self._tls = tls
        metrics.store_up.set_function(lambda: self.problem is None)

    async def keep_checking(self) -> None:
        """Check the store periodically and update `problem`, until the task is cancelled."""
        # Connect afresh each time: an open connection would hide a problem with new certificates.
        connector = aiohttp.TCPConnector(ssl=self._tls, force_close=True)
        timeout, failures = aiohttp.ClientTimeout(total=TIMEOUT_S), 0
        async with aiohttp.ClientSession(connector=connector, timeout=timeout) as http:
            while True:
                found = await self._ask(http)
                failures = failures + 1 if found else 0
                if (problem := found if failures >= FAILURES_MAX else None) != self.problem:
                    self.problem = problem
                    logger.warning(
                        problem or "The store responds again.",
                        extra={"event": "store_health_changed"},
                    )
                await asyncio.sleep(AGAIN_S if found else CHECK_S)

    async def _ask(self, http: aiohttp.ClientSession) -> str | None:
        problem = "The gateway does not reach the store. Check the nodes and the network policy."
        for url in self._urls:
            try:
                async with http.get(f"{url}/health/live"):
                    return None
            except aiohttp.ClientConnectorCertificateError:
                problem = "The gateway does not trust the store's certificate. Check --ca-file."
            except aiohttp.ClientError, TimeoutError:
                continue
        return problem
