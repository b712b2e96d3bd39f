"""Gives the users' own workers the ranges that they must replace (`compactors/leases.py`)."""

import asyncio
from contextlib import suppress
from dataclasses import dataclass

from msgspec.structs import replace

from context_node.compactors.leases import Leases, is_full
from context_node.contexts.api.errors import ApiError
from context_node.contexts.api.requests import TakeRanges
from context_node.contexts.api.views import TakenRange
from context_node.service.base.routing import On, OperationRouter, write

OTHERS_S = 0.5
"""Interval at which a waiting worker's request asks the other nodes."""


@dataclass(kw_only=True, eq=False)
class Workers:
    """The operations of workers."""

    router: OperationRouter | None
    leases: Leases

    async def take_ranges(self, request: TakeRanges) -> list[TakenRange]:
        """At most `request.limit` ranges, from the leaders of all shards. Waits up to
        `request.wait_s` for the first one."""
        loop = asyncio.get_running_loop()
        until_s = loop.time() + request.wait_s
        while True:
            taken = await self.leases.take(request)
            for node in [] if self.router is None else self.router.other_leaders():
                if is_full(taken, request.limit):
                    break
                with suppress(ApiError):  # its ranges wait for the next call
                    remaining = replace(request, limit=request.limit - len(taken))
                    taken += await self.take_ranges_on(node, remaining)
            left_s = until_s - loop.time()
            if taken or left_s <= 0:
                return taken
            await self.leases.changed(min(left_s, OTHERS_S))

    @write(On.NODE)
    async def take_ranges_on(self, node: int, request: TakeRanges) -> list[TakenRange]:
        """The ranges of the shards that one node leads, without waiting."""
        return await self.leases.take(request)
