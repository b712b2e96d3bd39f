"""Appends messages: counts their tokens, and proposes them as one command.

Messages that a read has returned may be appended as they are. Their `parent` counts where the copy
keeps their numbering, as that of an export does. The copy of a single branch has other seqs, and is
a plain history.
"""

from collections.abc import Sequence
from contextlib import suppress
from itertools import pairwise
from typing import cast

from msgspec.structs import replace

from context_node.contexts.api.errors import InvalidRequest, MessageNotFound, VersionGone, accepted
from context_node.contexts.api.requests import Append, NewMessage
from context_node.contexts.api.results import Appended, CommandResult, ErrorResult
from context_node.contexts.shard.commands import (
    AppendMessages,
    Defaults,
    GrowMessage,
    KeyUse,
    NewHead,
    PutConfig,
)
from context_node.contexts.shard.configuration import first_config
from context_node.contexts.shard.context import Config, Context
from context_node.contexts.shard.idempotency import key_use
from context_node.contexts.shard.policies import recall_for, strategy_for
from context_node.contexts.shard.prepared_messages import PreparedMessage
from context_node.contexts.shard.shard_state import not_found
from context_node.contexts.window.items import MESSAGE_OVERHEAD_TOKENS
from context_node.contexts.window.parts import encode_json
from context_node.replication.command_needs import id_rows
from context_node.replication.replica import Replica
from context_node.service.branches import SWITCH_TRIES, Branches, find_seq, is_stale
from context_node.service.cut_counts import count_open_cuts
from context_node.service.eviction_orders import eviction_order, may_overflow
from context_node.service.models import defaults_for
from context_node.service.preambles import count_policy
from context_node.service.routing import On, write
from context_node.service.windows.past_windows import read_past_window

RETURN_TRIES = 3
"""How often a late result is appended with its call. A compaction may remove the call in
between."""


