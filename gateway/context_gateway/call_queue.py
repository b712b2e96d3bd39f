"""Makes model calls wait for each other, if the model server's slots share one context.

By default, llama-server runs four calls at once within the context length that it reports. If they
do not fit together, it aborts all of them. The server does not reveal this mode, so the queue lets
every call pass until that has happened once.
"""

import asyncio
import logging
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

from context_gateway.protocol.errors import ApiError

logger = logging.getLogger(__name__)

ENABLED_S = 3600.0
"""How long calls are queued after the last failure. The server may be reconfigured in that time."""

SHARED_CONTEXT = (
    "The model's server has aborted calls that did not fit its context together. For an hour, long"
    " calls will wait for each other. To avoid this, start llama-server with --parallel, which"
    " gives each slot its own context."
)


@dataclass(eq=False, slots=True)
class _Call:
    share: float
    may_start: asyncio.Event = field(default_factory=asyncio.Event)


class CallQueue:
    """Runs as many calls at once as fit the context together. API keys take turns, and the calls of
    one key start in order of arrival. A call waits at most `timeout_s` seconds."""

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._enabled_until_s = 0.0
        self._running = set[_Call]()
        self._waiting: dict[str, list[_Call]] = {}
        """The waiting calls of each API key. The first key is next."""

    def enable(self) -> None:
        """Start queueing, because the server has aborted a call for lack of shared context."""
        if not self._is_enabled():
            logger.warning(SHARED_CONTEXT)
        self._enabled_until_s = time.monotonic() + ENABLED_S

    @asynccontextmanager
    async def turn(self, api_key: str, share: float) -> AsyncIterator[None]:
        """Wait until a call that needs the fraction `share` (at most 1) of the context may run.
        Raises `ApiError` after the timeout."""
        self._waiting.setdefault(api_key, []).append(call := _Call(share))
        try:
            self._start_next()
            await self._wait(call)
            yield
        finally:
            if call in self._running:
                self._running.remove(call)
            elif self._waiting[api_key] == [call]:
                del self._waiting[api_key]
            else:
                self._waiting[api_key].remove(call)
            self._start_next()

    def _is_enabled(self) -> bool:
        return time.monotonic() < self._enabled_until_s

    def _start_next(self) -> None:
        while self._waiting:
            api_key, (call, *later) = next(iter(self._waiting.items()))
            if self._is_enabled() and sum(each.share for each in self._running) + call.share > 1:
                return
            del self._waiting[api_key]
            if later:
                self._waiting[api_key] = later
            self._running.add(call)
            call.may_start.set()

    async def _wait(self, call: _Call) -> None:
        try:
            async with asyncio.timeout(self._timeout_s):
                await call.may_start.wait()
        except TimeoutError:
            text = "The model's server is busy with other long chats. Retry, or raise"
            raise ApiError(503, "overloaded", f"{text} --upstream-timeout-s.", None, "5") from None
