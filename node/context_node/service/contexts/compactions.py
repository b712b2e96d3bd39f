"""Compacts windows on request, and previews what a policy would do to a conversation."""

import asyncio
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from threading import Event
from typing import cast

import msgspec
from msgspec import UNSET
from msgspec.structs import replace

from context_node.admission.scheduler import in_slices, next_slice, reserve_memory
from context_node.cluster.replication.local_history import ROWS_PER_QUERY
from context_node.cluster.replication.replica import Replica
from context_node.service.contexts.writes import Writes
from context_node.service.lookups import (
    find_with_memory,
    model_members,
    require_context,
)
from context_node.service.preparation import MessagePreparer, count_preamble, tools_in_force
from context_node.service.routing import On, Operations, read, write
from context_node.service.windows.loader import WindowLoader
from context_node.service.windows.rendering import Variant
from context_node.state.api.errors import Overloaded, Unprocessable, accepted
from context_node.state.api.requests import Compact, PreviewPolicy
from context_node.state.api.results import Rewritten
from context_node.state.api.views import PolicyPreview, TrialResult
from context_node.state.apply.checks import conflict, model_basis, window_basis
from context_node.state.apply.switches import pinned_seqs
from context_node.state.render import window_metadata
from context_node.state.shard.branches import Branch
from context_node.state.shard.commands import (
    PutConfig,
    RebuildWindow,
    RewriteWindow,
    StoredMessage,
    key_use,
)
from context_node.state.shard.context import (
    Config,
    Context,
    calibration,
    opening_tokens,
)
from context_node.state.shard.policies import changed_configs, first_config
from context_node.state.shard.shard_state import ShardState
from context_node.state.window.stored_items import info_decoder
from context_node.state.window.trials import Trial
from context_windows.compaction.plan import WINDOW_BYTES_MAX, Plan
from context_windows.formats import PARTS
from context_windows.formats.rules.media_rules import unix_s
from context_windows.messages.file_stubs import file_keys
from context_windows.messages.parts import encode_json, shown_part
from context_windows.preparation.histories import History
from context_windows.preparation.new_messages import NewMessage
from context_windows.preparation.prepared_messages import PreparedMessage
from context_windows.window.items import SYSTEM_ROLES, Item, MessageItem
from context_windows.window.preambles import NO_PREAMBLE, Preamble
from context_windows.window.ranges import Range, merged, without
from context_windows.window.synthetic_items import SummaryItem

REPLAYED_MAX = 10_000
"""A policy is previewed by replaying a chat under it. This is the maximum number of messages to
replay, counted from the newest."""

REPLAYED_BYTES_MAX = WINDOW_BYTES_MAX // 2
"""The maximum bytes of chat history to use when previewing a policy. This is half the maximum
window size, because a preview may return two windows to compare."""

REPLAY_S = 20.0
"""The time limit for replaying a conversation to preview a policy. Unusual chats, such as one with
thousands of unmatched tool results, would otherwise take minutes."""


