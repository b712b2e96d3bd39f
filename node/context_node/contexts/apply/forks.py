"""Creates forks: contexts that share the beginning of another one's history."""

from collections.abc import Sequence

from msgspec.structs import replace

from context_node.contexts.api.errors import (
    ContextExists,
    Stale,
    Unprocessable,
)
from context_node.contexts.api.results import CommandResult, Done, Put
from context_node.contexts.apply.checks import check_seq, check_whole
from context_node.contexts.apply.files import share_files
from context_node.contexts.apply.patched_metadata import copy_to_fork
from context_node.contexts.apply.switches import pinned_seqs
from context_node.contexts.compaction.plan import compact
from context_node.contexts.shard import previews
from context_node.contexts.shard.changes import rowid
from context_node.contexts.shard.commands import ForkContext, KeepMessages
from context_node.contexts.shard.context import Context
from context_node.contexts.shard.erasures import all_left, erasures_upto
from context_node.contexts.shard.idempotency import Found
from context_node.contexts.shard.lineage import fork_lineage
from context_node.contexts.shard.shard_state import Event, ShardState, not_found
from context_node.contexts.shard.sources import Source
from context_node.contexts.window.extents import restore_items
from context_node.contexts.window.items import LIVE, MARKER, RECALLED, Item, recent_info


def fork(
    state: ShardState, index: int, command: ForkContext, found: Found
) -> tuple[CommandResult, Event | None]:
    """Apply a fork. Raises an `ApiError`; the state is then unchanged."""
    present = state.contexts.get(command.context_id)
    if present is not None:
        known = state.known_key(present, command.key, command.rules, found)
        if known is None:
            raise ContextExists("A context with this id exists; use another id.", id=present.id)
        return known, None
    source = state.contexts.get(command.source_id)
    if source is None or source.meta.incarnation != command.incarnation:
        raise not_found(command.source_id)
    check_whole(source)
    _check_seq(source, command)

    old = source.meta
    version = old.version if command.version is None else command.version
    context = state.create(index, command.context_id, old.config, source.preamble)
    meta = context.meta
    meta.metadata = old.metadata if command.metadata is None else command.metadata
    meta.last_seq = seq = command.seq
    meta.lineage = fork_lineage(source.id, old.created_at_ms, old.lineage, seq)
    meta.version = version + 1
    meta.history_bytes = old.history_bytes if command.version is None else command.history_bytes
    meta.tree = old.tree.up_to(seq, seq, version, pinned_seqs(source.window_extents()))
    meta.prompt_seq = min(old.prompt_seq, seq) if command.extents is None else command.prompt_seq
    meta.recounted_seq = min(old.recounted_seq, seq)
    meta.grown_seq = min(old.grown_seq, seq)
    meta.erasures = erasures_upto(old.erasures, seq)
    meta.provider_summaries = tuple(each for each in old.provider_summaries if each <= seq)
    live = state.live_meta(source)
    meta.extras = live.extras
    # Earlier windows of the fork are the source's.
    is_shared = live.preamble.version is not None and live.preamble.version <= version
    meta.preamble = live.preamble if is_shared else replace(live.preamble, version=None)
    meta.sources = _sources(source, seq, version)
    state.changes.shares += [
        (each.ordinal, context.ordinal, each.last_seq, each.last_version) for each in meta.sources
    ]
    share_files(state, source, context)
    meta.kept_seq = seq
    if old.kept_seq < seq:
        old.kept_seq = seq
        state.changes.touch(source)
    # What is not stored yet is read from memory.
    context.tail = source.tail[: max(0, seq - source.tail_from + 1)]
    if any(each.ordinal in state.changes.kept for each in meta.sources):
        context.unstored_seq = seq
    context.fresh_ids = {name: row for name, row in source.fresh_ids.items() if row.seq <= seq}

    if command.extents is None:
        context.window.replace_items(_beginning(source.window.items, seq))
    else:
        rows = {each.seq: (each.body, recent_info(each.info)) for each in command.messages}
        items = restore_items(command.extents, rows)
        context.window.replace_items(_with_own_summaries(items, meta.version))
    previews.inherit(meta, old, context.window.items)
    context.rewritten_floor = meta.version
    meta.history_tokens = context.window.tokens
    outcome = compact(context.window, state.plan(context, command.rules))
    context.window.extents = None
    state.note_rewrite(context, outcome, "fork", command.base_version)
    state.touch(context)
    copy_to_fork(state, source, context, found)
    result = Put(True, meta.version, meta.revision)
    state.remember(context, command.key, command.rules, result)
    return result, Event("configured", context.id)


def keep(state: ShardState, command: KeepMessages) -> CommandResult:
    """Apply `KeepMessages`. Does nothing if the messages are not the next ones."""
    context = state.contexts.get(command.context_id)
    if context is None or context.meta.incarnation != command.incarnation:
        raise not_found(command.context_id)
    meta = context.meta
    if command.messages and command.messages[0].seq == meta.kept_seq + 1:
        for message in all_left(command.messages, meta.erasures):
            if message.seq <= meta.trimmed_seq:
                row = (rowid(context.ordinal, message.seq), message.body, message.info)
                state.changes.messages.append(row)
                state.changes.pending_bytes += len(message.body) + len(message.info)
        meta.kept_seq = command.messages[-1].seq
        state.changes.kept.add(context.ordinal)
        state.changes.touch(context)
    return Done()


def _check_seq(source: Context, command: ForkContext) -> None:
    meta, seq = source.meta, command.seq
    check_seq(meta, seq, 0)
    if seq > meta.sealed_seq:
        parent = meta.tree.parent(seq)
        raise Unprocessable(
            f"Message {seq} may still grow; fork at {parent}, or when it is complete.",
            field="seq",
            nearest=parent,
        )
    is_present = command.extents is None and command.version is None
    if is_present and not seq == meta.last_seq == meta.head_seq:
        raise Stale("A message was just appended.")
    if meta.kept_seq < min(meta.trimmed_seq, seq):
        raise Stale("Messages were just moved to the archive.")


def _beginning(items: Sequence[Item], seq: int) -> Sequence[Item]:
    """The items that were there when message `seq` was the newest, if there was no rewrite since.
    Markers at the end came with the message after it."""
    later = (
        position
        for position, item in enumerate(items)
        if item.kind in (LIVE, RECALLED) and item.seq > seq
    )
    end = next(later, None)
    if end is None:
        return items
    while end and items[end - 1].kind == MARKER:
        end -= 1
    return items[:end]


def _with_own_summaries(items: Sequence[Item], version: int) -> list[Item]:
    """The items for a fork's first `version`. A summary that was made after a return to this branch
    may be newer than the rewrites that the fork shares, so the fork stores it."""
    return [
        replace(item, origin=(version, position)) if item.origin[0] >= version else item
        for position, item in enumerate(items)
    ]


def _sources(source: Context, seq: int, version: int) -> tuple[Source, ...]:
    """Where a fork of `source` at `seq` has its rows."""
    shared = []
    for each in (*source.meta.sources, Source(source.ordinal, seq, version)):
        last_seq, last_version = min(each.last_seq, seq), min(each.last_version, version)
        shared.append(Source(each.ordinal, last_seq, last_version))
        if (last_seq, last_version) == (seq, version):
            break
    return tuple(shared)
