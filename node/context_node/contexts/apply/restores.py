"""Restores contexts from an archive: the messages in parts, the window with the last part.

While its messages arrive, a context is RESTORING. Its window already holds the messages that the
archived window names, so the last part needs only the record, however large the window is.

Invariants: a refused part changes nothing; a repeated part has no effect; messages, ids, window and
counters equal the archived ones. Only values that are bound to the cluster are new: incarnation,
archive marks, keys, and generations of named policies.
"""

from collections.abc import Sequence
from typing import Any

import msgspec

from context_node.contexts.api.errors import Unavailable, Unprocessable, VersionConflict
from context_node.contexts.api.requests import RestoredMessage, RestoreEnd
from context_node.contexts.api.results import CommandResult, RestoredUpTo
from context_node.contexts.apply import rewrites
from context_node.contexts.apply.files import add_files, check_files
from context_node.contexts.apply.patched_metadata import put_rows
from context_node.contexts.apply.recounts import upper_bound
from context_node.contexts.apply.restore_checks import (
    MALFORMED,
    checked_items,
    parse_preamble,
    parse_record,
)
from context_node.contexts.compaction.plan import NOTHING
from context_node.contexts.shard import previews, retention
from context_node.contexts.shard.branches import Branch
from context_node.contexts.shard.changes import rowid
from context_node.contexts.shard.commands import PolicySpec, RestoreContext, StoredMessage
from context_node.contexts.shard.context import (
    RESTORING,
    Config,
    Context,
    ContextMeta,
    DecodedRecord,
    IdRow,
)
from context_node.contexts.shard.erasures import erased_seqs
from context_node.contexts.shard.past_windows import restored_record, rewrite_record
from context_node.contexts.shard.shard_state import Event, ShardState
from context_node.contexts.window.extents import Extent, Identifiers, Summary, Unchanged
from context_node.contexts.window.items import (
    FileRef,
    Item,
    info_decoder,
    info_encoder,
    live_item,
)
from context_node.contexts.window.window import Window
from context_node.messages.parts import encode_json

_TEMPORARY_CONFIG = Config(
    token_budget=8_192,
    trigger_ratio=None,
    target_ratio=None,
    policy=PolicySpec(),
    tokenizer="o200k_base",
)
"""The configuration of a context until the last part brings the archived one."""

_INVALID = "An archived message is invalid; it is damaged or from another version."

_packed = msgspec.msgpack.Encoder().encode


def restore(
    state: ShardState, index: int, command: RestoreContext
) -> tuple[CommandResult, Event | None]:
    """Apply one part of a restore. Raises an `ApiError`; the state is then unchanged."""
    context = state.contexts.get(command.context_id)
    if context is not None and is_restored(context, command.end):
        return RestoredUpTo(context.meta.last_seq, True), None
    last_seq = check_goes_on(context, command.source, command.first_seq)
    fresh = command.messages[max(0, last_seq + 1 - command.first_seq) :]
    held = _held_items(fresh, last_seq)
    files = _files(fresh, last_seq)
    check_files(state, command.context_id, [file for _, each in files for file in each])
    end, stored = command.end, None
    items: list[Item] = []
    if end is not None:
        stored = parse_record(end.record)
        state.preamble(stored.meta.config, parse_preamble(end.preamble))  # raises if not counted
        known = [*(context.window.items if context is not None else ()), *held]
        items = _window_items(state, stored, end, known, last_seq + len(fresh))
    if context is None:
        context = _create(state, index, command)
    context.meta.pending_erasures = command.erasures
    _add(state, context, fresh, held)
    for seq, each in files:
        add_files(state, context, seq, each)
    if end is None or stored is None:
        return RestoredUpTo(context.meta.last_seq, False), None
    _finish(state, context, command, stored, end, items)
    state.retention = retention.held(state.retention, command.at_ms)
    if _hold_for_erasures(context.meta, command.erasures):
        return RestoredUpTo(context.meta.last_seq, False), None
    return RestoredUpTo(context.meta.last_seq, True), Event("configured", context.id)


def _hold_for_erasures(meta: ContextMeta, seqs: Sequence[int]) -> bool:
    """Keep a complete context closed if any of these messages is still to be erased."""
    pending = {seq for seq in seqs if 1 <= seq <= meta.last_seq} - set(erased_seqs(meta.erasures))
    meta.pending_erasures = tuple(sorted(pending))
    for seq in pending:
        meta.status = RESTORING
        previews.forget(meta, seq)
    return bool(pending)


