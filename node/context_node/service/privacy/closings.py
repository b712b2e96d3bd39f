"""Makes the owner's public forks private when their source is deleted, and undoes that at its
restore.

The entry that deletes, purges or restores a context leaves a task in its shard. The request waits
for that task, and the shard's leader repeats it until all shards have done their part. So a link
also closes if the client gives up, and after an expiry, which has no client. The purge of
an older fork uses the same task to hand its source on (`purged_forks.py`).
"""

import asyncio
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import batched
from weakref import WeakValueDictionary

import msgspec
from msgspec.structs import replace

from context_node.admission.scheduler import gather_all
from context_node.base.timers import coalesced
from context_node.cluster.replication.replica import Replica
from context_node.service.feature_level import FeatureLevel
from context_node.service.lookups import Tenants, find_context, pause
from context_node.service.older_data import forks as older_forks
from context_node.service.positions import find_positions, metas_with_term, present_terms
from context_node.service.privacy.descendants import SEARCHES_MAX, Descendant, Descendants, Failure
from context_node.service.routing import On, Operations, read, write
from context_node.state.api.ancestry import ANCESTRY_LEVEL
from context_node.state.api.errors import (
    ApiError,
    ContextNotFound,
    OutcomeUnknown,
    Unavailable,
    accepted,
)
from context_node.state.api.requests import ListContexts
from context_node.state.apply.closed_forks import closures_after
from context_node.state.shard.commands import CloseFork, EndForkTasks
from context_node.state.shard.context import root_flag
from context_node.state.shard.fork_sources import ForkSource, ForkTask
from context_node.state.shard.index_terms import WIDE, problem_term
from context_node.state.shard.list_filter import ListFilter
from context_node.storage.errors import StorageError

FINISH_S = 2.0
"""The pause between attempts at the tasks that no request has finished."""

TASKS_AT_ONCE = 200

UNFINISHED = (
    "The change was made, but the context's public forks follow only when all shards are available."
    " To wait for that, send the request again."
)

Wanted = Callable[[ForkTask], bool]


