"""Finds the contexts of this node's shards that wait for a compactor outside the state machine,
and begins their runs: one at a time for a context.

A context is due when an append lifts its window above the trigger, and when this node becomes the
leader of its shard. The compactor checks it again: the list may have too many contexts, but never
too few.

Messages that an append has evicted before they were replaced come first: a run reads them from the
history.

A run reserves its range in the shard's log, so that no other node begins it too. Its result is
written by `Writes.compact` like a rewrite by hand: for the range, and only if it was not
rewritten since.
"""

import asyncio
from collections.abc import Awaitable, Callable, Container, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import TypeVar, cast

import msgspec

from context_node.admission.scheduler import in_thread_if, next_slice
from context_node.cluster.replication.replica import Replica
from context_node.cluster.replication.replica_store import ReplicaStore
from context_node.cluster.replication.shard_directory import ShardDirectory
from context_node.state.api.errors import ApiError, accepted
from context_node.state.api.results import Begun
from context_node.state.api.usage import Payer
from context_node.state.shard.branches import Branch
from context_node.state.shard.commands import NEWEST_RULES, BeginRun, FailRun, Rules, StoredMessage
from context_node.state.shard.compactor_runs import next_run_ms
from context_node.state.shard.context import (
    ACTIVE,
    Context,
    ContextMeta,
    messages_budget,
    read_meta,
)
from context_node.state.shard.ledger import Charge, NoteUsage
from context_node.state.shard.policies import strategy_for
from context_node.state.shard.shard_state import Event
from context_node.state.window.selection import (
    Choice,
    choose_range,
    first_gap,
    items_in,
    result_tokens_max,
)
from context_node.state.window.stored_items import info_decoder
from context_node.storage.errors import StorageError
from context_windows.compaction.compactors import Compactor, Summarize
from context_windows.compaction.plan import Plan, is_above_trigger, resolve_ratios
from context_windows.compaction.shortening import shorten
from context_windows.formats.reading.usage import (
    COUNT_MAX,
    MODEL_CHARACTERS_MAX,
    TokenUsage,
    read_usage,
)
from context_windows.messages.parts import RESULT
from context_windows.window.items import Item, live_item
from context_windows.window.ranges import Range, without
from context_windows.window.window import Window

# --- contexts that wait --------------------------------------------------------------------------

WATCH_S = 0.5
"""Interval between checks for new leaderships."""

Key = tuple[int, str]
"""Shard and id of a context."""


@dataclass(slots=True)
class Due:
    """A waiting context."""

    at_ms: int = 0
    """It is not looked at before this time."""
    seen_version: int = -1
    """The version at which it had nothing to replace."""
    address: str = ""
    """The endpoint that it waits for, because others use all its slots."""
    tenant: str | None = None
    """Whose share of the slots it uses; None until the runner has asked."""


def find_compactor(replica: Replica, context: Context, plan: Plan) -> Compactor | None:
    """The compactor that shortens a context. A deleted policy has none, so that its model or
    webhook gets no more messages."""
    policy = replica.machine.policies.get(context.meta.config.policy.ref or "")
    return None if policy is not None and policy.record.deleted else plan.strategy.compactor


