"""Compacts windows on request."""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import cast

import msgspec
from msgspec.structs import replace

from context_node.cluster.replication.local_history import patched_rows
from context_node.cluster.replication.replica import Replica
from context_node.service.contexts.writes import Writes
from context_node.service.lookups import (
    find_with_memory,
    require_context,
)
from context_node.service.preparation import MessagePreparer, tools_in_force
from context_node.service.routing import On, Operations, write
from context_node.service.windows.loader import WindowLoader
from context_node.state.api.context_keys import ContextKey
from context_node.state.api.errors import TooLarge, Unprocessable, accepted
from context_node.state.api.requests import Compact
from context_node.state.api.results import Rewritten
from context_node.state.apply.checks import conflict, model_basis, window_basis
from context_node.state.shard.branches import Branch
from context_node.state.shard.commands import (
    RebuildWindow,
    RewriteWindow,
    key_use,
)
from context_node.state.shard.context import (
    Context,
)
from context_node.state.shard.hiding import spans
from context_windows.messages.audience import WITHDRAWN
from context_windows.messages.parts import encode_json, shown_part
from context_windows.preparation.prepared_messages import PreparedMessage
from context_windows.window.extents import held_ranges
from context_windows.window.items import SYSTEM_ROLES
from context_windows.window.ranges import without
from context_windows.window.synthetic_items import SummaryItem

SUMMARIES_BYTES_MAX = 16 << 20
"""The size of all summaries in a window. They are part of the context's record, which a restore
sends in one request of at most `restore_bytes_max`."""


@dataclass(kw_only=True, eq=False)
class Compactions(Operations):
    """The operations that shrink a window at a client's request."""

    writes: Writes
    loader: WindowLoader
    preparer: MessagePreparer

    @write(On.SHARD_LEADER)
    async def compact(self, context_id: str, request: Compact) -> Rewritten:
        """Compact a window as the client asks: replace some or all of its messages with the
        client's own, such as a summary. With `request.rebuild`, rebuild the window from the history
        instead."""

        async def attempt() -> Rewritten:
            replica, command = await self._rewrite_command(context_id, request)
            context = require_context(replica, context_id)
            if _may_repeat_withdrawn(replica, context, request):
                return Rewritten(context.meta.version, is_discarded=True)
            self.write_locks.check_not_kept(context_id)  # A detour may lack its record.
            return cast(Rewritten, accepted(await replica.propose(command)))

        async with self.writes.cleaning_quotes(context_id):  # It may hide messages.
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
        _check_summaries_size(context, request, prepared_messages)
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
        if not ContextKey(context_id, request.if_incarnation).matches(present.key):
            raise conflict(present, "The context was purged, and another one has its id now.")
        return replica, command

    async def _rebuild_command(
        self, replica: Replica, context: Context, request: Compact
    ) -> RebuildWindow:
        # Fix the range now, because more messages may arrive while the archive is read. It excludes
        # streaming messages, which may change before the command is applied.
        basis, through_seq = window_basis(context), context.meta.sealed_seq
        if _lacks_unsealed(context):
            # Only the leader can count them for a new model, so it reads them too. The version
            # makes sure that none of them changes meanwhile.
            through_seq = context.meta.last_seq
            basis = replace(basis, version=context.meta.version)
        visible = Branch(context.meta.visible().between(1, through_seq))
        messages = await self.loader.newest(replica, context, visible)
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


def _lacks_unsealed(context: Context) -> bool:
    """Whether the window lacks an open message, or one that follows an open message."""
    meta = context.meta
    unsealed = meta.visible().between(meta.sealed_seq + 1, meta.stable_seq)
    return bool(without(unsealed, held_ranges(context.window_extents())))


def _may_repeat_withdrawn(replica: Replica, context: Context, request: Compact) -> bool:
    """Whether a summary may have been written before a message in its range was withdrawn. The
    rule is that of `is_late_summary` for an erasure."""
    meta = context.meta
    if request.if_version is not None or not (request.replacement and meta.rows.patched_revision):
        return False
    first, seen_seq = request.covers or (1, request.through_seq or 0)
    # A withdrawal marks its messages first, and then hides them.
    settled = Branch(spans(each for each in meta.hidden() if each.newest_seq < seen_seq))
    return any(
        seq in meta.branch and seq not in settled and WITHDRAWN in msgspec.json.decode(row.members)
        for seq, row in patched_rows(replica, context, first, seen_seq or meta.head_seq).items()
    )


def _check_summaries_size(
    context: Context, request: Compact, replacement: Sequence[PreparedMessage]
) -> None:
    """Raise `TooLarge` if a compaction would let the window's summaries grow past their limit. The
    token budget does not bound them, because metadata has no tokens."""
    first, last = request.covers or (0, request.through_seq or context.meta.last_seq)
    summaries = [item for item in context.window.items if type(item) is SummaryItem]
    staying = [item for item in summaries if item.seq < first or item.to_seq > last]
    size = sum(len(item.body) for item in staying) + sum(len(each.fields) for each in replacement)
    if size > max(SUMMARIES_BYTES_MAX, sum(len(item.body) for item in summaries)):
        raise TooLarge(
            f"The window's summaries would have {size} bytes, and the maximum is"
            f" {SUMMARIES_BYTES_MAX}. Replace earlier summaries too, or send a smaller one.",
            field="replacement",
        )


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
