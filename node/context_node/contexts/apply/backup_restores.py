"""Restores a backup: the policies into the system group, and rows into empty shards.

Restored rows go to the database as they are; no context is loaded. A replica has them only after
its next flush, so a shard applies no command for a context while its restore runs (W5). The
exception are the erasures that the restore repeats, before which a replica flushes.

Invariants: a part is applied once, and only after the one before; a refused command changes
nothing.
"""

from msgspec.structs import replace

from context_node.contexts.api.backup_parts import ClusterRestore
from context_node.contexts.api.errors import Unavailable, Unprocessable
from context_node.contexts.api.results import CommandResult, Done
from context_node.contexts.shard.changes import RestoredPiece
from context_node.contexts.shard.commands import PolicyRecord, RestorePolicies
from context_node.contexts.shard.context import read_meta
from context_node.contexts.shard.policies import parse_policy
from context_node.contexts.shard.restore_state import (
    BeginRestore,
    EndRestore,
    RestoreProgress,
    RestoreRows,
)
from context_node.contexts.shard.retention import held
from context_node.contexts.shard.shard_state import Event, ShardState
from context_node.contexts.window.preambles import NO_PREAMBLE

NOT_EMPTY = (
    "The cluster has other contexts, and a restore never overwrites or merges. Restore into a new"
    " cluster, and keep apps away from it until the restore has begun."
)


def begin_restore(state: ShardState, index: int, command: BeginRestore) -> CommandResult:
    """Raises `Unprocessable` if a context was created since the leader looked, or another restore
    runs."""
    if state.restore.backup == command.backup:
        return Done()
    if state.restore.is_running:
        raise _other_restore(state.restore.backup)
    if state.next_ordinal != command.next_ordinal:
        raise Unprocessable(NOT_EMPTY)
    base = max(state.clock_ms, state.restore.incarnation_base + index)
    state.restore = RestoreProgress(command.backup, 0, True, state.next_ordinal, base)
    return Done()


def restore_rows(state: ShardState, command: RestoreRows) -> CommandResult:
    """Apply a part. Raises the errors of `is_next_part`, and `Unavailable` if the instructions of a
    policy are not counted."""
    if not is_next_part(state.restore, command.backup, command.number):
        return Done()
    if command.ordinal != state.next_ordinal:
        raise Unavailable("The restore has begun again; send the part again.", retry_after_s=1)
    metas = [
        read_meta(piece.end.record) if piece.end is not None and piece.end.id else None
        for piece in command.pieces
    ]
    for config in {meta.config for meta in metas if meta is not None}:
        state.preamble(config, NO_PREAMBLE)  # raises if not counted
    changes = state.changes
    for piece, meta in zip(command.pieces, metas, strict=True):
        changes.add_restored(RestoredPiece(state.next_ordinal, piece, meta))
        state.next_ordinal += piece.end is not None
        if meta is not None:
            state.follow(meta.config.tokenizer, None, meta.config.policy.ref)
    state.restore = replace(state.restore, parts=command.number)
    return Done()


def end_restore(state: ShardState, command: EndRestore) -> tuple[CommandResult, Event | None]:
    """Raises the errors of `is_next_part`."""
    if not is_next_part(state.restore, command.backup, command.parts + 1):
        return Done(), None
    backup = "" if command.is_cancelled else command.backup
    state.restore = replace(state.restore, backup=backup, is_running=False)
    state.retention = held(state.retention, command.at_ms)
    # The rows of an incomplete context must not become those of the next one.
    state.next_ordinal += 1
    return Done(), Event("restored", "")


def is_next_part(progress: RestoreProgress, backup: str, number: int) -> bool:
    """Whether the shard waits for this part; False if it has it. Raises `Unprocessable` for a part
    of another backup, or after a gap."""
    if progress.backup != backup:
        raise Unprocessable("This restore has not begun; run the command again.")
    if not progress.is_running or number <= progress.parts:
        return False
    if number > progress.parts + 1:
        raise Unprocessable(f"Part {progress.parts + 1} is missing; run the command again.")
    return True


def check_takes(found: ClusterRestore, backup: str) -> None:
    """Raises `Unprocessable` unless each shard is empty, or has the restore of this backup."""
    others = [shard for shard in found.shards if shard.backup != backup]
    for shard in others:
        if shard.is_running:
            raise _other_restore(shard.backup)
    if any(shard.has_contexts for shard in others):
        raise Unprocessable(NOT_EMPTY)


def _other_restore(backup: str) -> Unprocessable:
    """The error of a shard that is in the middle of another restore."""
    name = backup.partition("/")[0]  # as `--name` takes it
    return Unprocessable(
        f"The restore of {name} into this cluster is not complete. Repeat that one, or restore"
        " into a new cluster.",
        backup=backup,
    )


def restore_policies(state: ShardState, command: RestorePolicies) -> CommandResult:
    """In the system group: add the policies of a backup, once."""
    if state.restore.backup == command.backup:
        return Done()
    state.restore = RestoreProgress(command.backup)
    for record in command.records:
        present = state.policies.get(record.name)
        merged = record if present is None else _merged(present.record, record)
        state.policies[record.name] = parse_policy(merged)
        state.changes.policies.add(record.name)
    return Done()


def _merged(present: PolicyRecord, restored: PolicyRecord) -> PolicyRecord:
    """The policy of a name that the cluster and the backup both have. The cluster's settings stay,
    unless it has deleted them. The generation is above that of any other settings, so that shards
    copy it and contexts adopt it."""
    if has_same_settings(present, restored):
        return replace(restored, generation=max(present.generation, restored.generation))
    kept, other = (restored, present) if present.deleted else (present, restored)
    return replace(kept, generation=max(kept.generation, other.generation + 1))


def has_same_settings(one: PolicyRecord, other: PolicyRecord) -> bool:
    """Whether two policies differ at most in generation and times."""
    return other == replace(
        one,
        generation=other.generation,
        created_at_ms=other.created_at_ms,
        updated_at_ms=other.updated_at_ms,
    )