def needs_run(context: Context, plan: Plan) -> bool:
    """Whether a context may have messages for its compactor."""
    return bool(context.meta.window.unsummarized) or is_above_trigger(context.window, plan)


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
            elif event.kind == "clock_reset":
                for waiting in self._due.values():
                    waiting.at_ms = 0
            return
        may_have_ended = event.compacted or event.kind == "configured"
        if may_have_ended and (due := self._due.get((replica.shard, context.id))) is not None:
            due.at_ms = 0  # its run, or its wait for the next
        # After a change of the configuration there is no plan yet.
        has_compactor = context.plan is not None and context.plan.strategy.compactor is not None
        is_new = event.kind == "configured" and context.meta.config.policy.ref is not None
        if has_compactor or is_new:
            self._find(replica, context)

    def _find(self, replica: Replica, context: Context) -> None:
        key = replica.shard, context.id
        if key in self._due or not replica.leads:
            return
        plan = context.plan or replica.plan(context, NEWEST_RULES)
        compactor = find_compactor(replica, context, plan)
        if compactor is not None and needs_run(context, plan):
            self.add(key)

    def add(self, key: Key) -> None:
        """Look at a context at once."""
        self._due[key] = Due()
        self.wake()

    def drop(self, key: Key) -> None:
        """The context needs no compaction now."""
        self._due.pop(key, None)

    def get(self, key: Key) -> Due | None:
        return self._due.get(key)

    def ready(self, now_ms: int, full: Container[str]) -> Iterator[tuple[Key, Due]]:
        """The contexts to look at now, the longest waiting ones first. Those that wait for a slot
        are among them as soon as their endpoint is not `full`."""
        for key, due in self._due.copy().items():
            is_ready = due.at_ms <= now_ms or (due.address and due.address not in full)
            if is_ready:
                yield key, due

    def wake(self) -> None:
        """End every `changed`."""
        self._changed.set()
        self._changed = asyncio.Event()

    async def changed(self, timeout_s: float) -> None:
        """Wait until a context joins, at most `timeout_s`."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._changed.wait()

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
        async for stored in replica.scan():
            if isinstance(stored, Context):
                if stored.meta.config.policy.ref in names:
                    self._find(replica, stored)
            elif (config := (meta := read_meta(stored.record)).config).policy.ref in names:
                strategy = strategy_for(config.policy, machine.policies)
                ratios = resolve_ratios(config.trigger_ratio, config.target_ratio, strategy)
                # A necessary condition, which needs no window.
                is_above = meta.window.tokens > messages_budget(meta) * ratios.trigger
                if strategy.compactor is not None and (is_above or meta.window.unsummarized):
                    self.add((replica.shard, stored.id))


T = TypeVar("T")

# --- runs ----------------------------------------------------------------------------------------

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

MESSAGES_PER_READ = 8

ReadMessages = Callable[[Replica, Context, list[Range]], Awaitable[list[StoredMessage]]]
"""Reads messages of the history. Raises an `ApiError`."""


class CompactorRun(msgspec.Struct, frozen=True, kw_only=True):
    """A range that a compactor must replace. Its replacement is valid if no message of the range
    was rewritten after `version`."""

    key: Key
    name: str
    """Unique in the cluster; the same for every attempt to deliver this run."""
    number: int
    compactor: Compactor
    failures: int
    """Failed runs of the context since the last success."""
    context_id: str
    policy: str
    covers: tuple[int, int]
    version: int
    incarnation: int
    used_tokens: int
    """What the range costs in the window."""
    max_tokens: int
    """The maximum size of the replacement."""
    tokenizer: str
    model: str
    messages: bytes
    """A JSON array."""


@dataclass(frozen=True, slots=True)
class Failure:
    """The last failure of a policy's runs on this node."""

    at_ms: int
    text: str
    key: Key
    compactor: Compactor