@dataclass(kw_only=True, eq=False)
class Closings(Operations):
    """The operations that carry out a shard's `fork_tasks`."""

    descendants: Descendants
    tenants: Tenants
    feature_level: FeatureLevel
    _locks: WeakValueDictionary[str, asyncio.Lock] = field(default_factory=WeakValueDictionary)
    """The tasks of one context run in order, and never twice at once."""
    _is_due: asyncio.Event = field(default_factory=asyncio.Event)

    def wake(self) -> None:
        """Begin the next round of `keep_finishing` now, for tasks that no request waits for."""
        self._is_due.set()

    async def keep_finishing(self) -> None:
        """Repeat the unfinished tasks of the shards that this node leads, until cancelled."""
        while True:
            with suppress(TimeoutError):
                await asyncio.wait_for(self._is_due.wait(), coalesced(FINISH_S))
            self._is_due.clear()
            for replica in self.shards.all():
                if replica.machine.fork_tasks and replica.leads:
                    with suppress(ApiError):  # The next round or leader repeats it.
                        await self.finish(replica, lambda _: True)

    async def finish_under(self, prefix: str) -> None:
        """Finish the tasks of all contexts whose ids begin with `prefix`, in all shards."""
        shards = range(self.shards.count)
        await gather_all(self.finish_fork_tasks(shard, prefix) for shard in shards)

    @write(On.SHARD_LEADER)
    async def finish_fork_tasks(self, shard: int, prefix: str) -> None:
        """As `finish_under`, in one shard."""
        replica = await self.shards.current(shard)
        await self.finish(replica, lambda task: task.source.id.startswith(prefix))

    async def finish(self, replica: Replica, is_wanted: Wanted) -> None:
        """Finish some tasks of a shard that this node leads. Raises `OutcomeUnknown` after trying
        all, if one remains."""
        due = [
            (index, task) for index, task in replica.machine.fork_tasks.items() if is_wanted(task)
        ]
        failures: list[Failure] = []
        for some in batched(due, TASKS_AT_ONCE, strict=False):
            try:
                await self._finish(replica, dict(some))
            except (ApiError, StorageError) as error:
                failures.append(error)
        if failures:
            raise OutcomeUnknown(UNFINISHED, retry_after_s=1) from failures[0]

    async def _finish(self, replica: Replica, due: Mapping[int, ForkTask]) -> None:
        await self.feature_level.require(ANCESTRY_LEVEL, "Closed forks")
        sources, forked, failures = [task.source for task in due.values()], set[str](), []

        async def ask(shard: int) -> None:
            try:
                forked.update(await self.forked_in_shard(shard, sources))
            except (ApiError, StorageError) as error:
                failures.append(error)

        # Most contexts have no forks, and one call to each shard shows that for all of them.
        await gather_all(map(ask, range(self.shards.count)))
        if not failures:
            await self._end(
                replica, [at for at, task in due.items() if task.source.id not in forked]
            )
        for context_id in sorted(forked):
            try:
                await self._run_tasks(replica, context_id)
            except (ApiError, StorageError) as error:
                failures.append(error)
        if failures:
            raise failures[0]

    async def _run_tasks(self, replica: Replica, context_id: str) -> None:
        """Run all tasks of a context, and end them if none has failed."""
        async with self._locks.setdefault(context_id, asyncio.Lock()):
            tasks = replica.machine.fork_tasks.items()
            own = {index: task for index, task in tasks if task.source.id == context_id}
            reaches = [
                await self.descendants.for_each_own_of(
                    task.source, task.prefix, partial(self._change, task)
                )
                for task in own.values()
                if task.prefix is not None
            ]
            for reach in reaches:
                reach.require_complete()
            for task in own.values():
                if task.earlier_sources:
                    await self._hand_on(task)
            await self._end(replica, own)

    async def _hand_on(self, task: ForkTask) -> None:
        """Record the sources of a purged fork in its nearest forks."""
        tenant, add = self.tenants.of(task.source.id), self.descendants.purged_forks.add_sources
        for _ in range(SEARCHES_MAX):
            with suppress(ContextNotFound):  # That fork's own forks are now the nearest.
                for fork in await self.descendants.nearest_forks(task.source, tenant):
                    sources = [
                        replace(each, seq=min(each.seq, fork.last_seq))
                        for each in task.earlier_sources
                    ]
                    await add(fork.id, fork.uid, sources)
                return
        raise Unavailable("Its forks keep being purged.")

    async def _change(self, task: ForkTask, fork: Descendant) -> None:
        await self.close_fork(fork.id, fork.uid, task)

    async def _end(self, replica: Replica, indexes: Collection[int]) -> None:
        if indexes:
            accepted(await replica.propose(EndForkTasks(self.now_ms(), tuple(indexes))))

    @write(On.SHARD_LEADER)
    async def close_fork(self, fork_id: str, uid: str, task: ForkTask) -> None:
        """Close or reopen one fork, unless it needs no change. Raises `ContextNotFound`."""
        await self.feature_level.require(ANCESTRY_LEVEL, "Closed forks")
        replica, fork = await find_context(self.shards, fork_id)
        command = CloseFork(fork_id, self.now_ms(), self.rules, uid, task.closure, task.closes)
        if closures_after(fork.meta, command) != fork.meta.ancestry.closed_by:
            accepted(await replica.propose(command))

    @read(On.SHARD_REPLICA)
    async def forked_in_shard(self, shard: int, sources: list[ForkSource]) -> set[str]:
        """Return the ids of those contexts that may have a fork in this shard."""
        replica = await self.shards.current(shard)
        replica.machine.check_serves()
        roots = {source.root_id: problem_term(root_flag(source.root_id)) for source in sources}
        older = {source.id: older_forks.term(source.id) for source in sources}
        # Without a pause between these two, a copy is either unfinished or in the index.
        found = {load.source_id for load in replica.machine.uploads.values()}
        tasks = replica.machine.fork_tasks.values()
        found |= {source.id for task in tasks for source in task.earlier_sources}
        present = present_terms(replica, {*roots.values(), *older.values(), WIDE})
        found |= {id for id, term in older.items() if term in present}
        if WIDE in present:  # These contexts have too many fields for the index.
            async for meta in metas_with_term(replica, WIDE):
                found.add(older_forks.source_id(msgspec.json.decode(meta.metadata)) or "")
        for source in sources:
            if source.id not in found and roots[source.root_id] in present:
                family = ListContexts("", "any", ancestor=(source.root_id, source.id))
                if await find_positions(replica, ListFilter(family), None, 1):
                    found.add(source.id)
                await pause(replica)
        return found & older.keys()
