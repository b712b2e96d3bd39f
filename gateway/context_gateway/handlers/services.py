"""Starts and stops the long-lived components that all requests of a gateway share."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass

from context_gateway.base.metrics import CacheCollector, Metrics
from context_gateway.base.settings import Settings
from context_gateway.fitting.fitter import Fitter
from context_gateway.fitting.limits import LimitTracker
from context_gateway.protocol.ids import Hasher
from context_gateway.recording.recorder import Recorder
from context_gateway.recording.store_check import StoreCheck
from context_gateway.recording.tenants import Tenants
from context_gateway.upstream.call_queue import CallQueue
from context_gateway.upstream.client import Upstream


@dataclass(frozen=True, slots=True)
class Services:
    settings: Settings
    tenants: Tenants | None
    """The store clients of the API keys, or None if the gateway has no store."""
    store_check: StoreCheck | None
    """The health check of the store, or None if the gateway has no store."""
    upstream: Upstream
    limit_tracker: LimitTracker
    fitter: Fitter
    recorder: Recorder
    metrics: Metrics


@asynccontextmanager
async def running_services(settings: Settings) -> AsyncIterator[Services]:
    async with AsyncExitStack() as stack:
        metrics, fitter, tenants, store_check = Metrics(), Fitter(settings), None, None
        metrics.registry.register(CacheCollector(fitter.cache))
        if settings.url:
            hasher, cache_bytes = Hasher(settings.secret), settings.memory_bytes // 32
            tenants = Tenants(settings.url, settings.store_tls, hasher, cache_bytes)
            stack.push_async_callback(tenants.close)
            store_check = StoreCheck(settings.url, settings.store_tls, metrics)
            stack.push_async_callback(_end, asyncio.create_task(store_check.keep_checking()))
        recorder = Recorder(metrics, settings.memory_bytes // 7)
        stack.push_async_callback(recorder.close)
        upstream = Upstream(settings, metrics)
        stack.push_async_callback(upstream.close)
        await upstream.check()
        stack.push_async_callback(_end, asyncio.create_task(upstream.keep_checking()))
        queue = CallQueue(settings.upstream_timeout_s)
        limit_tracker = LimitTracker(upstream, queue, settings.context_tokens)
        yield Services(
            settings, tenants, store_check, upstream, limit_tracker, fitter, recorder, metrics
        )


async def _end(task: asyncio.Task[None]) -> None:
    task.cancel()
    with suppress(asyncio.CancelledError):
        await task
