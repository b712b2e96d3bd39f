"""Applies the commands of compaction: a replacement, a rebuild, and the runs of a compactor.

`rewrites` computes the new items. Each function raises an `ApiError` before it changes anything.
"""

from context_node.contexts.api.errors import VersionConflict
from context_node.contexts.api.results import Begun, CommandResult, Done, Rewritten
from context_node.contexts.apply import rewrites
from context_node.contexts.apply.archive_marks import bring_back
from context_node.contexts.apply.checks import check_active, check_version
from context_node.contexts.compaction.identifier_lists import without_entries, without_lists
from context_node.contexts.compaction.plan import NOTHING, Outcome, compact, list_identifiers
from context_node.contexts.compaction.run_state import begun, failed, next_run_ms, rewritten
from context_node.contexts.shard.commands import (
    BeginRun,
    FailRun,
    PinMessage,
    RebuildWindow,
    RewriteWindow,
)
from context_node.contexts.shard.context import Context
from context_node.contexts.shard.shard_state import Event, ShardState, compaction_event

_REASONS = {RewriteWindow: "compact", RebuildWindow: "rebuild", PinMessage: "pin"}


def replace_messages(
    state: ShardState, context: Context, command: RewriteWindow
) -> tuple[CommandResult, Event | None]:
    """Replace a range of the window, or all of it, by summaries or other messages."""
    version = context.meta.version + 1
    if command.covers is not None:
        items = rewrites.replaced_range(
            context, command.covers, command.replacement, command.if_version, version
        )
        covers = command.covers
    else:
        items = rewrites.replaced_whole(
            context,
            command.replacement,
            command.through_seq,
            command.if_version,
            version,
            replace_system=command.replace_system,
        )
        covers = (
            1,
            context.meta.head_seq if command.through_seq is None else command.through_seq,
        )
    is_summary = command.covers is not None and bool(command.replacement)
    if not is_summary:  # The client wants these messages gone.
        items = without_entries(items, covers)
    before, plan = context.window.items, state.live_plan(context, command.rules.window_items_max)
    is_relisted = is_summary and plan.strategy.identifiers
    rewrites.check_result(context, without_lists(items) if is_relisted else items)
    context.window.replace_items(items)
    if is_relisted:
        list_identifiers(context.window, plan, before)
    context.mark_rewritten(version, *covers)
    context.meta.window.run = rewritten(context.meta.window.run, covers)
    # The next append may compact the rewritten window. This command compacts it only if the
    # named policy has a newer generation, which acts at every command.
    outcome = NOTHING
    if state.follows_newer_policy(context):
        outcome = compact(context.window, state.plan(context, command.rules))
    return finish_rewrite(state, context, command, outcome)


def rebuild(
    state: ShardState, context: Context, command: RebuildWindow
) -> tuple[CommandResult, Event | None]:
    """Build the window again from the history."""
    check_version(context, command.if_version)
    plan = state.plan(context, command.rules)
    window = rewrites.rebuilt(context, command.messages, command.through_seq, plan)
    context.window.replace_items(window.items)
    bring_back(state, context, command.messages)
    covers = (1, context.meta.last_seq)
    context.mark_rewritten(context.meta.version + 1, *covers)
    context.meta.window.run = rewritten(context.meta.window.run, covers)
    return finish_rewrite(state, context, command, NOTHING)


def finish_rewrite(
    state: ShardState,
    context: Context,
    command: RewriteWindow | RebuildWindow | PinMessage,
    outcome: Outcome,
) -> tuple[CommandResult, Event | None]:
    """Give the rewritten window its version, and store it."""
    context.meta.version += 1
    state.note_rewrite(context, outcome, _REASONS[type(command)])
    state.touch(context)
    result = Rewritten(context.meta.version)
    if not isinstance(command, PinMessage):
        state.remember(context, command.key, command.rules, result)
    return result, compaction_event(context)


def begin_run(state: ShardState, command: BeginRun) -> CommandResult:
    """Raises `VersionConflict` if no run may begin now."""
    context = state.existing(command)
    check_active(context)
    meta = context.meta
    if next_run_ms(meta.window.run, state.clock_ms, command.per_hour) > state.clock_ms:
        raise VersionConflict(
            "Another compaction of this context is in progress, or too many have begun.",
            version=meta.version,
            last_seq=meta.last_seq,
        )
    meta.window.run = begun(meta.window.run, command.covers, state.clock_ms, command.until_ms)
    state.touch(context)
    return Begun(meta.window.run.number, meta.version)


def fail_run(state: ShardState, command: FailRun) -> CommandResult:
    """A run that has ended already stays as it is."""
    context = state.existing(command)
    run = context.meta.window.run
    if run is not None and run.until_ms and run.number == command.number:
        context.meta.window.run = failed(run, command.error, command.retry_at_ms)
        state.touch(context)
    return Done()