@dataclass(kw_only=True, eq=False)
class Compactions(Operations):
    """The operations that shrink a window at a client's request, or show what a different policy
    would do to it."""

    writes: Writes
    loader: WindowLoader
    preparer: MessagePreparer
    _replays: asyncio.Semaphore = field(default_factory=asyncio.Semaphore)
    """Limits the node to one trial of a policy at a time. A trial replays a chat to show what the
    policy would do, which occupies a core and holds the messages in memory."""

    @write(On.SHARD_LEADER)
    async def compact(self, context_id: str, request: Compact) -> Rewritten:
        """Compact a window as the client asks: replace some or all of its messages with the
        client's own, such as a summary. With `request.rebuild`, rebuild the window from the history
        instead."""

        async def attempt() -> Rewritten:
            replica, command = await self._rewrite_command(context_id, request)
            # A turn may have made its own branch the active one for a moment.
            self.write_locks.check_not_kept(context_id)
            return cast(Rewritten, accepted(await replica.propose(command)))

        async with self.writes.withdrawing(context_id):  # It may hide messages.
            return await self.write_locks.repeat(context_id, attempt)

    async def _rewrite_command(
        self, context_id: str, request: Compact
    ) -> tuple[Replica, RewriteWindow | RebuildWindow]:
        """Build the Raft command that compacts a window as a client has requested. Returns (this
        node's replica of the context's shard, command)."""
        replica, context = await find_with_memory(self.shards, context_id)
        if request.rebuild:
            return replica, await self._rebuild_command(replica, context, request)
        messages = [
            replace(message, parts=[shown_part(part) for part in message.parts])
            for message in request.replacement
        ]
        if request.covers is not None:
            # A range never includes the system messages at the beginning, so a system message in
            # the replacement stands for user messages.
            messages = [
                replace(message, role="user") if message.role in SYSTEM_ROLES else message
                for message in messages
            ]
        config = context.meta.config
        tools = tools_in_force(replica, config, context.preamble.tools)
        prepared_messages = await self.preparer.make(
            messages, config.tokenizer, model=config.model, tools=tools
        )
        _check_replaced_files(context, request, prepared_messages)
        digests = b"".join(prepared.digest for prepared in prepared_messages)
        key = key_use(
            request.key,
            encode_json(
                [request.covers, request.through_seq, request.if_version, request.replace_system]
            )
            + digests,
        )
        command = RewriteWindow(
            context_id=context_id,
            at_ms=self.now_ms(),
            rules=self.rules,
            replacement=prepared_messages,
            covers=request.covers,
            through_seq=request.through_seq,
            if_version=request.if_version,
            key=key,
            replace_system=request.replace_system,
            basis=model_basis(config),
        )
        # Last, because the context may be purged while the messages are counted.
        present = require_context(replica, context_id)
        if request.if_incarnation not in (None, present.meta.incarnation):
            raise conflict(present, "The context was purged, and another one has its id now.")
        return replica, command

    async def _rebuild_command(
        self, replica: Replica, context: Context, request: Compact
    ) -> RebuildWindow:
        # Fix the range now, because more messages may arrive while the archive is read. It excludes
        # streaming messages, which may change before the command is applied.
        basis, through_seq = window_basis(context), context.meta.sealed_seq
        sealed = Branch(context.meta.visible().between(1, through_seq))
        messages = await self.loader.newest(replica, context, sealed)
        key = key_use(request.key, encode_json(["rebuild", request.if_version]))
        return RebuildWindow(
            context_id=context.id,
            at_ms=self.now_ms(),
            rules=self.rules,
            messages=tuple(messages),
            through_seq=through_seq,
            if_version=request.if_version,
            key=key,
            basis=basis,
        )

    @read(On.SHARD_LEADER)
    async def preview_policy(self, context_id: str, request: PreviewPolicy) -> PolicyPreview:
        """Preview how new settings would change a chat's window, without saving anything.

        The chat is replayed with both the current and the new settings. Raises `Overloaded` if the
        replay takes too long.

        If the request has sample messages, they are replayed instead of the chat. The new settings
        are then compared with the defaults, and `context_id` only selects the shard that does the
        work.
        """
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
        command = self.writes.settings.command(context_id, request.settings)
        replica = self.shards.replica_for(context_id)
        await replica.read_barrier()
        state = replica.machine
        error, own, messages = 0, NO_PREAMBLE, dict(enumerate(request.messages, 1))
        if messages:
            now = first_config(
                PutConfig(context_id, 0, self.rules, command.defaults), state.policies
            )
            new = first_config(command, state.policies)
        else:
            await reserve_memory(require_context(replica, context_id).meta.history.size_bytes)
            context = require_context(replica, context_id)
            now = context.meta.config
            new, _ = changed_configs(context.meta, command, state.policies)
            error, own = calibration(context.meta), context.preamble
            messages = await self._newest(replica, context)
        trials = []
        has_ended = Event()
        try:
            given = Preamble(request.settings.instructions or b"", request.settings.tools or b"")
            variant = Variant(request.format or PARTS) if request.has_window else None
            for config, set_here in ((now, own), (new, given.over(own))):
                preamble = await _preamble(state, config, set_here)
                extra = preamble.sizes.tokens + opening_tokens(config) + error
                budget = config.token_budget - extra
                plan = state.build_plan(config, budget, replica.rules_in_force(self.rules))
                counting = config.tokenizer, False, config.model, plan.strategy, preamble.tools
                prepared = await self.preparer.make([*messages.values()], *counting)
                history = History(prepared.__getitem__, [*messages])
                trial = partial(_trial, history, plan, config, preamble, extra, variant)
                trials.append(await asyncio.to_thread(trial, is_stopped=has_ended.is_set))
        finally:
            has_ended.set()  # A thread does not end with the task that waits for it.
        return PolicyPreview(min(messages, default=1), max(messages, default=0), *trials)

    async def _newest(self, replica: Replica, context: Context) -> dict[int, NewMessage]:
        """Load a chat's newest messages, keyed by seq, in order to simulate what a proposed policy
        would do with them."""
        pinned = pinned_seqs(context.window_extents())
        rows: list[StoredMessage] = []
        end, size = context.meta.head_seq + 1, 0
        newest = Branch(context.meta.visible().before(end, REPLAYED_MAX))
        while size < REPLAYED_BYTES_MAX and (ranges := newest.before(end, ROWS_PER_QUERY)):
            found = await self.loader.histories.stored_messages(replica, context, ranges)
            rows[:0] = found
            size += sum(len(row.body) for row in found)
            end = ranges[0][0]
            await next_slice()
        while size > REPLAYED_BYTES_MAX and len(rows) > 1:
            size -= len(rows.pop(0).body)
        return dict(await in_slices((row.seq, _as_new(row, row.seq in pinned)) for row in rows))


