"""Shows what a rewrite or a policy would do to a window. Writes nothing."""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from threading import Event

import msgspec
from msgspec import UNSET

from context_node.contexts.api.errors import Overloaded, accepted
from context_node.contexts.api.requests import Compact, PreviewPolicy
from context_node.contexts.api.views import PolicyPreview, TrialResult, WindowChange
from context_node.contexts.apply.machine import Machine
from context_node.contexts.compaction.fitting import Replay
from context_node.contexts.compaction.plan import Plan
from context_node.contexts.render import render_window, window_metadata
from context_node.contexts.shard.branches import Branch
from context_node.contexts.shard.commands import (
    PutConfig,
    RebuildWindow,
    RewriteWindow,
    Rules,
    StoredMessage,
)
from context_node.contexts.shard.context import (
    Config,
    Context,
    calibration,
    extra_tokens,
    opening_tokens,
)
from context_node.contexts.shard.policies import changed_config, first_config
from context_node.contexts.shard.prepared_messages import PreparedMessage
from context_node.contexts.shard.shard_state import ShardState, not_found
from context_node.contexts.window.items import (
    LIVE,
    SUMMARY,
    SYSTEM_ROLES,
    Info,
    Item,
    info_decoder,
    live_item,
)
from context_node.contexts.window.preambles import NO_PREAMBLE, Preamble
from context_node.contexts.window.ranges import Range, merged, without
from context_node.contexts.window.window import Window
from context_node.replication.replica import Replica
from context_node.replication.shard_directory import ShardDirectory
from context_node.service.base.history import HistoryReader
from context_node.service.base.models import model_members
from context_node.service.base.preambles import count_preamble
from context_node.service.base.preparation import MessagePreparer
from context_node.service.base.proposals import Proposer
from context_node.service.base.routing import On, OperationRouter, read
from context_node.service.contexts.writes import Writes
from context_node.service.windows.sources import present_source

REPLAYED_MAX = 10_000
"""Maximum number of messages that a policy is tried on, the newest of a conversation."""

REPLAYED_BYTES_MAX = 32 << 20
MESSAGES_PER_READ = 200

REPLAY_S = 20.0
"""Longest time for a replay. Thousands of tool results without a call would take minutes."""


@dataclass(kw_only=True, eq=False)
class Previews:
    """The operations that only show an effect."""

    writes: Writes
    shards: ShardDirectory
    router: OperationRouter | None
    histories: HistoryReader
    proposer: Proposer
    preparer: MessagePreparer
    rules: Rules

    @cached_property
    def _replays(self) -> asyncio.Semaphore:
        """One replay at a time: each needs a processor, and all messages in memory."""
        return asyncio.Semaphore(1)

    @read(On.SHARD_LEADER)
    async def preview_compact(
        self, context_id: str, request: Compact, has_window: bool
    ) -> WindowChange:
        """What `Writes.compact` would do now; with `has_window` also the new window. Raises what it
        would raise."""
        attempt = partial(self._preview_compact, context_id, request, has_window)
        return await self.proposer.repeat(context_id, attempt)

    async def _preview_compact(
        self, context_id: str, request: Compact, has_window: bool
    ) -> WindowChange:
        replica, command = await self.writes.rewrite_command(context_id, request)
        context = replica.context(context_id)
        if context is None:
            raise not_found(context_id)
        after = _tried(replica.machine, context, command)
        meta = after.meta
        old, new = _messages(context.window.items), _messages(after.window.items)
        source = present_source(replica, after, self.rules.window_items_max)
        return WindowChange(
            version=context.meta.version,
            tokens_before=max(0, context.window.tokens + extra_tokens(meta)),
            tokens_after=max(0, after.window.tokens + extra_tokens(meta)),
            leaves=without(old, new),
            returns=without(new, old),
            window=source.render() if has_window else UNSET,
        )

    @read(On.SHARD_LEADER)
    async def preview_policy(self, context_id: str, request: PreviewPolicy) -> PolicyPreview:
        """Replay a conversation under its present settings and under those of the request. With
        messages in the request, `context_id` may be any: every shard has the named policies. Then
        the present settings are those of a new context. Raises `Overloaded` after `REPLAY_S`."""
        try:
            async with asyncio.timeout(REPLAY_S), self._replays:
                return await self._preview_policy(context_id, request)
        except TimeoutError:
            raise Overloaded(
                "The replay takes too long, or others are in progress; retry, or give fewer"
                " messages.",
                retry_after_s=REPLAY_S,
            ) from None

    async def _preview_policy(self, context_id: str, request: PreviewPolicy) -> PolicyPreview:
        command = self.writes.put_command(context_id, request.settings)
        replica = self.shards.replica_for(context_id)
        await replica.read_barrier()
        state = replica.machine
        error, own = 0, NO_PREAMBLE
        if request.messages:
            now = first_config(
                PutConfig(context_id, 0, self.rules, command.defaults), state.policies
            )
            new = first_config(command, state.policies)
            prepared_messages = await self.preparer.make(
                request.messages, new.tokenizer, model=new.model
            )
            items = _to_items(prepared_messages)
        else:
            context = replica.context(context_id)
            if context is None:
                raise not_found(context_id)
            now = context.meta.config
            new = changed_config(now, command, state.policies)
            error, own = calibration(context.meta), context.preamble
            items = await self._newest(replica, context)
        trials = []
        has_ended = Event()
        try:
            for config in (now, new):
                preamble = await _preamble(state, config, own)
                extra = preamble.sizes.tokens + opening_tokens(config) + error
                budget = config.token_budget - extra
                plan = state.build_plan(config, budget, self.rules.window_items_max)
                shown = request.has_window
                trials.append(
                    await asyncio.to_thread(
                        _trial, items, plan, config, preamble, extra, shown, has_ended.is_set
                    )
                )
        finally:
            has_ended.set()  # A thread does not end with the task that waits for it.
        first, last = (items[0].seq, items[-1].seq) if items else (1, 0)
        return PolicyPreview(first, last, *trials)

    async def _newest(self, replica: Replica, context: Context) -> list[Item]:
        """The newest messages of the active branch, as they would join a window."""
        await replica.stored()
        pinned = {item.seq for item in context.window.items if item.pinned}
        rows: list[StoredMessage] = []
        end, size = context.meta.head_seq + 1, 0
        newest = Branch(context.meta.branch.before(end, REPLAYED_MAX))
        while size < REPLAYED_BYTES_MAX and (ranges := newest.before(end, MESSAGES_PER_READ)):
            found = await self.histories.stored_ranges(replica, context, ranges)
            if not found:
                raise not_found(context.id)  # it was purged during the read
            rows[:0] = found
            size += sum(len(row.body) for row in found)
            end = ranges[0][0]
        return [
            live_item(row.seq, row.body, info_decoder.decode(row.info), row.seq in pinned)
            for row in rows
        ]


