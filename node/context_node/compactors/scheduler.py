"""Runs of compactors outside the state machine: one at a time for a context.

A run reserves its range in the shard's log, so that no other node begins it too. Its result is
written by `Writes.compact` like a rewrite by hand: for the range, and only if it was not
rewritten since.
"""

import asyncio
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import ParamSpec, TypeVar, cast

from context_node.compactors.due import Due, DueContexts, Key, find_compactor
from context_node.contexts.api.errors import ApiError, accepted
from context_node.contexts.api.results import Begun
from context_node.contexts.compaction.compactors import Compactor, next_run_ms
from context_node.contexts.compaction.plan import Plan, is_above_trigger
from context_node.contexts.compaction.selection import Choice, choose_range, items_in
from context_node.contexts.shard.commands import BeginRun, FailRun, Rules
from context_node.contexts.shard.context import ACTIVE, Context
from context_node.contexts.window.items import Item
from context_node.replication.replica import Replica
from context_node.replication.replica_store import ReplicaStore

P = ParamSpec("P")
T = TypeVar("T")

AGAIN_MS = 1_000
"""Pause before a context is looked at again that has nothing to replace or refused a run."""

ERROR_CHARS_MAX = 500
"""Maximum length of an error that a context shows. A part of it may come from the endpoint."""

ITEMS_AT_ONCE = 100
"""Number of items that are examined without a thread. It takes up to 0.5 ms, and for a few items
the change to a thread and back costs more than the work."""

TURN_S = 0.05
"""Longest time that an entry for a run waits for appends whose fsync it can share."""

WRITE_MS = 5_000
"""Time to write a result that came at the last moment."""

FAILURE_MS = 15 * 60_000
"""Time for which a failure counts after its context has stopped waiting. Other waiting contexts try
again sooner, and renew it."""


@dataclass(frozen=True, slots=True)
class CompactorRun:
    """A range that one compactor must replace until `until_ms`."""

    key: Key
    name: str
    """Unique in the cluster; the same for every attempt to deliver this run."""
    number: int
    policy: str
    compactor: Compactor
    covers: tuple[int, int]
    version: int
    """The result is valid if no message of the range was rewritten after this version."""
    incarnation: int
    """Of the context. A later one with the same id must not get the result."""
    until_ms: int
    tokens: int
    """What the range costs in the window."""
    result_tokens_max: int
    prefix: bytes
    """The system messages at the beginning of the window as a JSON array. They stay."""
    messages: bytes
    """The messages of the range as a JSON array."""
    model: str
    """The context's model, or an empty text."""
    tokenizer: str
    failures: int
    """Failed runs of the context since the last success."""

    @property
    def context_id(self) -> str:
        return self.key[1]


@dataclass(frozen=True, slots=True)
class Failure:
    """The last failure of a policy's runs on this node."""

    at_ms: int
    text: str
    key: Key
    compactor: Compactor