class Appends(Branches):
    """The append operation."""

    @write(On.SHARD_LEADER)
    async def append(self, context_id: str, request: Append) -> Appended:
        """Append messages to a context, all or none. Creates a missing context if `request.create`.

        Raises `ContextNotFound`, `ContextTombstoned`, `VersionConflict` for `if_version` and
        `if_seq`, `MessageNotFound` for `parent` and `replaces`,
        `IdempotencyConflict`, and `OutcomeUnknown` if they may still be appended.
        """
        return await self._append(self._shards.replica_for(context_id), context_id, request)

    async def _append(self, replica: Replica, context_id: str, request: Append) -> Appended:
        starts = _branch_starts(request.messages) if request.batch else []
        if not starts:
            return await self._append_branch(replica, context_id, request)
        # Each branch needs the window of its parent, so it is a command of its own.
        messages = request.messages
        part = replace(request, messages=messages[: starts[0]], recall=False)
        whole = await self._append_branch(replica, context_id, part)
        for start, end in pairwise([*starts, len(messages)]):
            first, parent = messages[start], messages[start].parent or 0
            if first.seq is not None:
                parent = max(0, parent + whole.last_seq + 1 - first.seq)
            key = request.key and f"{request.key} {start}"
            part = Append(messages[start:end], True, None, whole.last_seq, key=key, parent=parent)
            part = replace(part, recall=end == len(messages) and request.recall)
            result = await self._append_branch(replica, context_id, part)
            whole = replace(
                whole,
                last_seq=result.last_seq,
                version=result.version,
                token_estimate=whole.token_estimate + result.token_estimate,
                forced=result.forced,
                recall=result.recall,
            )
        return whole

    async def _append_branch(self, replica: Replica, context_id: str, request: Append) -> Appended:
        """Append messages of which each follows the one before."""
        create = (
            defaults_for(request.model, self._parts.defaults, request.model_family)
            if request.create
            else None
        )
        config = await self._find_config(replica, context_id, create)
        messages = await self._parts.preparer.make(
            request.messages,
            config.tokenizer,
            request.key is not None,
            config.model,
            strategy_for(config.policy, replica.machine.policies),
        )
        context = replica.machine.contexts.get(context_id)
        if context is not None and context.meta.has_cut_bounds:
            only_id = messages[0].id if len(messages) == 1 else None
            await count_open_cuts(
                replica, context_id, self._parts.preparer, self._now_ms(), self._rules, only_id
            )
        command = AppendMessages(
            context_id,
            self._now_ms(),
            self._rules,
            messages,
            request.batch,
            request.if_version,
            request.if_seq,
            create,
            _key_use(request, messages),
        )
        if _may_name_parent(request, context):
            result = await self._propose_with_parent(replica, command, request)
        else:
            if request.recall or recall_for(config.policy, replica.machine.policies):
                command = await self._parts.recaller.with_candidates(replica, command, request)
            result = await self._propose_append(replica, command)
        appended = cast(Appended, accepted(result))
        if appended.recall is not None:
            self._parts.recaller.counts.add(appended.recall)
        if create is None:
            return appended
        context = replica.context(context_id)
        if context is None:
            raise not_found(context_id)
        config = context.meta.config
        return replace(appended, budget=(config.token_budget, config.tokenizer))

    async def _find_config(
        self, replica: Replica, context_id: str, create: Defaults | None
    ) -> Config:
        """The configuration of a context, or of the new one that `create` describes. The policy of
        a new one is counted with its tokenizer."""
        context = replica.machine.contexts.get(context_id) or replica.context(context_id)
        if context is None and create is None:
            # "Not found" must be linearizable too.
            await replica.read_barrier()
            context = replica.context(context_id)
        if context is not None:
            return context.meta.config
        if create is None:
            raise not_found(context_id)
        command = PutConfig(context_id, 0, self._rules, create)
        config = first_config(command, replica.machine.policies)
        await count_policy(replica, config.policy.ref, config.tokenizer, self._now_ms())
        return config

    async def _propose_with_parent(
        self, replica: Replica, command: AppendMessages, request: Append
    ) -> CommandResult:
        """Propose the command with the window of the branch on which its messages go."""
        for tried in range(SWITCH_TRIES):
            await replica.read_barrier()
            context = replica.context(command.context_id)
            head = None
            if context is None:
                if request.parent or request.replaces is not None:
                    raise MessageNotFound("The context has no messages yet; append the first one.")
                head = None if request.parent is None else NewHead(0)
            elif (seq := await self._find_parent(replica, context, request)) is not None:
                first_id = request.messages[0].id
                # A retry and the next form of the open message switch nothing.
                if not tried and first_id and id_rows(context, [first_id], replica.store):
                    head = NewHead(seq, context.meta.incarnation)
                else:
                    head = await self._new_head(replica, context, seq)
            placed = replace(command, parent=head)
            placed = await self._parts.recaller.with_candidates(replica, placed, request)
            result = await self._propose_append(replica, placed)
            if not is_stale(result):
                break
        return result

    async def _find_parent(self, replica: Replica, context: Context, request: Append) -> int | None:
        """The message that the first one of the request follows; None for the head."""
        meta, first = context.meta, request.messages[0]
        if request.replaces is not None:
            return meta.tree.parent(find_seq(replica, context, request.replaces))
        if request.parent is not None:
            return find_seq(replica, context, request.parent, lowest=0)
        if first.parent is not None and first.seq in (None, meta.last_seq + 1):
            return find_seq(replica, context, first.parent, lowest=0)
        answered = first.window_version
        if answered is not None and answered < meta.tree.switched_version:
            # An answer stays with its question, although the user has left that branch.
            with suppress(VersionGone):
                past = await read_past_window(self._histories, replica, context, answered)
                if past.head_seq and past.head_seq not in meta.branch:
                    return past.head_seq
        return None

    async def _propose_append(
        self, replica: Replica, command: AppendMessages | GrowMessage
    ) -> CommandResult:
        """If the command has late results, propose it again with the calls that the window
        lacks."""
        context = replica.machine.contexts.get(command.context_id)
        if context is not None and (context.plan is None or context.plan.strategy.recent_turns):
            command = await self._with_eviction_order(replica, context, command)
        result = await replica.propose(command)
        for _ in range(RETURN_TRIES):
            if type(result) is not ErrorResult or "calls" not in result.details:
                break
            if (context := replica.context(command.context_id)) is None:
                break
            meta = context.meta
            parent = command.parent if isinstance(command, AppendMessages) else None
            is_new = parent is not None and parent.extents is not None
            branch = meta.tree.branch(parent.seq if parent and is_new else meta.head_seq)
            calls = result.details["calls"]
            found = await self._histories.find_calls(replica, context, branch, calls)
            command = replace(command, found=(*command.found, *found))
            result = await replica.propose(command)
        return result

    async def _with_eviction_order(
        self, replica: Replica, context: Context, command: AppendMessages | GrowMessage
    ) -> AppendMessages | GrowMessage:
        """The command with the order that the strategy `semantic` needs, if turns may leave."""
        plan = replica.machine.live_plan(context, self._rules.window_items_max)
        if not plan.strategy.recent_turns:
            return command
        messages = command.messages if isinstance(command, AppendMessages) else (command.message,)
        tokens = sum([message.tokens + MESSAGE_OVERHEAD_TOKENS for message in messages])
        if isinstance(command, GrowMessage):
            seq = context.meta.open_seq
            tokens -= sum([item.tokens for item in context.window.recent if item.is_message(seq)])
        elif command.recall is not None and command.recall.quotes:
            tokens += command.recall.tokens_max
        if not may_overflow(context, plan, tokens, len(messages)):
            return command
        order = await eviction_order(context, plan, messages, self._parts.embeddings)
        return replace(command, eviction_order=order)


def _branch_starts(messages: Sequence[NewMessage]) -> list[int]:
    """The positions of the messages that name another parent than the one before them. Raises
    `InvalidRequest` for a parent that does not come before its message."""
    starts = []
    for position, (before, message) in enumerate(pairwise(messages), 1):
        if message.parent is None or message.parent == before.seq:
            continue
        if message.seq is not None and message.parent >= message.seq:
            field = f"messages[{position}].parent"
            raise InvalidRequest(f"{field} must be less than the seq of its message.", field=field)
        if message.seq is None or message.seq - 1 == before.seq:
            starts.append(position)
    return starts


def _may_name_parent(request: Append, context: Context | None) -> bool:
    first = request.messages[0]
    if request.parent is not None or request.replaces is not None or first.parent is not None:
        return True
    answered = first.window_version
    return (
        answered is not None
        and context is not None
        and answered < context.meta.tree.switched_version
    )


def _key_use(request: Append, prepared_messages: Sequence[PreparedMessage]) -> KeyUse | None:
    if request.key is None:
        return None
    options = [request.batch, request.if_version, request.if_seq, request.parent, request.replaces]
    content = encode_json(options) + b"".join(prepared.digest for prepared in prepared_messages)
    return key_use(request.key, content)