async def _preamble(state: ShardState, config: Config, own: Preamble) -> Preamble:
    """The instructions and tools that a context would have with this configuration."""
    policy = state.policies.get(config.policy.ref or "")
    preamble = own.over(NO_PREAMBLE if policy is None else policy.record.preamble)
    return msgspec.structs.replace(preamble, sizes=await count_preamble(preamble, config.tokenizer))


def _tried(state: ShardState, context: Context, command: RewriteWindow | RebuildWindow) -> Context:
    """The context as the command would leave it. Changes nothing in `state`. Raises the `ApiError`
    with which the command would be refused now."""
    window = context.window
    copy = Context(
        context.id,
        context.ordinal,
        context.meta.copy(),
        Window(
            stable_seq=window.stable_seq,
            stable_count=window.stable_count,
            rewritten_version=window.rewritten_version,
            forced=window.forced,
        ),
        list(context.rewritten),
        context.rewritten_floor,
        preamble=context.preamble,
    )
    copy.window.replace_items(window.items)
    scratch = Machine(clock_ms=state.clock_ms)
    scratch.contexts[context.id] = copy
    scratch.policies = state.policies
    accepted(scratch.apply(0, msgspec.structs.replace(command, key=None))[0])
    return copy


def _to_items(prepared_messages: Sequence[PreparedMessage]) -> list[Item]:
    """Messages that are in no history, as they would join a window."""
    items = []
    is_beginning = True
    for seq, prepared in enumerate(prepared_messages, 1):
        is_prompt = is_beginning and prepared.role in SYSTEM_ROLES
        is_beginning = is_prompt or (
            is_beginning and all(mark.is_unseen() for mark in prepared.parts)
        )
        info = Info(prepared.role, prepared.tokens, prepared.parts, seq, is_prompt)
        items.append(
            live_item(seq, b'{"seq":%d,%b}' % (seq, prepared.fields), info, prepared.pinned)
        )
    return items


def _trial(
    items: Sequence[Item],
    plan: Plan,
    config: Config,
    preamble: Preamble,
    extra: int,
    has_window: bool,
    is_stopped: Callable[[], bool],
) -> TrialResult:
    replay = Replay(items, plan, is_stopped)
    last_seq = items[-1].seq if items else 0
    metadata = window_metadata(
        replay.window,
        plan,
        version=0,
        last_seq=last_seq,
        tokenizer=config.tokenizer,
        about_model=model_members(config),
        extra_tokens=extra,
        preamble=preamble,
    )
    leaves = without(_messages(items), _messages(replay.window.items))
    covered = merged(
        (item.seq, item.to_seq) for item in replay.window.items if item.kind == SUMMARY
    )
    return TrialResult(
        used_tokens=metadata.used_tokens,
        over_budget=metadata.over_budget,
        leaves=leaves,
        summarized=without(leaves, without(leaves, covered)),
        window=render_window(metadata, replay.window.items, preamble) if has_window else UNSET,
        rewrites=replay.rewrites,
        stable_share=round(replay.cached_tokens / max(1, replay.sent_tokens), 3),
    )


def _messages(items: Iterable[Item]) -> list[Range]:
    """The messages of a window, as ascending ranges."""
    return merged((item.seq, item.seq) for item in items if item.kind == LIVE)
