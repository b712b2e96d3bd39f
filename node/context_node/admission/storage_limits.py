"""Enforces the storage quotas of API keys.

Each node estimates a key's usage as the last measured size plus the writes that it has accepted
since. It does not see other nodes' writes, so it measures often. Before deciding that a request's
body does not fit, the node measures again, so freed space is available at once on every node.

The shard's leader makes the final check, because only the leader knows how many bytes a write
really adds, and whether it is a retry.
"""

import asyncio
import math
from collections import Counter, defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

from context_node.admission.scheduler import Admitted
from context_node.state.api.errors import StorageLimitExceeded

MEASURED_FOR_S = 1.0
"""For how many seconds a node reuses its measurement of an API key's storage usage when checking
the key's quota."""
UNMEASURED_SHARE = 0.01
"""The fraction of an API key's storage limit that may be written through a node before the node
measures the key's usage again. Between measurements, usage is estimated."""
WRITE_BYTES = 1024
"""Estimated overhead of storing one write, in bytes. It is added to the size of the request body
when checking an API key's storage limit."""
RECOUNTS_MAX = 20
RECOUNT_PAUSE_S = 0.1
"""Seconds to wait before checking again whether a write fits an API key's storage limit. Usage can
be overestimated while other writes are in progress, so a later check may succeed."""

Reserve = Callable[[int], Awaitable[None]]
"""A callback that sets how many bytes of an API key's storage quota are reserved for a write. Call
it once the size of the request body is known."""


@dataclass(slots=True)
class _Usage:
    """This node's estimate of how many bytes an API key has stored, for enforcing the key's storage
    limit. Keys that are restricted to the same context id prefix share one estimate."""

    measured_bytes: int = 0
    measured_at_s: float = -math.inf
    """When this node last started to measure an API key's storage usage, in monotonic seconds."""
    written_bytes: int = 0
    """Estimated bytes written through this node since it last measured the API key's actual storage
    usage."""
    writing_bytes: int = 0
    """Bytes of an API key's storage limit that are set aside for writes still in progress on this
    node."""
    unsaved: Counter[int] = field(default_factory=Counter)
    """Bytes of streamed text, by the second from which a measurement sees them."""
    measuring: asyncio.Lock = field(default_factory=asyncio.Lock)

    def room_bytes(self, limit: int) -> int:
        return limit - self.measured_bytes - self.written_bytes - self.writing_bytes


class StorageLimits:
    """Refuses writes on this node that would exceed an API key's storage quota.

    A quota covers all contexts whose ids start with a given prefix. `measure(prefix)` returns their
    size in bytes across the cluster. `clock` returns monotonic seconds.
    """

    def __init__(
        self, measure: Callable[[str], Awaitable[int]], clock: Callable[[], float]
    ) -> None:
        self._measure = measure
        self._clock = clock
        self._usages: defaultdict[str, _Usage] = defaultdict(_Usage)

    @asynccontextmanager
    async def write(
        self, request: Admitted, prefix: str, limit: int, body_bytes: int
    ) -> AsyncIterator[Reserve]:
        """Reserve `body_bytes` of an API key's storage quota while a write runs. The block is
        entered even if the write does not fit: it is the write itself that raises
        `StorageLimitExceeded`.

        The quota is `limit` bytes, shared by all contexts whose ids start with `prefix`.

        This context manager yields a function that resizes the reservation. Call it with the body's
        real size if the body arrives later or is compressed. Otherwise many requests could count on
        the same free space.
        """
        usage, reserved = self._usages[prefix], 0

        async def reserve(size: int) -> None:
            nonlocal reserved
            usage.writing_bytes, reserved = usage.writing_bytes - reserved, 0
            await self._measure_if_unsure(usage, prefix, limit, WRITE_BYTES + size)
            for _ in range(RECOUNTS_MAX):
                # A write in progress may be in the measurement already, and then counts twice.
                if not usage.room_bytes(limit) < size <= limit - usage.measured_bytes:
                    break
                await asyncio.sleep(RECOUNT_PAUSE_S)
                await self._measure_if_unsure(usage, prefix, limit, WRITE_BYTES + size)
            room = usage.room_bytes(limit)
            # A write that does not fit still goes to the leader, because a retry adds nothing.
            request.room_bytes, reserved = (room, size) if size <= room else (0, 0)
            usage.writing_bytes += reserved

        await reserve(body_bytes)
        is_refused = False
        try:
            yield reserve
        except StorageLimitExceeded:
            is_refused = True
            raise StorageLimitExceeded(
                f"This write does not fit: the API key may store {limit:,} bytes, and its contexts"
                f" have {usage.measured_bytes:,}. Purge contexts (DELETE with ?purge=true), or ask"
                " for a higher limit.",
                storage_bytes=limit,
                used_bytes=usage.measured_bytes,
            ) from None
        finally:
            usage.writing_bytes -= reserved
            if not is_refused:  # After other errors the write may have happened.
                usage.written_bytes += WRITE_BYTES + request.body_bytes

    async def take(self, prefix: str, limit: int, size: int, within_s: float) -> bool:
        """Count `size` bytes that the node will store within so many seconds. Returns False if they
        do not fit."""
        usage = self._usages[prefix]
        await self._measure_if_unsure(usage, prefix, limit, size)
        now_s = int(self._clock())
        usage.unsaved = Counter({at: each for at, each in usage.unsaved.items() if at >= now_s})
        if fits := size + usage.unsaved.total() <= usage.room_bytes(limit):
            usage.unsaved[now_s + math.ceil(within_s)] += size
        return fits

    def expire(self, prefix: str) -> None:
        """Force the storage usage of the tenant with this id `prefix` to be measured again.

        Between measurements, usage is estimated from the sizes of requests. Call this after a small
        request that stores a lot, such as copying a chat.
        """
        if (usage := self._usages.get(prefix)) is not None:
            usage.measured_at_s = -math.inf

    async def _measure_if_unsure(self, usage: _Usage, prefix: str, limit: int, size: int) -> None:
        if self._is_known_to_fit(usage, limit, size):
            return
        arrived_s = self._clock()
        async with usage.measuring:
            if usage.measured_at_s >= arrived_s or self._is_known_to_fit(usage, limit, size):
                return
            began_s, written_bytes = self._clock(), usage.written_bytes
            usage.measured_bytes = await self._measure(prefix)
            usage.measured_at_s = began_s
            # Writes that ended during the measurement may be missing from it, so they still count.
            usage.written_bytes -= written_bytes

    def _is_known_to_fit(self, usage: _Usage, limit: int, size: int) -> bool:
        return (
            self._clock() - usage.measured_at_s < MEASURED_FOR_S
            and usage.written_bytes < UNMEASURED_SHARE * limit
            and size <= usage.room_bytes(limit)
        )
