"""Marks the contexts that others quote, and withdraws the quotes when their source changes.

Invariant: a command that removes content from a marked context also adds a `Withdrawal` to the
shard's state, so no failure can lose it. `service/windows/withdrawals.py` carries it out.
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
    """Mark a context as quoted by other contexts. Clients cannot see the mark, so its revision and
    times do not change."""
    context = state.existing(command)
    sharing = context.meta.sharing
    if command.scope not in sharing.shared_in and command.scope.has(context.meta.metadata):
        context.meta.sharing = replace(sharing, shared_in=(*sharing.shared_in, command.scope))
        state.changes.touch(context)


def withhold(state: ShardState, command: WithholdMessages) -> None:
    """Stop other contexts from recalling this context's messages up to a seq. This does not extend
    its retention."""
    context = state.existing(command)
    meta = context.meta
    has_grown = meta.last_seq > command.last_seq
    through_seq = max(command.through_seq, meta.last_seq if has_grown else 0)
    if through_seq > meta.sharing.withheld_seq:
        meta.sharing = replace(meta.sharing, withheld_seq=through_seq)
        # The new revision makes backups and the archive copy the record.
        meta.revision += 1
        state.changes.touch(context)


class SharedState(NamedTuple):
    """The properties of a context whose change requires removing its quotes from other contexts."""

    status: int
    erasures: int
    hiding: Hiding | None
    withheld_seq: int
    is_in_scopes: tuple[bool, ...]


def shared_state(context: Context | None) -> SharedState | None:
    """Return the properties on which quotes of this context depend, or None if no other context may
    have quoted it."""
    if context is None or not (scopes := (meta := context.meta).sharing.shared_in):
        return None
    is_in_scopes = tuple([scope.has(meta.metadata) for scope in scopes])
    history, withheld_seq = meta.history, meta.sharing.withheld_seq
    return SharedState(
        meta.status, len(history.erasures), history.hiding, withheld_seq, is_in_scopes
    )


def note_withdrawal(state: ShardState, index: int, context: Context, before: SharedState) -> None:
    """Schedule the removal of a context's quotes from other contexts, if log entry `index` has
    purged it or changed what may be quoted."""
    meta, now = context.meta, shared_state(context)
    assert now is not None
    if context.id not in state.contexts:
        state.withdrawals[index] = Withdrawal(context.id, meta.sharing.shared_in, (0,))
    elif now._replace(is_in_scopes=now.is_in_scopes[: len(before.is_in_scopes)]) != before:
        erased = tuple(erased_seqs(meta.history.erasures[before.erasures :]))
        state.withdrawals[index] = Withdrawal(context.id, meta.sharing.shared_in, erased)


def begin_withdrawal(state: ShardState, index: int, command: BeginWithdrawal) -> None:
    """Invalidate the recall searches that are in progress in the command's scopes. Recent scopes
    are tracked separately, so that one user's erasure does not disturb another's recall."""
    indexes = state.withdrawn_indexes
    for key in map(_key, command.scopes):
        # Reinserting keeps the dict ordered by index, so the oldest scope is dropped first.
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
    """Remove the quotes of the given contexts from a window. This does not extend the context's
    retention."""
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
