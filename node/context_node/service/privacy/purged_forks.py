"""The operations by which a purged fork of release 0.6 or earlier hands its source on to its forks.

See `state/apply/earlier_sources.py`. `Closings` runs the tasks. Until one has ended, a search for
forks reads the task in place of the purged fork.
"""

from dataclasses import dataclass

from context_node.service.feature_level import FeatureLevel
from context_node.service.lookups import find_context
from context_node.service.routing import On, Operations, read, write
from context_node.state.api.ancestry import ANCESTRY_LEVEL, EarlierSource
from context_node.state.api.errors import accepted
from context_node.state.shard.commands import AddSources
from context_node.state.shard.fork_sources import ForkTask


@dataclass(kw_only=True, eq=False)
class PurgedForks(Operations):
    """Call these from feature level 7 on."""

    feature_level: FeatureLevel

    @read(On.SHARD_REPLICA)
    async def purged_forks_in_shard(self, shard: int) -> list[ForkTask]:
        """Return a shard's tasks that have sources to hand on."""
        replica = await self.shards.current(shard)
        return [task for task in replica.machine.fork_tasks.values() if task.earlier_sources]

    @write(On.SHARD_LEADER)
    async def add_sources(self, fork_id: str, uid: str, sources: list[EarlierSource]) -> None:
        """Record sources in a fork, unless it has them. Raises `ContextNotFound`."""
        await self.feature_level.require(ANCESTRY_LEVEL, "Records of forks")
        replica, fork = await find_context(self.shards, fork_id)
        if not {*sources} <= {*fork.meta.ancestry.earlier_sources}:
            command = AddSources(fork_id, self.now_ms(), self.rules, uid, tuple(sources))
            accepted(await replica.propose(command))
