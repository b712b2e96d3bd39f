"""Keeps a context's `WriteTimes`.

Comparing the context before and after each command catches every way in which a part can change.
"""

from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any, NamedTuple

import msgspec
from msgspec.structs import replace

from context_node.state.shard import write_times as parts
from context_node.state.shard.approvals import Approvals
from context_node.state.shard.commands import (
    AppendMessages,
    ContextCommand,
    FinishLoad,
    PinMessage,
    RewriteWindow,
)
from context_node.state.shard.context import Config, Context, ContextMeta
from context_node.state.shard.members import with_members
from context_node.state.shard.readers import Readers
from context_node.state.shard.shard_state import ShardState
from context_node.state.shard.write_times import Change, VersionTime, WriteTimes
from context_windows.compaction import previous_rules
from context_windows.window.extents import Summary
from context_windows.window.preambles import NO_PREAMBLE, Preamble

_decode = msgspec.json.Decoder(dict[str, Any]).decode


class _Parts(NamedTuple):
    status: int
    metadata: bytes
    members: bytes
    readers: Readers
    config: Config
    overridden: Config | None
    approvals: Approvals
    preamble: Preamble
    patched_revision: int


class Before(NamedTuple):
    """A context as it was before a command. All values are immutable."""

    revision: int
    version: int
    chosen_seq: int
    updated_at_ms: int
    parts: _Parts


def before_command(context: Context | None) -> Before | None:
    if context is None:
        return None
    meta = context.meta
    return Before(meta.revision, meta.version, meta.chosen_seq, meta.updated_at_ms, _parts(context))


def note_writes(state: ShardState, command: ContextCommand, before: Before | None) -> None:
    """Record what a command has just changed in its context."""
    context = state.contexts.get(command.context_id)
    if context is None or previous_rules.apply_to(command.rules.compaction_revision, up_to=6):
        return
    if type(command) is FinishLoad and command.base_version is None:
        return  # A restored context keeps the record of its original.
    meta = context.meta
    if before is None:
        is_fork = type(command) is FinishLoad  # Its first version is not that of a message.
        first = (VersionTime(meta.version, state.clock_ms, meta.chosen_seq),) if is_fork else ()
        meta.written = WriteTimes(versions=first)
        return
    if meta.revision == before.revision:
        return
    if meta.written is None:
        meta.written = WriteTimes(before.updated_at_ms)
    found, versions = list[tuple[int, bool]](), list[VersionTime]()
    if (now := _parts(context)) != before.parts:
        found += [*_changed(before.parts, now), *_patched(state, context, before.revision)]
    if type(command) is RewriteWindow:
        found += [(part, True) for part in _new_summaries(context)]
    if type(command) is PinMessage:
        found.append((parts.pin_part(command.seq), command.pinned))
    changes = [Change(part, state.clock_ms, is_new) for part, is_new in found]
    if (old := before.parts.config).retention != meta.config.retention:
        former = old.retention, old.retention_floor
        changes.append(Change(parts.RETENTION, state.clock_ms, not old.retention, former))
    has_moved = (meta.version, meta.chosen_seq) != (before.version, before.chosen_seq)
    if has_moved and not (type(command) is AppendMessages and meta.chosen_seq == meta.last_seq):
        versions = [VersionTime(meta.version, state.clock_ms, meta.chosen_seq)]
    if changes or versions:
        meta.written = meta.written.with_writes(changes, versions)


def _parts(context: Context) -> _Parts:
    meta = context.meta
    return _Parts(
        meta.status,
        meta.metadata,
        meta.members,
        meta.readers,
        meta.config,
        meta.overridden,
        meta.approvals,
        context.preamble,
        meta.rows.patched_revision,
    )


def _changed(old: _Parts, new: _Parts) -> Iterator[tuple[int, bool]]:
    """Yield each part that differs, and whether it is new."""
    if old.status != new.status:
        yield parts.STATUS, False
    if _settings(old) != _settings(new):
        yield parts.SETTINGS, False
    if old.preamble != new.preamble:
        yield parts.PREAMBLE, old.preamble == NO_PREAMBLE
    if (old.metadata, old.members) != (new.metadata, new.members):
        shown = (_decode(with_members(each.metadata, each.members)) for each in (old, new))
        yield from _changed_fields(parts.metadata_part, *shown)
    for user in sorted({user for user, _ in old.readers.own.items() ^ new.readers.own.items()}):
        own = old.readers.own_of(user), new.readers.own_of(user)
        yield from _changed_fields(partial(parts.own_part, user), *own)


def _settings(found: _Parts) -> tuple[object, ...]:
    configs = found.config, found.overridden or found.config
    return found.approvals, *[replace(one, retention="", retention_floor=None) for one in configs]


def _changed_fields(
    part_of: Callable[[str], int], *versions: Mapping[str, Any]
) -> Iterator[tuple[int, bool]]:
    old, new = versions
    for name in sorted(old.keys() | new.keys()):
        if name not in old or name not in new or old[name] != new[name]:
            yield part_of(name), name not in old


def _new_summaries(context: Context) -> list[int]:
    summaries = (each for each in context.window_extents() if type(each) is Summary)
    new = (each for each in summaries if each.origin[0] == context.meta.version)
    return sorted({parts.summary_part(each.first, each.last) for each in new})


def _patched(state: ShardState, context: Context, revision: int) -> Iterator[tuple[int, bool]]:
    """Yield the parts for the messages whose metadata was patched after `revision`."""
    for seq, row in sorted(state.changes.patched.get(context.ordinal, {}).items()):
        if row.revision > revision:
            yield parts.patched_part(seq), _was_never_patched(context.meta, seq)


def _was_never_patched(meta: ContextMeta, seq: int) -> bool:
    written, part = meta.written, parts.patched_part(seq)
    if written is None or written.since_ms or seq <= meta.history.copied_seq:
        return False
    return all(change.part != part for change in written.changes)
