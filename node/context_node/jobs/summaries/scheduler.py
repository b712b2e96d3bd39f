"""Decides which contexts need a summary, and which of their messages to summarize.

A context is queued when its window outgrows the policy's threshold. When a shard gets a new leader,
that node scans the shard to rebuild the queue, so no context is missed.

Each attempt to summarize is recorded in the Raft log, so that no other node repeats it. A summary
is discarded if the original messages changed while it was being written.
"""

import asyncio
from collections.abc import Awaitable, Callable, Container, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import cast

import msgspec

from context_node.admission.scheduler import in_thread_if, next_slice
from context_node.base.timers import coalesced
from context_node.cluster.replication.replica import Replica
from context_node.cluster.replication.replica_store import ReplicaStore
from context_node.cluster.replication.shard_directory import ShardDirectory
from context_node.state.api.context_keys import ContextKey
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
from context_node.state.shard.learned_limits import has_trial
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

WATCH_S = 1.0
"""Interval between checks for shards that this node has begun to lead."""

Key = tuple[int, str]
"""Identifies a context as (shard number, context id)."""


@dataclass(slots=True)
class Due:
    """The scheduler's record of one context that is waiting to be summarized."""

    at_ms: int = 0
    """The earliest time (Unix ms) at which to try summarizing this context."""
    seen_version: int = -1
    """The context's version at the last check that found nothing to summarize, or -1.

    The context stays queued until two checks see the same version. Otherwise, a message that
    arrived during a check could be missed.
    """
    address: str = ""
    """If summarizing this context has to wait because a model server or webhook is busy, this is
    that server's address. Otherwise it is empty."""
    tenant: str | None = None
    """The context's tenant, for fair scheduling. None until it is looked up."""


def find_compactor(replica: Replica, context: Context, plan: Plan) -> Compactor | None:
    """Return the settings of the model or webhook that shortens a context's window. Returns None if
    the context's policy uses neither, or has been deleted."""
    policy = replica.machine.policies.get(context.meta.config.policy.ref or "")
    # Once a policy is deleted, its endpoint must get no more messages.
    return None if policy is not None and policy.record.deleted else plan.strategy.compactor


def needs_run(context: Context, plan: Plan) -> bool:
    """Return whether a context needs a summary: its window has grown beyond the policy's threshold,
    or has dropped messages that are not summarized yet."""
    return bool(context.meta.window.unsummarized) or is_above_trigger(context.window, plan)


class DueContexts:
    """The queue of contexts whose windows need summarizing.

    Call `note` whenever a context changes. Also start `run` as a background task. Whenever this
    node becomes a shard's leader, that task queues the shard's outstanding work.
    """

    def __init__(self, shards: ShardDirectory) -> None:
        self._shards = shards
        self._due: dict[Key, Due] = {}
        self._terms: dict[int, int] = {}
        """For each shard that this node leads, the Raft term in which it was last scanned for
        contexts that need a summary. A new term causes a new scan."""
        self._changed = asyncio.Event()

    def __len__(self) -> int:
        return len(self._due)

    def note(self, replica: Replica, event: Event) -> None:
        """Queue a changed context if it now needs a summary. This must be cheap, because it runs
        for every message."""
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
        """Queue a context for a summary. If it is already queued but postponed, make it due now."""
        self._due[key] = Due()
        self.wake()

    def drop(self, key: Key) -> None:
        """Remove a context from the queue of those waiting for a summary."""
        self._due.pop(key, None)

    def get(self, key: Key) -> Due | None:
        return self._due.get(key)

    def ready(self, now_ms: int, full: Container[str]) -> Iterator[tuple[Key, Due]]:
        """Yield the queued contexts that may be summarized now, longest waiting first.

        `full` holds the addresses of the summary models and webhooks that are too busy to take
        another call.
        """
        for key, due in self._due.copy().items():
            # A context that was postponed for a busy server may go as soon as that server has room.
            is_ready = due.at_ms <= now_ms or (due.address and due.address not in full)
            if is_ready:
                yield key, due

    def wake(self) -> None:
        """Wake the tasks that are waiting to start a summary. Called when a context is queued or a
        running summary ends."""
        self._changed.set()
        self._changed = asyncio.Event()

    async def changed(self, timeout_s: float) -> None:
        """Wait up to `timeout_s` seconds for the scheduler to have new work: a context needs a
        summary, or a summarizer call has ended."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._changed.wait()

    async def run(self) -> None:
        """Whenever this node becomes a shard's leader, scan the shard for contexts that need a
        summary. Runs until cancelled."""
        while True:
            led = {one.shard: one for one in self._shards.all() if one.leads}
            for shard in self._terms.keys() - led.keys():
                del self._terms[shard]
                for key in [key for key in self._due if key[0] == shard]:
                    self.drop(key)
            for shard, replica in led.items():
                term = replica.group.term
                # A new leader's state is current only once it has applied an entry of its own term.
                if self._terms.get(shard) != term and replica.applied_term == term:
                    self._terms[shard] = term
                    try:
                        await self._scan(replica)
                    except StorageError:
                        self._terms.pop(shard, None)  # try again, unless the replica is gone
            await asyncio.sleep(coalesced(WATCH_S))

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


# --- runs ----------------------------------------------------------------------------------------

TRIAL_PAUSE_MS = 5_000
"""How long a summary waits at a time while a lower budget is on trial after a refusal."""

AGAIN_MS = 1_000
"""Milliseconds before the scheduler looks at a queued context again if its summary could not be
started."""

ERROR_CHARS_MAX = 500
"""Length to which the error of a failed summary is truncated before it is stored with the context.
Part of the text may come from an external server."""

ITEMS_AT_ONCE = 100
"""When summarizing a window with more messages than this, prepare the model's input in a thread. A
smaller window blocks the event loop for at most 0.5 ms."""

TURN_S = 0.05
"""How many seconds the summary scheduler may delay a write to the Raft log, in the hope of sharing
an fsync with a client's write."""

