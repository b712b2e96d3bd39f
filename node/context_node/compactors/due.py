"""The contexts of this node's shards that wait for a compactor outside.

A context joins when an append lifts its window above the trigger, and when this node becomes the
leader of its shard. The compactor checks it again: this list may have too many contexts, but never
too few.
"""

import asyncio
from collections.abc import Iterator
from dataclasses import dataclass

from context_node.contexts.compaction.compactors import Compactor
from context_node.contexts.compaction.plan import Plan, is_above_trigger, resolve_ratios
from context_node.contexts.shard.context import Context, messages_budget, read_meta
from context_node.contexts.shard.policies import strategy_for
from context_node.contexts.shard.shard_state import Event
from context_node.replication.replica import Replica
from context_node.replication.shard_directory import ShardDirectory
from context_node.storage.errors import StorageError

WATCH_S = 0.5
"""Interval between checks for new leaderships."""

SCANNED_AT_ONCE = 200
"""Number of contexts that a new leader examines before other tasks run."""

Key = tuple[int, str]
"""Shard and id of a context."""


@dataclass(slots=True)
class Due:
    """A waiting context."""

    is_for_worker: bool
    """Whether a worker of the user takes it, not this node."""
    at_ms: int = 0
    """It is not looked at before this time."""
    seen_version: int = -1
    """The version at which it had nothing to replace."""
    address: str = ""
    """The endpoint that it waits for, because others use all its slots."""


def find_compactor(replica: Replica, context: Context, plan: Plan) -> Compactor | None:
    """The compactor that shortens a context. A deleted policy has none, so that its model or
    webhook gets no more messages."""
    policy = replica.machine.policies.get(context.meta.config.policy.ref or "")
    return None if policy is not None and policy.record.deleted else plan.strategy.compactor


class DueContexts:
    """Call `note` for every event; `run` looks for new leaderships until it is cancelled."""

    def __init__(self, shards: ShardDirectory) -> None:
        self._shards = shards
        self._due: dict[Key, Due] = {}
        self._terms: dict[int, int] = {}
        """By shard, the term in which this node leads it and has examined it."""
        self._changed = asyncio.Event()

    def __len__(self) -> int:
        return len(self._due)

    def note(self, replica: Replica, event: Event) -> None:
        """Look at the context of an event. Cheap, because it is called for every message."""
        context = replica.machine.contexts.get(event.context_id)
        if context is None:
            # After a purge, the next context with this id must not wait for the old one's run.
            self.drop((replica.shard, event.context_id))
            if event.kind == "restored":
                self._terms.pop(replica.shard, None)  # examine the shard again
            return
        if event.compacted and (due := self._due.get((replica.shard, context.id))) is not None:
            due.at_ms = 0  # a run may have ended
        # After a change of the configuration there is no plan yet.
        has_compactor = context.plan is not None and context.plan.strategy.compactor is not None
        is_new = event.kind == "configured" and context.meta.config.policy.ref is not None
        if has_compactor or is_new:
            self._find(replica, context)

    def _find(self, replica: Replica, context: Context) -> None:
        key = replica.shard, context.id
        if key in self._due or not replica.leads:
            return
        plan = context.plan or replica.machine.live_plan(context, 1 << 62)
        compactor = find_compactor(replica, context, plan)
        if compactor is not None and is_above_trigger(context.window, plan):
            self.add(key, is_for_worker=compactor.is_worker)

    def add(self, key: Key, *, is_for_worker: bool) -> None:
        """Look at a context at once."""
        self._due[key] = Due(is_for_worker)
        self.wake()

    def drop(self, key: Key) -> None:
        """The context needs no compaction now."""
        self._due.pop(key, None)

    def get(self, key: Key) -> Due | None:
        return self._due.get(key)

    def ready(self, now_ms: int, *, is_for_worker: bool) -> Iterator[Key]:
        """The contexts to look at now, the longest waiting ones first."""
        for key, due in list(self._due.items()):
            if due.is_for_worker == is_for_worker and due.at_ms <= now_ms:
                yield key

    def next_for(self, address: str) -> None:
        """A slot at an endpoint is free: look at the context that has waited for it longest."""
        for due in self._due.values():
            if due.address == address:
                due.address, due.at_ms = "", 0
                break

    def wake(self) -> None:
        """End every `changed`."""
        self._changed.set()
        self._changed = asyncio.Event()

    async def changed(self, timeout_s: float) -> None:
        """Wait until a context joins, at most `timeout_s`."""
        try:
            async with asyncio.timeout(timeout_s):
                await self._changed.wait()
        except TimeoutError:
            pass

    async def run(self) -> None:
        """Examine each shard once when this node begins to lead it, until cancelled."""
        while True:
            led = {one.shard: one for one in self._shards.all() if one.leads}
            for shard in self._terms.keys() - led.keys():
                del self._terms[shard]
                for key in [key for key in self._due if key[0] == shard]:
                    self.drop(key)
            for shard, replica in led.items():
                term = replica.group.term
                if self._terms.get(shard) != term and replica.applied_term == term:
                    self._terms[shard] = term
                    try:
                        await self._scan(replica)
                    except StorageError:
                        self._terms.pop(shard, None)  # try again, unless the replica is gone
            await asyncio.sleep(WATCH_S)

    async def _scan(self, replica: Replica) -> None:
        machine = replica.machine
        names = {
            name
            for name, policy in machine.policies.items()
            if policy.users and policy.strategy.compactor and not policy.record.deleted
        }
        if not names:
            return
        for index, context in enumerate(list(machine.contexts.values()), 1):
            if context.meta.config.policy.ref in names:
                self._find(replica, context)
            if index % SCANNED_AT_ONCE == 0:
                await asyncio.sleep(0)
        after = ""
        while rows := replica.store.list_contexts(after=after, limit=SCANNED_AT_ONCE):
            for row in rows:
                config = (meta := read_meta(row.record)).config
                if row.id in machine.contexts or config.policy.ref not in names:
                    continue
                strategy = strategy_for(config.policy, machine.policies)
                # A necessary condition, which needs no window.
                is_above = (
                    meta.window.tokens
                    > messages_budget(meta)
                    * resolve_ratios(config.trigger_ratio, config.target_ratio, strategy).trigger
                )
                if strategy.compactor is not None and is_above:
                    self.add((replica.shard, row.id), is_for_worker=strategy.compactor.is_worker)
            after = rows[-1].id
            await asyncio.sleep(0)
