"""Notes that a context shares quotes with others, and takes them back.

Invariant: the command that takes something from a marked context also puts a `Withdrawal` into the
state of its shard, so no failure loses it. `service/windows/withdrawals.py` carries it out.
"""

from typing import NamedTuple

from msgspec.structs import replace

from context_node.state.api.errors import Stale
from context_node.state.shard.commands import (
    BeginWithdrawal,
    ShareContext,
    Shared,
    WithdrawQuotes,
    WithholdMessages,
)
from context_node.state.shard.context import Context
from context_node.state.shard.erasures import erased_seqs
from context_node.state.shard.hiding import Hiding
from context_node.state.shard.shard_state import Event, ShardState, compaction_event
from context_node.state.shard.sharing import RecallScope, Withdrawal
from context_node.state.window.recalled_blocks import source_ids
from context_windows.compaction.plan import NOTHING

SCOPES_MAX = 256


def share(state: ShardState, command: ShareContext) -> None:
    """Mark a context. No client sees that, so it gets no new revision or time."""
    context = state.existing(command)
    sharing = context.meta.sharing
    if command.scope not in sharing.shared_in and command.scope.has(context.meta.metadata):
        context.meta.sharing = replace(sharing, shared_in=(*sharing.shared_in, command.scope))
        state.changes.touch(context)


def withhold(state: ShardState, command: WithholdMessages) -> None:
    """This is no activity of the context, so its retention goes on. The new revision makes backups
    and the archive copy its record."""
    context = state.existing(command)
    meta = context.meta
    has_grown = meta.last_seq > command.last_seq
    through_seq = max(command.through_seq, meta.last_seq if has_grown else 0)
    if through_seq > meta.sharing.withheld_seq:
        meta.sharing = replace(meta.sharing, withheld_seq=through_seq)
        meta.revision += 1
        state.changes.touch(context)


class SharedState(NamedTuple):
    """All that decides whether the quotes of a context may stay."""

    status: int
    erasures: int
    hiding: Hiding | None
    withheld_seq: int
    is_in_scopes: tuple[bool, ...]


def shared_state(context: Context | None) -> SharedState | None:
    """None if the context is not marked."""
    if context is None or not (scopes := (meta := context.meta).sharing.shared_in):
        return None
    is_in_scopes = tuple([scope.has(meta.metadata) for scope in scopes])
    history, withheld_seq = meta.history, meta.sharing.withheld_seq
    return SharedState(
        meta.status, len(history.erasures), history.hiding, withheld_seq, is_in_scopes
    )


def note_withdrawal(state: ShardState, index: int, context: Context, before: SharedState) -> None:
    """Withdraw all quotes of a context if entry `index` has purged it, or has changed its
    `shared_state` by more than a new mark."""
    meta, now = context.meta, shared_state(context)
    assert now is not None
    if context.id not in state.contexts:
        state.withdrawals[index] = Withdrawal(context.id, meta.sharing.shared_in, (0,))
    elif now._replace(is_in_scopes=now.is_in_scopes[: len(before.is_in_scopes)]) != before:
        erased = tuple(erased_seqs(meta.history.erasures[before.erasures :]))
        state.withdrawals[index] = Withdrawal(context.id, meta.sharing.shared_in, erased)


def begin_withdrawal(state: ShardState, index: int, command: BeginWithdrawal) -> None:
    """A shard tells the newest scopes apart, so that one user's erasures stop no other's recall."""
    indexes = state.withdrawn_indexes
    for key in map(_key, command.scopes):
        indexes.pop(key, None)
        indexes[key] = index
    while len(indexes) > SCOPES_MAX:
        state.withdrawn_index = indexes.pop(next(iter(indexes)))


def check_not_withdrawn(state: ShardState, context: Context, shared: Shared) -> None:
    """Raises `Stale` if an append may bring quotes that the context must not get any more."""
    index = state.withdrawn_indexes.get(_key(shared.scope), state.withdrawn_index)
    if shared.searched_index < index or not state.recalls_in(context.meta, shared.scope):
        raise Stale("Quotes of other contexts were withdrawn during the search.")


def _key(scope: RecallScope) -> int:
    return int(scope.digest[:8], 16)


def withdraw_quotes(state: ShardState, command: WithdrawQuotes) -> Event | None:
    """Remove the blocks. That is no activity of the context, so its retention goes on."""
    context, gone = state.existing(command), set(command.sources)
    items = context.window.items
    kept = [item for item in items if gone.isdisjoint(source_ids(item))]
    if len(kept) == len(items):
        return None
    context.window.replace_items(kept)
    context.meta.version += 1
    context.meta.revision += 1
    state.note_rewrite(context, NOTHING, "erasure")
    state.changes.touch(context)
    return replace(compaction_event(context), is_withdrawal=True)
