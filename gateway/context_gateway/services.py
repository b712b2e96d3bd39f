"""The parts of a running gateway, which its requests share."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass

from context_gateway.chains.recorder import Recorder
from context_gateway.chains.tenants import Tenants
from context_gateway.fitting import Fitter
from context_gateway.limits import Limits
from context_gateway.metrics import Metrics
from context_gateway.settings import Settings
from context_gateway.upstream import Upstream


@dataclass(frozen=True, slots=True)
class Services:
    settings: Settings
    tenants: Tenants | None
    """None without a store."""
    upstream: Upstream
    limits: Limits
    fitter: Fitter
    recorder: Recorder
    metrics: Metrics


@asynccontextmanager
async def running_services(settings: Settings) -> AsyncIterator[Services]:
    async with AsyncExitStack() as stack:
        metrics, fitter, tenants = Metrics(), Fitter(settings), None
        if settings.url:
            tenants = Tenants(settings.url, settings.store_tls)
            stack.push_async_callback(tenants.close)
        recorder = Recorder(metrics, settings.memory_bytes // 32)
        stack.push_async_callback(recorder.close)
        upstream = Upstream(settings, metrics)
        stack.push_async_callback(upstream.close)
        await upstream.check()
        checks = asyncio.create_task(upstream.keep_checking(), name="checks of the upstream")
        limits = Limits(upstream, settings.context_tokens)
        try:
            yield Services(settings, tenants, upstream, limits, fitter, recorder, metrics)
        finally:
            checks.cancel()
            with suppress(asyncio.CancelledError):
                await checks
