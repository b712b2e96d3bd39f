"""Tells each write of a key with a storage limit how much room it has.

The size of a prefix is spread over all shards. A node measures it, and then adds the writes that it
admits. It does not see those of other nodes, so it measures again soon. The shard's leader compares
the room with the command (`Replica.propose`): only it knows what a write adds, or that it is a
retry.

Invariant: a write whose body does not fit has been compared with a measurement that began after the
write arrived. So a purge frees its room at once, on every node.
"""

import asyncio
import math
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field

from context_node.admission.scheduler import Admitted
from context_node.state.api.errors import StorageLimitExceeded

MEASURED_FOR_S = 1.0
"""Age at which a measurement is repeated."""
UNMEASURED_SHARE = 0.01
"""Share of the limit that a node admits between two measurements."""
WRITE_BYTES = 1024
"""What a write counts without its body until the next measurement."""
RECOUNTS_MAX = 20
RECOUNT_PAUSE_S = 0.1
"""How often, and after how long, a write that fits only without those in progress asks again."""

Reserve = Callable[[int], Awaitable[None]]
"""Gives a request its room again, for a body of this size."""


@dataclass(slots=True)
class _Usage:
    """What this node knows about the size of one prefix."""

    measured_bytes: int = 0
    measured_at_s: float = -math.inf
    """When the measurement began."""
    written_bytes: int = 0
    """Of the writes that have ended since."""
    writing_bytes: int = 0
    """Of the writes in progress."""
    measuring: asyncio.Lock = field(default_factory=asyncio.Lock)

    def room_bytes(self, limit: int) -> int:
        return limit - self.measured_bytes - self.written_bytes - self.writing_bytes


class StorageLimits:
    """The storage limits of one node. `measure` returns the size of a prefix in the cluster, and
    `clock` monotonic seconds."""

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
        """Hold this around a write. `body_bytes` is the announced size of its body. If the body
        comes later or is compressed, pass its real size to the yielded function: otherwise many
        requests could wait with the same room. The block may raise `StorageLimitExceeded`."""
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

    def expire(self, prefix: str) -> None:
        """Measure before the next write, because one has added more than its body."""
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
            usage.written_bytes -= written_bytes

    def _is_known_to_fit(self, usage: _Usage, limit: int, size: int) -> bool:
        return (
            self._clock() - usage.measured_at_s < MEASURED_FOR_S
            and usage.written_bytes < UNMEASURED_SHARE * limit
            and size <= usage.room_bytes(limit)
        )
