"""Makes model calls wait for each other, if the model server's slots share one context.

By default, llama-server runs four calls at once within the context length that it reports. If they
do not fit together, it aborts all of them. The server does not reveal this mode, so the queue lets
every call pass until that has happened once.
"""

import asyncio
import logging
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass, field

from context_gateway.protocol.errors import ApiError

logger = logging.getLogger(__name__)

ENABLED_S = 3600.0
"""How long calls are queued after the last failure. The server may be reconfigured in that time."""
STALL_S = 2.0
"""How many seconds a call may block other calls while its client reads nothing."""

SHARED_CONTEXT = (
    "The model's server has aborted calls that did not fit its context together. For an hour, long"
    " calls will wait for each other. To avoid this, start llama-server with --parallel, which"
    " gives each slot its own context."
)


@dataclass(eq=False, slots=True)
class Call:
    share: float
    may_start: asyncio.Event = field(default_factory=asyncio.Event)


class CallQueue:
    """Runs as many calls at once as fit the context together. API keys take turns, and the calls of
    one key start in order of arrival. A call waits at most `timeout_s` seconds."""

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        self._enabled_until_s = 0.0
        self._running = set[Call]()
        self._waiting: dict[str, list[Call]] = {}
        """The waiting calls of each API key. The first key is next."""

    def enable(self) -> None:
        """Start queueing, because the server has aborted a call for lack of shared context."""
        if not self._is_enabled():
            logger.warning(SHARED_CONTEXT, extra={"event": "model_context_shared"})
        self._enabled_until_s = time.monotonic() + ENABLED_S

    @asynccontextmanager
    async def turn(self, api_key: str, share: float) -> AsyncIterator[Call]:
        """Wait until a call that needs the fraction `share` (at most 1) of the context may run.
        Raises `ApiError` after the timeout."""
        self._waiting.setdefault(api_key, []).append(call := Call(share))
        try:
            self._start_next()
            await self._wait(call)
            yield call
        finally:
            if call.may_start.is_set():
                self._running.discard(call)
            elif self._waiting[api_key] == [call]:
                del self._waiting[api_key]
            else:
                self._waiting[api_key].remove(call)
            self._start_next()

    @contextmanager
    def waiting_for_caller(self, call: Call) -> Iterator[None]:
        """Keep a slow client from blocking the queue. Use this around sending output to the client.

        If sending takes over `STALL_S` seconds, the call stops counting as running, so that waiting
        calls can start. The model server finishes an answer whether or not the client reads it.
        """
        loop = asyncio.get_running_loop()
        timer = loop.call_later(STALL_S, self._end_turn, call) if self._is_enabled() else None
        try:
            yield
        finally:
            if timer is not None:
                timer.cancel()

    def _end_turn(self, call: Call) -> None:
        self._running.discard(call)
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

    async def _wait(self, call: Call) -> None:
        try:
            async with asyncio.timeout(self._timeout_s):
                await call.may_start.wait()
        except TimeoutError:
            text = "The model's server is busy with other long chats. Retry, or raise"
            raise ApiError(503, "overloaded", f"{text} --upstream-timeout-s.", None, "5") from None