WRITE_MS = 5_000
"""Milliseconds allowed for storing a summary, on top of the model's timeout. An attempt that
exceeds both is presumed dead, and another may start."""

FAILURE_MS = 15 * 60_000
"""Milliseconds for which a policy's status keeps reporting a failed attempt to summarize a chat.
The error stays longer if a retry is still pending."""

MESSAGES_PER_READ = 8

ReadMessages = Callable[[Replica, Context, list[Range]], Awaitable[list[StoredMessage]]]
"""A function that reads a context's stored messages in the given seq ranges. It raises an
`ApiError` on failure."""


class CompactorRun(msgspec.Struct, frozen=True, kw_only=True):
    """One attempt to have a model or a webhook summarize part of a window.

    `covers` is the first and last seq to summarize. `version` is the window's version when the
    messages were read. If they change during the attempt, the summary is discarded.
    """

    key: Key
    name: str
    """A cluster-wide unique id for this attempt to summarize messages. It is the idempotency key
    for storing the result. If the policy calls a webhook, it is also sent as the `webhook-id`
    header."""
    number: int
    compactor: Compactor
    failures: int
    """How many attempts to summarize this context have failed in a row. It determines the delay
    before a retry."""
    context_id: str
    policy: str
    covers: tuple[int, int]
    version: int
    incarnation: int
    used_tokens: int
    """The total tokens of the messages that this run is to summarize."""
    max_tokens: int
    """The token limit for the text that will replace a window's old messages, whether a
    summarization model or a webhook writes it."""
    tokenizer: str
    model: str
    messages: bytes
    """The messages to be summarized, as a JSON array."""


@dataclass(frozen=True, slots=True)
class Failure:
    """The last error that this node got from the model or webhook that writes a policy's
    summaries."""

    at_ms: int
    text: str
    key: Key
    compactor: Compactor


