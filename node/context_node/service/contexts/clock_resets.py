"""Repairs the future timestamps that a wrong clock has left in a shard."""

import asyncio
from contextlib import suppress
from dataclasses import dataclass, field

from context_node.admission.scheduler import gather_all, next_slice
from context_node.cluster.replication.replica import Replica
from context_node.cluster.replication.shards import SYSTEM_SHARD
from context_node.service.lookups import stored_replica
from context_node.service.routing import On, Operations, write
from context_node.state.api.errors import ContextNotFound, Unprocessable, accepted
from context_node.state.shard.clock_resets import SKEW_MS, is_ahead
from context_node.state.shard.commands import ResetClock, ResetTimes
from context_node.state.shard.context import Context, read_meta
from context_windows.window.items import timestamp

CONTEXTS_PER_CALL = 2_000
CONTEXTS_AT_ONCE = 50


@dataclass(kw_only=True, eq=False)
class ClockResets(Operations):
    """Repairs the timestamps that a node wrote while its clock was ahead, by resetting them to the
    present. See `state.shard.clock_resets`."""

    _turn: asyncio.Lock = field(default_factory=asyncio.Lock)
    """Lets this node scan only one shard at a time for future timestamps, to limit memory use."""

    def check_shard(self, shard: int) -> None:
        """Raises `Unprocessable` unless the cluster has this shard."""
        if shard >= self.shards.count and shard != SYSTEM_SHARD:
            raise Unprocessable(f"There is no shard {shard}.", shard=shard)

    @write(On.SHARD_LEADER)
    async def reset_clock(self, shard: int, confirmed_ms: int) -> int:
        """Repair a shard after a node's clock ran ahead, by moving timestamps from the future back
        to the present. Handles up to `CONTEXTS_PER_CALL` contexts and returns their number, so call
        it until it returns 0.

        As a safety check, the caller passes its own time as `confirmed_ms`. Raises `Unprocessable`
        if the node's clock disagrees.
        """
        replica = await stored_replica(self.shards, shard)
        replica.machine.check_serves()
        now_ms = self.now_ms()
        if abs(confirmed_ms - now_ms) > SKEW_MS:
            raise Unprocessable(
                f"The caller's clock says {timestamp(confirmed_ms)}, and the node's"
                f" {timestamp(now_ms)}. Correct the wrong one first."
            )
        if replica.machine.clock_ms > now_ms + SKEW_MS:
            accepted(await replica.propose(ResetClock(now_ms)))
        async with self._turn:
            ids = await self._find_ahead(replica)

        async def reset(context_id: str) -> None:
            with suppress(ContextNotFound):
                accepted(await replica.propose(ResetTimes(context_id, self.now_ms(), self.rules)))

        for first in range(0, len(ids), CONTEXTS_AT_ONCE):
            await gather_all(map(reset, ids[first : first + CONTEXTS_AT_ONCE]))
        return len(ids)

    async def _find_ahead(self, replica: Replica) -> list[str]:
        ahead: dict[str, None] = {}
        async for stored in replica.scan():
            meta = stored.meta if isinstance(stored, Context) else read_meta(stored.record)
            if is_ahead(meta, self.now_ms()):
                ahead[stored.id] = None
                if len(ahead) == CONTEXTS_PER_CALL:
                    break
            await next_slice()
        return list(ahead)