class Scheduler:
    """Begins and fails runs on the shards that this node leads."""

    def __init__(self, store: ReplicaStore, rules: Rules, now_ms: Callable[[], int]) -> None:
        self.due = DueContexts(store.shards)
        self._errors: dict[str, Failure] = {}
        """By policy, if its last run on this node failed."""
        self._store = store
        self._shards = store.shards
        self._rules = rules
        self._now_ms = now_ms

    def errors(self) -> dict[str, str]:
        """By policy, why the last run on this node failed. Failures with earlier settings of the
        policy do not count."""
        found = {}
        for name, error in self._errors.items():
            is_waiting = self.due.get(error.key) is not None
            if (is_waiting or error.at_ms > self._now_ms() - FAILURE_MS) and any(
                policy.strategy.compactor == error.compactor
                for replica in self._shards.all()
                if (policy := replica.machine.policies.get(name)) and not policy.record.deleted
            ):
                found[name] = error.text
        return found

    def ready_for_workers(self) -> Iterator[Key]:
        """The contexts that wait for a worker of the user."""
        return self.due.ready(self._now_ms(), is_for_worker=True)

    async def turn(self) -> None:
        """Wait until an entry for a run hardly delays the appends."""
        await self._store.next_batch(TURN_S)

    async def begin(
        self,
        key: Key,
        pause_ms: Callable[[Compactor], int] = lambda _: 0,
        *,
        is_deferrable: bool = False,
    ) -> CompactorRun | None:
        """Reserve the range of a waiting context that must be replaced next. None if there is
        nothing to do now. `pause_ms` returns the time until the compactor may be used; 0 for
        now. With `is_deferrable` the reservation waits for its `turn`."""
        due = self.due.get(key)
        replica = self._shards.held(key[0])
        if due is None or replica is None or not replica.leads:
            self.due.drop(key)
            return None
        now_ms = self._time(replica)
        due.at_ms, due.address = now_ms + AGAIN_MS, ""
        found = self._ready(replica, key, due, now_ms, pause_ms)
        if found is None:
            return None
        context, plan, compactor = found
        version = context.meta.version
        # Items never change, but the window gets more of them.
        window = context.window.copy()
        choice = await _examined(
            window.items, choose_range, window, plan, compactor.max_tokens, context.meta.last_seq
        )
        if choice is None:
            if due.seen_version == version:
                self.due.drop(key)
            due.seen_version = version
            return None
        if is_deferrable:
            await self.turn()
            now_ms = self._time(replica)
        until_ms = now_ms + round(compactor.timeout_s * 1000) + WRITE_MS
        command = BeginRun(
            key[1], now_ms, self._rules, choice[:2], until_ms, compactor.runs_per_hour
        )
        try:
            begun = cast(Begun, accepted(await replica.propose(command)))
        except ApiError:
            return None
        due.at_ms = until_ms
        run = await self._read(replica, key, begun, choice, compactor, until_ms)
        if run is not None and not (run.tokens and self._has_compactor(replica, key, compactor)):
            # An append has evicted all of them since, or the policy was changed or deleted.
            await self.fail(run, "", 0)
            return None
        return run

    def _ready(
        self,
        replica: Replica,
        key: Key,
        due: Due,
        now_ms: int,
        pause_ms: Callable[[Compactor], int],
    ) -> tuple[Context, Plan, Compactor] | None:
        """The context with its plan and compactor, if a run may begin now. Otherwise sets the time
        of the next look."""
        context = replica.context(key[1])
        if context is None or context.meta.status != ACTIVE:
            self.due.drop(key)
            return None
        plan = replica.machine.live_plan(context, self._rules.window_items_max)
        compactor = find_compactor(replica, context, plan)
        if compactor is None or not is_above_trigger(context.window, plan):
            self.due.drop(key)
            return None
        next_ms = next_run_ms(context.meta.window.run, now_ms, compactor.runs_per_hour)
        if next_ms > now_ms:
            due.at_ms = next_ms
        elif compactor.is_worker != due.is_for_worker:
            due.is_for_worker, due.at_ms = compactor.is_worker, 0
        elif pause := pause_ms(compactor):
            due.at_ms = now_ms + pause
        else:
            return context, plan, compactor
        return None

    def _has_compactor(self, replica: Replica, key: Key, compactor: Compactor) -> bool:
        """Whether this compactor may still get the messages of a context."""
        context = replica.context(key[1])
        if context is None:
            return False
        plan = replica.machine.live_plan(context, self._rules.window_items_max)
        return find_compactor(replica, context, plan) == compactor

    def _time(self, replica: Replica) -> int:
        """The present time, but not before that of the shard's newest command: another leader's
        clock may have been ahead."""
        return max(self._now_ms(), replica.machine.clock_ms)

    async def _read(
        self,
        replica: Replica,
        key: Key,
        begun: Begun,
        choice: Choice,
        compactor: Compactor,
        until_ms: int,
    ) -> CompactorRun | None:
        """The run with its messages as they are now: an append may have evicted some of them."""
        context = replica.context(key[1])
        if context is None:
            return None
        meta = context.meta
        run = CompactorRun(
            key,
            f"run_{key[0]}_{meta.incarnation}_{begun.number}",
            begun.number,
            meta.config.policy.ref or "",
            compactor,
            (choice.first, choice.last),
            meta.version,
            meta.incarnation,
            until_ms,
            0,
            choice.result_tokens_max,
            b"[]",
            b"[]",
            meta.config.model,
            meta.config.tokenizer,
            0 if meta.window.run is None else meta.window.run.failures,
        )
        items = list(context.window.items)
        return await _examined(items, _with_messages, run, items, meta.last_seq)

    async def fail(
        self, run: CompactorRun, error: str, retry_in_ms: int, *, blames_policy: bool = False
    ) -> None:
        """Note that a run has no result. The context shows `error`, a sentence without contents of
        messages. So does the policy, with `blames_policy`."""
        error = error[:ERROR_CHARS_MAX]
        if blames_policy:
            self._errors[run.policy] = Failure(self._now_ms(), error, run.key, run.compactor)
        replica = self._shards.held(run.key[0])
        if replica is None or not replica.leads:
            return  # The run ends at its deadline.
        context = replica.context(run.context_id)
        if context is None or context.meta.incarnation != run.incarnation:
            return  # The context was purged. Another one may have its id, with runs of its own.
        now_ms = self._time(replica)
        if (due := self.due.get(run.key)) is not None:
            due.at_ms = now_ms + retry_in_ms
        command = FailRun(
            run.context_id, now_ms, self._rules, run.number, error, now_ms + retry_in_ms
        )
        with suppress(ApiError):
            accepted(await replica.propose(command))

    def finish(self, run: CompactorRun) -> None:
        """The result is written. Look at the context again: it may need another run."""
        self._errors.pop(run.policy, None)
        if self.due.get(run.key) is not None:
            self.due.add(run.key, is_for_worker=run.compactor.is_worker)


async def _examined(
    items: Sequence[Item], work: Callable[P, T], *args: P.args, **kwargs: P.kwargs
) -> T:
    """The result of `work`, which examines these items: in a thread if there are many."""
    if len(items) <= ITEMS_AT_ONCE:
        return work(*args, **kwargs)
    return await asyncio.to_thread(work, *args, **kwargs)


def _with_messages(run: CompactorRun, items: Sequence[Item], last_seq: int) -> CompactorRun:
    kept, inside = items_in(items, *run.covers, last_seq)
    tokens = sum(item.tokens for item in inside)
    return replace(run, tokens=tokens, prefix=_as_array(kept), messages=_as_array(inside))


def _as_array(items: Sequence[Item]) -> bytes:
    return b"[%b]" % b",".join([item.body for item in items])
