"""Sums the contexts, messages and bytes under id prefixes over all shards."""

import asyncio
from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property

from context_node.admission.scheduler import next_slice
from context_node.contexts.api.errors import ApiError
from context_node.contexts.api.views import Totals
from context_node.replication.replica import Replica
from context_node.replication.shard_directory import ShardDirectory
from context_node.service.base.routing import On, OperationRouter, read
from context_node.storage.errors import StorageError

NODE_TIMEOUT_S = 0.5
"""Maximum wait for another node. Writes with a storage limit wait as long."""

ShardTotals = dict[int, tuple[int, list[Totals]]]
"""By shard: the applied index of a replica, and its totals for each prefix."""


@dataclass(kw_only=True, eq=False)
class TotalsReads:
    """The operations on totals."""

    shards: ShardDirectory
    router: OperationRouter | None

    @cached_property
    def _known_totals(self) -> dict[str, dict[int, tuple[int, Totals]]]:
        """By prefix and shard: the highest applied index that this node has seen, with its
        totals."""
        return {}

    async def totals(self, prefixes: list[str]) -> list[Totals]:
        """The totals for each prefix, with all acknowledged writes.

        A shard whose leader does not respond counts as in this node's replica, or else as it last
        did, so that its failure does not stop the writes to other shards."""
        others = [] if self.router is None else self.router.other_leaders()
        found = await asyncio.gather(*(self._ask_for_totals(node, prefixes) for node in others))
        replicas = [one for one in self.shards.replicas() if not any(one.shard in f for f in found)]
        for shards in (*found, await self._read_totals(replicas, prefixes)):
            for shard, (index, totals) in shards.items():
                for prefix, one in zip(prefixes, totals, strict=True):
                    known = self._known_totals.setdefault(prefix, {})
                    if shard not in known or known[shard][0] <= index:
                        known[shard] = index, one
        return [
            sum((one for _, one in self._known_totals.get(prefix, {}).values()), Totals())
            for prefix in prefixes
        ]

    @read(On.NODE)
    async def totals_on(self, node: int, prefixes: list[str]) -> ShardTotals:
        """The totals of the shards that one node leads."""
        return await self._read_totals(
            [one for one in self.shards.replicas() if one.leads], prefixes
        )

    async def _ask_for_totals(self, node: int, prefixes: list[str]) -> ShardTotals:
        with suppress(ApiError, TimeoutError):
            async with asyncio.timeout(NODE_TIMEOUT_S):
                return await self.totals_on(node, prefixes)
        return {}

    async def _read_totals(self, replicas: list[Replica], prefixes: list[str]) -> ShardTotals:
        found = {}
        for replica in replicas:
            if replica.is_healthy and not replica.is_installing:
                with suppress(StorageError):
                    found[replica.shard] = replica.applied_index, replica.totals(prefixes)
            await next_slice()
        return found