def check_goes_on(context: Context | None, source: str, first_seq: int) -> int:
    """Check that messages from `first_seq` on continue the restored ones. Returns the newest
    restored seq. Raises `VersionConflict`."""
    if context is None:
        last_seq = 0
    elif context.meta.status != RESTORING or context.meta.metadata != _source_metadata(source):
        raise VersionConflict(
            "A different context with this id exists and was not changed. Purge it to restore the"
            " archived one.",
            version=context.meta.version,
            last_seq=context.meta.last_seq,
        )
    else:
        last_seq = context.meta.last_seq
    if first_seq > last_seq + 1:
        raise VersionConflict(
            f"Messages {last_seq + 1} to {first_seq - 1} have not been restored yet; continue with"
            f" message {last_seq + 1}.",
            version=0,
            last_seq=last_seq,
        )
    return last_seq


def _source_metadata(source: str) -> bytes:
    """The metadata of a context that is being restored."""
    return encode_json({"restored_from": source})


def is_restored(context: Context, end: RestoreEnd | None) -> bool:
    """Whether the context already equals the result of the restore that `end` completes. Raises
    `Unprocessable` for a record that cannot be read."""
    if end is None or context.meta.status == RESTORING or context.meta.last_seq != end.last_seq:
        return False
    stored = parse_record(end.record)
    present = context.meta
    if end.rebuild_from:
        return _copied_fields(present) == _copied_fields(stored.meta, more=1)
    window = context.window
    return (
        _copied_fields(present) == _copied_fields(stored.meta)
        and _packed(context.window_extents()) == _packed(stored.window.extents)
        and (window.stable_seq, window.stable_count, window.rewritten_version)
        == (stored.window.stable_seq, stored.window.stable_count, stored.window.rewritten_version)
    )


def _copied_fields(meta: ContextMeta, more: int = 0) -> tuple[Any, ...]:
    """The fields that a restore copies. `more` is added to the counters: 1 if the restore
    rebuilt the window."""
    times = meta.created_at_ms, meta.updated_at_ms, meta.tombstoned_at_ms
    return meta.status, meta.config, meta.metadata, meta.version + more, meta.revision + more, times


def _held_items(messages: Sequence[RestoredMessage], last_seq: int) -> list[Item]:
    """The items of those `messages`, which follow `last_seq`, that the window will hold."""
    try:
        return [
            live_item(seq, message.body, info_decoder.decode(message.info))
            for seq, message in enumerate(messages, last_seq + 1)
            if message.is_held
        ]
    except MALFORMED as error:
        raise Unprocessable(_INVALID) from error


def _files(
    messages: Sequence[RestoredMessage], last_seq: int
) -> list[tuple[int, tuple[FileRef, ...]]]:
    """(seq, files) of those `messages`, which follow `last_seq`, that have some."""
    try:
        infos = [info_decoder.decode(message.info) for message in messages]
    except MALFORMED as error:
        raise Unprocessable(_INVALID) from error
    return [(seq, info.files) for seq, info in enumerate(infos, last_seq + 1) if info.files]


def _window_items(
    state: ShardState, stored: DecodedRecord, end: RestoreEnd, known: Sequence[Item], last_seq: int
) -> list[Item]:
    """The items of the archived window, without messages that are missing. Raises an `ApiError`."""
    meta, extents = stored.meta, stored.window.extents
    ref = meta.config.policy.ref
    if ref is not None and ref not in state.policies:
        raise Unavailable(
            f"The policy {ref!r} has not reached this shard yet; try again shortly.",
            retry_after_s=1,
        )
    if (
        end.last_seq != last_seq
        or meta.last_seq < last_seq
        or (meta.last_seq > last_seq) != (end.rebuild_from > 0)
    ):
        raise Unprocessable(
            f"The archived record does not match the {last_seq} restored messages.",
            last_seq=last_seq,
        )
    if meta.last_seq > last_seq:
        extents = _extents_upto(extents, last_seq)
    messages = {item.seq: (item.original, item.info()) for item in known}
    try:
        return checked_items(extents, messages)
    except MALFORMED as error:
        raise Unprocessable("The archived window does not match the restored messages.") from error


def _extents_upto(extents: Sequence[Extent], last_seq: int) -> list[Extent]:
    """The extents of a window without those after `last_seq`."""
    kept: list[Extent] = []
    for extent in extents:
        if isinstance(extent, Unchanged):
            if extent.first <= last_seq:
                kept.append(Unchanged(extent.first, min(extent.last, last_seq)))
        elif isinstance(extent, Identifiers):
            kept += extent.of_messages(lambda seq: seq <= last_seq)
        elif (extent.last if isinstance(extent, Summary) else extent.seq) <= last_seq:
            kept.append(extent)
    return kept


def _create(state: ShardState, index: int, command: RestoreContext) -> Context:
    context = state.create(index, command.context_id, _TEMPORARY_CONFIG)
    # The revision stays 0 until the context is complete, so that a record archived during the
    # restore is older than the final one.
    context.meta.status = RESTORING
    context.meta.metadata = _source_metadata(command.source)
    return context


