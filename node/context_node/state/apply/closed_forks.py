"""Closes the public forks of a deleted context, and reopens them when it is restored.

To *close* a fork is to make it private, and to record in it whose deletion that was. The forks are
in other shards, so the source's entry only leaves a task, which `service/privacy/closings.py`
carries out. Only commands of feature level 7 reach any of this.
"""

import msgspec
from msgspec.structs import replace

from context_node.state.api.ancestry import Closure, EarlierSource
from context_node.state.shard.commands import CloseFork, PutConfig
from context_node.state.shard.context import Context, ContextMeta
from context_node.state.shard.fork_sources import ForkSource, ForkTask, fork_source
from context_node.state.shard.members import PRIVATE, PUBLIC, VISIBILITY, is_public
from context_node.state.shard.shard_state import Event, ShardState
from context_windows.messages.parts import encode_json
from context_windows.window.items import timestamp


def add_task(state: ShardState, index: int, context: Context, closed_prefix: str | None) -> None:
    """Leave the task to close a context's forks under `closed_prefix`, or to reopen them."""
    meta, closes = context.meta, closed_prefix is not None
    source = _as_source(context)
    if meta.ancestry.closed_forks != closes:
        meta.ancestry = replace(meta.ancestry, closed_forks=closes)
        note_change(state, context)
    task = ForkTask(source, meta.revision, closes, closed_prefix or "")
    if not closes:  # A repeat of an unfinished deletion would close the forks again.
        for earlier, each in [*state.fork_tasks.items()]:
            if (each.source.id, each.source.uid) == (source.id, source.uid):
                del state.fork_tasks[earlier]
    if task not in state.fork_tasks.values():  # A client may retry for as long as a shard is down.
        state.fork_tasks[index] = task


def add_sources_to_task(
    state: ShardState, index: int, context: Context, sources: tuple[EarlierSource, ...]
) -> None:
    """Leave the task to record `sources` in the forks of a context that the entry purges."""
    closes_nothing = ForkTask(_as_source(context), context.meta.revision, True, None)
    task = state.fork_tasks.get(index, closes_nothing)
    state.fork_tasks[index] = replace(task, earlier_sources=sources)


def _as_source(context: Context) -> ForkSource:
    meta = context.meta
    metadata, created_at = msgspec.json.decode(meta.metadata), timestamp(meta.began_at_ms)
    return fork_source(context.id, meta.full_ancestry, metadata, created_at)


def close_fork(state: ShardState, command: CloseFork) -> Event | None:
    """Close or reopen a fork, even a deleted one. Its event ends a visitor's stream."""
    context = state.existing(command)
    meta = context.meta
    closures = closures_after(meta, command)
    if closures == meta.ancestry.closed_by:
        return None
    meta.ancestry = replace(meta.ancestry, closed_by=closures)
    visibility = PRIVATE if closures else PUBLIC
    meta.metadata = encode_json(msgspec.json.decode(meta.metadata) | {VISIBILITY: visibility})
    note_change(state, context)
    return Event("configured", context.id)


def closures_after(meta: ContextMeta, command: CloseFork) -> tuple[Closure, ...]:
    """Return the deletions that keep a fork closed after a command."""
    old, new = meta.ancestry.closed_by, command.closure
    if meta.full_ancestry.uid != command.uid:
        return old
    same = [each for each in old if (each.id, each.uid) == (new.id, new.uid)]
    # A former leader's command may arrive after that of a later deletion.
    if any(each.revision >= new.revision for each in same):
        return old
    others = tuple(each for each in old if each not in same)
    if command.closes and (old or is_public(msgspec.json.decode(meta.metadata))):
        return *others, new
    return others


def sets_visibility(meta: ContextMeta, command: PutConfig) -> bool:
    """Whether a PUT decides the visibility of a closed fork. One that replaces the metadata does,
    unless it only repeats the fork's import."""
    if not meta.ancestry.closed_by or command.metadata is None:
        return False
    return command.ancestry is None or command.metadata != meta.shown_metadata


def forget_closures(meta: ContextMeta) -> None:
    """Somebody has set the fork's visibility, so no restore may change it."""
    meta.ancestry = replace(meta.ancestry, closed_by=())


def note_change(state: ShardState, context: Context) -> None:
    """Backups and the archive copy a new revision. This is no activity, so the time of the last
    write stays, and with it the expiry."""
    context.meta.revision += 1
    state.changes.touch(context)