def _check_replaced_files(
    context: Context, request: Compact, replacement: Sequence[PreparedMessage]
) -> None:
    """Check that a client's summary introduces no large attachments of its own, or raise
    `Unprocessable`.

    The summary may only reuse files from the messages that it replaces. This is because a file is
    stored only as long as a message in the chat's history refers to it.
    """
    first, last = request.covers or (1, request.through_seq or context.meta.last_seq)
    for file in (file for message in replacement for file in message.files):
        held = context.files.get(file.digest)
        seqs = held.seqs if held else ()
        if not any(first <= seq <= last and seq in context.meta.branch for seq in seqs):
            raise Unprocessable(
                "A replacement can have a large file only if a message that it replaces has it;"
                " append the file in a message.",
                field="replacement",
                sha256=file.digest.hex(),
            )


async def _preamble(state: ShardState, config: Config, own: Preamble) -> Preamble:
    """Return the system instructions and tool definitions that a context would have under `config`,
    with their token counts. Those set on the context itself (`own`) override those of its
    policy."""
    policy = state.policies.get(config.policy.ref or "")
    preamble = own.over(NO_PREAMBLE if policy is None else policy.record.preamble)
    return msgspec.structs.replace(preamble, sizes=await count_preamble(preamble, config.tokenizer))


def _as_new(row: StoredMessage, is_pinned: bool) -> NewMessage:
    """Convert a stored message back to a `NewMessage`, so that the chat can be replayed to try out
    a different policy."""
    stored, info = msgspec.json.decode(row.body), info_decoder.decode(row.info)
    # The server adds an overhead for each message, so a total without it came from the client.
    is_given = info.tokens == sum(part.tokens for part in info.parts)
    return NewMessage(
        info.role,
        stored["parts"],
        stored["metadata"],
        token_count=info.tokens if is_given else None,
        id=stored.get("id"),
        pinned=is_pinned,
        source=stored.get("source"),
        at_ms=round(1000 * unix_s(stored["inserted_at"])),
        file_key=min(file_keys([row.body]), default=""),
    )


def _trial(
    items: Sequence[Item],
    plan: Plan,
    config: Config,
    preamble: Preamble,
    extra: int,
    variant: Variant | None,
    is_stopped: Callable[[], bool],
) -> TrialResult:
    trial = Trial(items, plan, is_stopped)
    last_seq = items[-1].seq if items else 0
    metadata = window_metadata(
        trial.window,
        plan,
        version=0,
        last_seq=last_seq,
        tokenizer=config.tokenizer,
        about_model=model_members(config),
        extra_tokens=extra,
        preamble=preamble,
    )
    leaves = without(_messages(items), _messages(trial.window.items))
    covered = merged(
        (item.seq, item.to_seq) for item in trial.window.items if type(item) is SummaryItem
    )
    return TrialResult(
        used_tokens=metadata.used_tokens,
        over_budget=metadata.over_budget,
        leaves=leaves,
        summarized=without(leaves, without(leaves, covered)),
        window=variant.whole(metadata, trial.window.items, preamble) if variant else UNSET,
        rewrites=trial.rewrites,
        stable_share=round(trial.cached_tokens / max(1, trial.sent_tokens), 3),
    )


def _messages(items: Iterable[Item]) -> list[Range]:
    """Return the seqs of the original messages in a window, as ascending `(first, last)` ranges.
    Summaries and other inserted text are skipped."""
    return merged((item.seq, item.seq) for item in items if type(item) is MessageItem)