def _add(
    state: ShardState, context: Context, messages: Sequence[RestoredMessage], held: Sequence[Item]
) -> None:
    changes, meta, window = state.changes, context.meta, context.window
    for message in messages:
        meta.last_seq = seq = meta.last_seq + 1
        meta.history_bytes += len(message.body)
        row = (rowid(context.ordinal, seq), message.body, message.info)
        changes.messages.append(row)
        changes.pending_bytes += len(message.body) + len(message.info)
        context.tail.append(row)
        if message.id is not None:
            name, version, estimate, digest = message.id
            id_row = IdRow(seq, version, estimate, digest)
            context.fresh_ids[name] = id_row
            changes.message_ids.append((context.ordinal, name, id_row))
    if held:
        count = window.count
        window.replace_items([*window.items, *held])
        context.note_joined(count)
    changes.touch(context)


def _finish(
    state: ShardState,
    context: Context,
    command: RestoreContext,
    stored: DecodedRecord,
    end: RestoreEnd,
    items: Sequence[Item],
) -> None:
    own, window = context.meta, stored.window
    fresh = [item for item in context.window.items if item.seq >= end.rebuild_from]
    ref = stored.meta.config.policy.ref
    generation = stored.meta.policy_generation
    if ref is not None:
        # This cluster has its own numbers for policy generations. 0 matches none, so that the next
        # command applies the policy to a window that it has not compacted yet.
        generation = state.policies[ref].record.generation if end.is_current else 0
    is_open = stored.meta.open_revision is not None and stored.meta.last_seq == own.last_seq
    # If the newest messages are missing, the active branch ends before them.
    tree, branch = stored.meta.tree, Branch(stored.meta.branch.between(1, own.last_seq))
    if stored.meta.last_seq > own.last_seq:
        tree = tree.up_to(own.last_seq, branch.head, stored.meta.version)
    context.meta = msgspec.structs.replace(
        stored.meta,
        tree=tree,
        incarnation=own.incarnation,
        last_seq=own.last_seq,
        archived_seq=own.archived_seq,
        archived_revision=own.archived_revision,
        archive_epoch=own.archive_epoch,
        trimmed_seq=own.trimmed_seq,
        file_bytes=own.file_bytes,
        file_changes=own.file_changes,
        sources=(),  # the archive has all messages of a fork
        kept_seq=0,
        policy_generation=generation,
        key_number=0,
        keys_from=1,
        keys_since_ms=0,
        prompt_seq=min(stored.meta.prompt_seq, branch.head),
        open_revision=stored.meta.open_revision if is_open else None,
        has_recorded_open=is_open,  # below
        has_cut_bounds=is_open and stored.meta.has_cut_bounds,
        grown_seq=min(stored.meta.grown_seq, own.last_seq),
        erasures=tuple(each for each in stored.meta.erasures if each.seq <= own.last_seq),
        provider_summaries=tuple(at for at in stored.meta.provider_summaries if at <= own.last_seq),
    )
    context.window = Window(
        stable_seq=window.stable_seq,
        stable_count=window.stable_count,
        rewritten_version=window.rewritten_version,
        forced=window.forced,
    )
    context.window.replace_items(items)
    context.rewritten, context.rewritten_floor = window.rewritten, window.rewritten_floor
    context.plan = context.fitted = None
    state.follow(context.meta.config.tokenizer, None, ref)
    context.preamble = parse_preamble(end.preamble)
    if context.meta.preamble_revision or context.preamble:
        context.meta.preamble_revision = context.meta.preamble_revision or context.meta.revision
        state.changes.preambles.add(context.ordinal)
    for version, record in (
        (0, restored_record(context)),
        (context.meta.version, rewrite_record(context)),
    ):
        state.changes.rewrites.append((context.ordinal, version, record))
    if end.rebuild_from:
        _rebuild(state, context, command, [item for item in fresh if item.seq in branch])
    put_rows(state, context, end.patched)
    state.changes.touch(context)


def _rebuild(
    state: ShardState, context: Context, command: RestoreContext, fresh: Sequence[Item]
) -> None:
    """Rebuild the window as by hand: the archived one ends with messages that are missing."""
    meta = context.meta
    meta.version += 1
    meta.revision += 1
    messages = [
        StoredMessage(
            item.seq,
            item.original,
            info_encoder.encode(item.info()),
            recount=upper_bound(item) if item.seq <= meta.recounted_seq else None,
        )
        for item in fresh
    ]
    plan = state.plan(context, command.rules)
    window = rewrites.rebuilt(context, messages, meta.last_seq, plan)
    context.window.replace_items(window.items)
    context.mark_rewritten(meta.version, 1, meta.last_seq)
    state.note_rewrite(context, NOTHING, "rebuild")
