"""Enforces the storage limits of API keys, by telling each write how many bytes it may add.

A key's contexts share an id prefix and are spread over all shards. A node measures their total
size, and then adds the writes that it admits. It does not see other nodes' writes, so it measures
again soon. The shard's leader makes the final check (`Replica.propose`), because only the leader
knows how much a write adds and whether it is a retry.

Invariant: a body is refused only by a measurement that began after the write arrived. So a purge
frees its space at once, on every node.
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
"""How long a measurement of an API key's stored bytes stays valid."""
UNMEASURED_SHARE = 0.01
"""Share of a storage limit that may be written before the node measures the usage again."""
WRITE_BYTES = 1024
"""Estimated storage that a write takes in addition to its body."""
RECOUNTS_MAX = 20
RECOUNT_PAUSE_S = 0.1
"""A write may exceed a storage limit only because other writes in progress have reserved space. It
is then checked again at this interval, up to `RECOUNTS_MAX` times."""

Reserve = Callable[[int], Awaitable[None]]
"""A function to call with the real size of a request's body, once that is known. It corrects the
space that the request has reserved under its API key's storage limit."""


@dataclass(slots=True)
class _Usage:
    """This node's estimate of the bytes stored in the contexts with one id prefix."""

    measured_bytes: int = 0
    measured_at_s: float = -math.inf
    """When this node last began to measure the stored bytes, in monotonic seconds."""
    written_bytes: int = 0
    """Estimated size of the writes that have ended since the last measurement."""
    writing_bytes: int = 0
    """Bytes reserved by the writes in progress."""
    measuring: asyncio.Lock = field(default_factory=asyncio.Lock)

    def room_bytes(self, limit: int) -> int:
        return limit - self.measured_bytes - self.written_bytes - self.writing_bytes


class StorageLimits:
    """Enforces API keys' storage limits on one node. `measure` returns the bytes that the cluster
    stores under an id prefix, and `clock` returns monotonic seconds."""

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
        """Reserve storage for a write while the block runs. The block may raise
        `StorageLimitExceeded`.

        `body_bytes` is the announced size of the body. If the body comes later or is compressed,
        pass its real size to the yielded function. Otherwise many requests could count on the same
        free space.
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

    def expire(self, prefix: str) -> None:
        """Make the next write measure again how many bytes the contexts with this id prefix store.
        Call this after a write that stored more than its request body, because the running estimate
        counts only bodies."""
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
