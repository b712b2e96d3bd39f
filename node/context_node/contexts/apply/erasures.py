"""Erases a message of one context, with everything that was made from it.

An erasure changes stored rows. So the caller stores all changes before the command and directly
after it, and the command reads the database (`StoredRows`). docs/design/erasure.md has the reasons.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from context_node.contexts.api.results import Appended, CommandResult, Done, Rewritten
from context_node.contexts.apply.archive_marks import bring_back
from context_node.contexts.apply.checks import check_seq
from context_node.contexts.apply.erased_windows import (
    ErasureScope,
    own_summaries,
    past_records,
    redacted_extents,
    redacted_window,
    uncounted,
    uncovered,
)
from context_node.contexts.apply.files import drop_files
from context_node.contexts.apply.patched_metadata import clear_row
from context_node.contexts.apply.recounts import by_item, recounted_item, upper_bound
from context_node.contexts.compaction.plan import compact
from context_node.contexts.compaction.run_state import rewritten
from context_node.contexts.shard.changes import rowid
from context_node.contexts.shard.commands import EraseMessage, Recount, StoredMessage
from context_node.contexts.shard.context import Context, ContextMeta, Preview
from context_node.contexts.shard.erasures import Erasure, all_redacted, erased_seqs
from context_node.contexts.shard.idempotency import Found
from context_node.contexts.shard.past_windows import encode_rewrite
from context_node.contexts.shard.shard_state import Event, ShardState, compaction_event, not_found
from context_node.contexts.shard.stored_rows import StoredRows
from context_node.contexts.window.items import Item
from context_node.contexts.window.ranges import merged


def erase(
    state: ShardState, command: EraseMessage, found: Found
) -> tuple[CommandResult, Event | None]:
    """Apply an erasure. Raises an `ApiError`; the state is then unchanged."""
    context = state.existing(command)
    meta, rows = context.meta, found.rows
    if meta.incarnation != command.incarnation:
        raise not_found(context.id)
    check_seq(meta, command.seq)
    if command.seq in erased_seqs(meta.history.erasures):
        return Rewritten(meta.version), None
    assert rows is not None
    scope = ErasureScope.of(context, command.seq)
    _note(meta, scope)
    _erase_messages(state, context, scope, rows)
    drop_files(state, context, scope.seq)
    versions = _erase_past_windows(state, context, scope, rows)
    patched = rows.patched(context.ordinal, scope.seq)
    for key, result in rows.keys(context.ordinal):
        if _had_text(result, scope, versions, was_patched=patched is not None):
            state.changes.erased_keys.append((context.ordinal, key))
    _rewrite_window(state, context, command, scope, rows)
    if patched is not None:
        clear_row(state, context, patched)
    state.record_erasure(context, command.actor, scope.seq)
    state.erased_messages += 1
    event = replace(compaction_event(context), kind="message_erased", first_seq=scope.seq)
    return Rewritten(meta.version), event


def _note(meta: ContextMeta, scope: ErasureScope) -> None:
    if scope.seq == meta.open_seq:
        meta.newest.revision, meta.newest.has_cut_bounds = None, False
    meta.tree = replace(meta.tree, pins=tuple(at for at in meta.tree.pins if at != scope.seq))
    if scope.reaches(meta.history.preview):
        meta.history.preview = Preview()
    revision = meta.revision + 1
    # The open message is in no archive yet, and its next form is the client's to choose.
    sealed = [seq for seq in scope.seqs[1:] if seq != meta.open_seq]
    meta.history.erasures += (
        Erasure(scope.seq, revision),
        *[Erasure(seq, revision, is_whole=False) for seq in sealed],
    )
    meta.history.provider_summaries = tuple(
        seq for seq in meta.history.provider_summaries if seq not in scope.seqs
    )


def _erase_messages(
    state: ShardState, context: Context, scope: ErasureScope, rows: StoredRows
) -> None:
    changes, ordinal = state.changes, context.ordinal
    changes.erased_messages.append(rowid(ordinal, scope.seq))
    for seq in scope.seqs:
        if seq != context.meta.open_seq:
            changes.erased_ids.append((ordinal, seq))
        for row in rows.messages(ordinal, [(seq, seq)]):  # none if it is trimmed
            new = scope.redacted(StoredMessage(*row))
            changes.messages.append((rowid(ordinal, seq), new.body, new.info))


def _erase_past_windows(
    state: ShardState, context: Context, scope: ErasureScope, rows: StoredRows
) -> set[int]:
    """Returns the versions of the rewrites that gave an erased summary."""
    versions: set[int] = set()
    for version, head, old in past_records(context, rows):
        if (lost := scope.on(context.meta.tree.branch(head))) is None:
            continue
        versions.update(each.origin[0] for each in own_summaries(old) if lost.reaches(each))
        extents = redacted_extents(old.extents, lost)
        if extents != old.extents:
            ranges = merged([*old.uncovered, *uncovered(old.extents, lost)])
            new = replace(old, extents=extents, uncovered=tuple(ranges))
            state.changes.rewrites.append((context.ordinal, version, encode_rewrite(new)))
    return versions


def _had_text(
    result: CommandResult, scope: ErasureScope, versions: set[int], *, was_patched: bool
) -> bool:
    """Whether the request with this result had some of the erased text. Its digest must go."""
    match result:
        case Appended(first_seq, last_seq):
            return any(first_seq <= seq <= last_seq for seq in scope.seqs)
        case Rewritten(version):
            return version in versions
        case Done():  # It does not say which message was patched.
            return was_patched
    return False


def _rewrite_window(
    state: ShardState,
    context: Context,
    command: EraseMessage,
    scope: ErasureScope,
    rows: StoredRows,
) -> None:
    """It is a rewrite also if the window stays as it is: that ends what was prepared for the
    window before, such as a summary that is being written."""
    meta, window = context.meta, context.window
    plan, archived = (
        state.plan(context, command.rules),
        all_redacted(command.archived, meta.history.erasures),
    )
    if (lost := scope.on(meta.branch)) is not None:
        items = redacted_window(context, lost, plan, rows, archived)
        window.replace_items(_counted(context, items, command.recounts))
        window.is_discount_due = True  # an earlier summary of a provider may count again
    context.recounted = None
    meta.version += 1
    context.mark_rewritten(meta.version, 0, meta.last_seq)
    meta.window.run = rewritten(meta.window.run, (0, meta.last_seq))
    outcome = compact(window, plan)
    bring_back(state, context, archived)
    state.note_rewrite(context, outcome, "erasure")
    state.touch(context)


def _counted(context: Context, items: Sequence[Item], recounts: Sequence[Recount]) -> list[Item]:
    """The items with counts for the context's model. The leader may have expected other items.
    These get upper bounds, because a busy context could make an erasure stale for ever."""
    known = by_item(recounts)
    new = {
        item: recounted_item(item, known.get((item.kind, item.seq)) or [upper_bound(item)])
        for item in uncounted(context, items)
    }
    return [new.get(item, item) for item in items]