class Scheduler:
    """Decides which messages to summarize, for the shards that this node leads. It also writes to
    the Raft log when a summary starts or fails."""

    def __init__(
        self, store: ReplicaStore, rules: Rules, now_ms: Callable[[], int], read: ReadMessages
    ) -> None:
        self.due = DueContexts(store.shards)
        self._errors: dict[str, Failure] = {}
        """The latest error from each policy's summarizing model or webhook, by policy name. A
        successful call removes the entry."""
        self._store = store
        self._shards = store.shards
        self._rules = rules
        self._read = read
        self._now_ms = now_ms

    def errors(self) -> dict[str, str]:
        """Return the recent errors of summarizing models and webhooks on this node, by policy name.
        An error is left out if the policy's model or webhook settings have changed since."""
        found = {}
        for name, error in self._errors.items():
            is_waiting = self.due.get(error.key) is not None
            is_recent = is_waiting or error.at_ms > self._now_ms() - FAILURE_MS
            if is_recent and self.is_current(name, error.compactor):
                found[name] = error.text
        return found

    def is_current(self, name: str, compactor: Compactor) -> bool:
        """Return whether the policy `name` still exists, and still has these model or webhook
        settings."""
        return any(
            policy.strategy.compactor == compactor
            for replica in self._shards.all()
            if (policy := replica.machine.policies.get(name)) and not policy.record.deleted
        )

    async def turn(self) -> None:
        """Wait briefly for the node's next batch of disk writes. Call this before saving a summary,
        so that it can share the batch's fsync."""
        await self._store.next_batch(TURN_S)

    async def begin(
        self, key: Key, pause_ms: Callable[[Compactor, bool], int]
    ) -> CompactorRun | None:
        """Choose the next messages to summarize in a context, and record the attempt in the Raft
        log. Returns the job to run, or None if no summary is due or it cannot start now.

        Args:
            key: (shard, context id).
            pause_ms: Returns how long to postpone the job, or 0. It is given the settings
                of the model or webhook, and whether the last attempt left an error.
        """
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
        if choice is not None and meta.has_withheld(choice.first, choice.last):
            choice = None  # The next turn's guard has to pass them first.
        if choice is None:
            # Drop the context only if it is unchanged since the last check. An append during the
            # awaits above would not have queued it again.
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
        return run if await self._confirm(replica, run) else None

    async def _confirm(self, replica: Replica, run: CompactorRun) -> bool:
        """Return whether the messages chosen for a summary may still be sent to the model or
        webhook.

        If the messages or the policy have changed meanwhile, the attempt is cancelled. This keeps a
        message that was just erased from being sent out.
        """
        current = replica.find(ContextKey(run.context_id, run.incarnation))
        if current is None:
            return False
        is_stale = current.was_rewritten_since(run.version, *run.covers)  # as by an erasure
        plan = replica.plan(current, self._rules)
        if is_stale or find_compactor(replica, current, plan) != run.compactor:
            await self.fail(run, "", 0)
            return False
        return True

    async def _read_evicted(
        self, replica: Replica, context: Context, plan: Plan, window: Window
    ) -> tuple[int, list[Item]]:
        """Fetch the oldest messages that left the window without being summarized, so that the next
        summary can include them. Reads at most about one window's worth.

        Returns `(seq at which that summary starts, messages)`, or `(0, [])` if there are no such
        messages or the read fails.
        """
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
                    # Stopping before a tool result would separate it from its call.
                    is_tool_result = any(part.kind == RESULT for part in item.parts)
                    if is_above_trigger(found, plan) and not is_tool_result:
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
        """Check whether a context that is waiting for a summary can get one now.

        If so, return (context, window settings, summarizer settings). Otherwise postpone the
        context or remove it from the queue, and return None.
        """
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
        next_ms = next_run_ms(run, compactor.runs_per_hour)
        if next_ms > now_ms:
            due.at_ms = next_ms
        elif has_trial(context.meta.config, now_ms):
            # A summary would stay even if the lower budget is taken back.
            due.at_ms = now_ms + TRIAL_PAUSE_MS
        elif pause := pause_ms(compactor, bool(run and run.error)):
            due.at_ms = now_ms + pause
        else:
            return context, plan, compactor
        return None

    def _time(self, replica: Replica) -> int:
        """Return the current time in Unix milliseconds, or the time of the shard's latest write if
        that is later. A previous leader's clock may have been ahead of ours."""
        return max(self._now_ms(), replica.machine.clock_ms)

    async def fail(
        self, run: CompactorRun, error: str, retry_in_ms: int, *, blames_policy: bool = False
    ) -> None:
        """Record that an attempt to summarize a chat failed, and when to retry.

        Clients see `error` as a warning, so it must not quote any messages. Set `blames_policy` to
        show the error in the status of the chat's policy too.
        """
        error = error[:ERROR_CHARS_MAX]
        if blames_policy:
            self._errors[run.policy] = Failure(self._now_ms(), error, run.key, run.compactor)
        replica = self._shards.held(run.key[0])
        if replica is None or not replica.leads:
            return  # The run ends at its deadline.
        context = replica.find(ContextKey(run.context_id, run.incarnation))
        if context is None:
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
        """Add the tokens spent on a summary to the tenant's daily usage, and to the account of the
        newest turn. `billed` holds the `usage` objects from the model's responses.

        Nothing is recorded if this node no longer leads the chat's shard.
        """
        replica = self._shards.held(run.key[0])
        if replica is None or not isinstance(run.compactor, Summarize):
            return
        context = replica.find(ContextKey(run.context_id, run.incarnation))
        turn = None if context is None else context.meta.turn
        bill = None if turn is None else turn.bill
        for counts in [read_usage(each) for each in billed if isinstance(each, dict)]:
            bounded = [min(count, COUNT_MAX) for count in counts]
            usage = TokenUsage(run.compactor.model[:MODEL_CHARACTERS_MAX], *bounded)
            charge = Charge(0, Payer(tenant), usage, purpose="summary")
            with suppress(ApiError):
                accepted(await replica.propose(NoteUsage(self._now_ms(), charge, bill=bill)))

    def finish(self, run: CompactorRun) -> None:
        """Record that a summary succeeded: clear the policy's last error, and queue the context
        again in case its window is still too full."""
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
    """Collect the messages and settings for one call to a summarizing model or webhook.

    `choice` says which of the messages in `items` to summarize. `number` is the call's serial
    number within its context.
    """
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
    """Return the input for a summary, as (JSON array of messages, total tokens).

    `items` is the whole window, plus any dropped messages that were fetched for this summary.
    `choice` is the range to summarize. `last_seq` is the context's newest seq.
    """
    inside = items_in(items, choice.first, choice.last, last_seq)
    messages = b"[%b]" % b",".join([item.body for item in inside])
    return messages, sum(item.tokens for item in inside)