class Scheduler:
    """Begins and fails runs on the shards that this node leads."""

    def __init__(
        self, store: ReplicaStore, rules: Rules, now_ms: Callable[[], int], read: ReadMessages
    ) -> None:
        self.due = DueContexts(store.shards)
        self._errors: dict[str, Failure] = {}
        """By policy, if its last run on this node failed."""
        self._store = store
        self._shards = store.shards
        self._rules = rules
        self._read = read
        self._now_ms = now_ms

    def errors(self) -> dict[str, str]:
        """By policy, why the last run on this node failed. Failures with earlier settings of the
        policy do not count."""
        found = {}
        for name, error in self._errors.items():
            is_waiting = self.due.get(error.key) is not None
            is_recent = is_waiting or error.at_ms > self._now_ms() - FAILURE_MS
            if is_recent and self.is_current(name, error.compactor):
                found[name] = error.text
        return found

    def is_current(self, name: str, compactor: Compactor) -> bool:
        """Whether the policy of this name still exists, and has this compactor."""
        return any(
            policy.strategy.compactor == compactor
            for replica in self._shards.all()
            if (policy := replica.machine.policies.get(name)) and not policy.record.deleted
        )

    async def turn(self) -> None:
        """Wait until an entry for a run hardly delays the appends."""
        await self._store.next_batch(TURN_S)

    async def begin(
        self, key: Key, pause_ms: Callable[[Compactor, bool], int]
    ) -> CompactorRun | None:
        """Reserve the range of a waiting context that must be replaced next. None if there is
        nothing to do now. `pause_ms` returns the time until the compactor may be used; 0 for
        now. It also gets whether the context shows an error."""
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
        await replica.load_window(context.id)
        if replica.context(context.id) is not context:  # It was purged, or read again.
            return None
        # Items never change, but the window and the record do.
        meta, window = msgspec.structs.replace(context.meta), context.window.copy()
        version, items, choice = meta.version, window.items, None
        first, evicted = await self._read_evicted(replica, context, plan, window)
        if evicted:
            last, items = max([item.seq for item in evicted]), [*items, *evicted]
            choice = Choice(first, last, 0, result_tokens_max(window, plan, compactor.max_tokens))
        elif is_above_trigger(window, plan):
            choose = partial(choose_range, window, plan, compactor.max_tokens, meta.last_seq)
            choice = await in_thread_if(len(items) > ITEMS_AT_ONCE, choose)
        if choice is None:
            if due.seen_version == version:
                self.due.drop(key)
            due.seen_version = version
            return None
        await self.turn()
        now_ms = self._time(replica)
        until_ms = now_ms + round(compactor.timeout_s * 1000) + WRITE_MS
        command = BeginRun(
            key[1], self._now_ms(), self._rules, choice[:2], until_ms, compactor.runs_per_hour
        )
        try:
            begun = cast(Begun, accepted(await replica.propose(command)))
        except ApiError:
            return None
        due.at_ms = until_ms
        run = await _read_run(key, meta, items, begun.number, choice, compactor)
        current = replica.context(key[1])
        if current is None or current.meta.incarnation != run.incarnation:
            return None
        is_stale = current.was_rewritten_since(version, *run.covers)  # as by an erasure
        plan = replica.plan(current, self._rules)
        if is_stale or find_compactor(replica, current, plan) != compactor:
            await self.fail(run, "", 0)
            return None
        return run

    async def _read_evicted(
        self, replica: Replica, context: Context, plan: Plan, window: Window
    ) -> tuple[int, list[Item]]:
        """`first_gap`, with the items of as many messages as bring a window to its trigger. No
        items if the history cannot be read."""
        if not (evicted := context.meta.window.unsummarized):
            return 0, []
        unseen = without(evicted, context.meta.visible().ranges)
        first, ranges = first_gap(window.items, without(evicted, unseen))
        if not ranges:
            return 0, []
        found, seq = Window(), 0
        try:
            while batch := Branch(ranges).after(seq, MESSAGES_PER_READ):
                for row in await self._read(replica, context, batch):
                    item, seq = live_item(row.seq, row.body, info_decoder.decode(row.info)), row.seq
                    if is_above_trigger(found, plan) and all(
                        each.kind != RESULT for each in item.parts
                    ):
                        ranges = []
                        break
                    found.join(item)
                await next_slice()
        except ApiError:
            return 0, []
        return first, shorten(found.items, range(found.count), plan.budget).applied(found.items)

    def _ready(
        self,
        replica: Replica,
        key: Key,
        due: Due,
        now_ms: int,
        pause_ms: Callable[[Compactor, bool], int],
    ) -> tuple[Context, Plan, Compactor] | None:
        """The context with its plan and compactor, if a run may begin now. Otherwise sets the time
        of the next look."""
        context = replica.context(key[1])
        if context is None or context.meta.status != ACTIVE:
            self.due.drop(key)
            return None
        plan = replica.plan(context, self._rules)
        compactor = find_compactor(replica, context, plan)
        if compactor is None or not needs_run(context, plan):
            self.due.drop(key)
            return None
        run = context.meta.window.run
        next_ms = next_run_ms(run, now_ms, compactor.runs_per_hour)
        if next_ms > now_ms:
            due.at_ms = next_ms
        elif pause := pause_ms(compactor, bool(run and run.error)):
            due.at_ms = now_ms + pause
        else:
            return context, plan, compactor
        return None

    def _time(self, replica: Replica) -> int:
        """The present time, but not before that of the shard's newest command: another leader's
        clock may have been ahead."""
        return max(self._now_ms(), replica.machine.clock_ms)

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
            run.context_id, self._now_ms(), self._rules, run.number, error, now_ms + retry_in_ms
        )
        with suppress(ApiError):
            accepted(await replica.propose(command))

    async def charge(self, run: CompactorRun, tenant: str, billed: Sequence[object]) -> None:
        """Add the `usage` of each response of a run's model to the ledger. It is lost if this node
        no longer leads the shard."""
        replica = self._shards.held(run.key[0])
        if replica is None or not isinstance(run.compactor, Summarize):
            return
        for counts in [read_usage(each) for each in billed if isinstance(each, dict)]:
            bounded = [min(count, COUNT_MAX) for count in counts]
            usage = TokenUsage(run.compactor.model[:MODEL_CHARACTERS_MAX], *bounded)
            charge = Charge(0, Payer(tenant), usage, purpose="summary")
            with suppress(ApiError):
                accepted(await replica.propose(NoteUsage(self._now_ms(), charge)))

    def finish(self, run: CompactorRun) -> None:
        """The result is written. Look at the context again: it may need another run."""
        self._errors.pop(run.policy, None)
        if self.due.get(run.key) is not None:
            self.due.add(run.key)


async def _read_run(
    key: Key,
    meta: ContextMeta,
    items: Sequence[Item],
    number: int,
    choice: Choice,
    compactor: Compactor,
) -> CompactorRun:
    """The run with the messages of its range among `items`."""
    read = partial(_read_range, items, choice, meta.last_seq)
    messages, tokens = await in_thread_if(len(items) > ITEMS_AT_ONCE, read)
    return CompactorRun(
        key=key,
        name=f"run_{key[0]}_{meta.incarnation}_{number}",
        number=number,
        compactor=compactor,
        failures=0 if meta.window.run is None else meta.window.run.failures,
        context_id=key[1],
        policy=meta.config.policy.ref or "",
        covers=(choice.first, choice.last),
        version=meta.version,
        incarnation=meta.incarnation,
        max_tokens=choice.result_tokens_max,
        tokenizer=meta.config.tokenizer,
        model=meta.config.model,
        messages=messages,
        used_tokens=tokens,
    )


def _read_range(items: Sequence[Item], choice: Choice, last_seq: int) -> tuple[bytes, int]:
    """The messages of a range as a JSON array, and what they cost."""
    inside = items_in(items, choice.first, choice.last, last_seq)
    messages = b"[%b]" % b",".join([item.body for item in inside])
    return messages, sum(item.tokens for item in inside)
