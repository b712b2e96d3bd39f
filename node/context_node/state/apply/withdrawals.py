"""Removes a chat's text from the user's other chats when it is erased or hidden.

A window may quote other chats of the same user, which are then marked as quoted. Invariant: a
command that removes content from a marked chat also stores a cleanup task (`Withdrawal`), so no
failure can lose that task. `service/windows/withdrawals.py` carries it out.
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
    """Record that the user's other chats may quote this context, so that a later erasure removes
    those quotes too. The context's revision and times do not change."""
    context = state.existing(command)
    sharing = context.meta.sharing
    if command.scope not in sharing.shared_in and command.scope.has(context.meta.metadata):
        context.meta.sharing = replace(sharing, shared_in=(*sharing.shared_in, command.scope))
        state.changes.touch(context)


def withhold(state: ShardState, command: WithholdMessages) -> None:
    """Stop the user's other chats from quoting this context's messages up to a seq. This does not
    count as a write that postpones the context's expiry."""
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
    """What decides which of a context's messages the user's other chats may quote. If a command
    changes any of it, as an erasure does, the existing quotes must be removed."""

    status: int
    erasures: int
    hiding: Hiding | None
    withheld_seq: int
    is_in_scopes: tuple[bool, ...]


def shared_state(context: Context | None) -> SharedState | None:
    """Capture what decides which of a context's messages other chats may quote, to compare before
    and after a command. Return None if no other chat can have quoted this context."""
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
    """Invalidate the searches across a user's chats that began before log entry `index`, so that
    they cannot put freshly erased text into a window."""
    # Recent scopes are tracked separately, so that one user's erasure does not disturb another's
    # recall.
    indexes = state.withdrawn_indexes
    for key in map(_key, command.scopes):
        # Reinserting keeps the dict ordered by index, so the oldest scope is dropped first.
        indexes.pop(key, None)
        indexes[key] = index
    while len(indexes) > SCOPES_MAX:
        state.withdrawn_index = indexes.pop(next(iter(indexes)))


def check_not_withdrawn(state: ShardState, context: Context, shared: Shared) -> None:
    """Raise `Stale` if an append's quotes from the user's other chats may be outdated: text was
    erased or hidden there since the search, or this context may no longer read those chats."""
    index = state.withdrawn_indexes.get(_key(shared.scope), state.withdrawn_index)
    if shared.searched_index < index or not state.recalls_in(context.meta, shared.scope):
        raise Stale("Quotes of other contexts were withdrawn during the search.")


def _key(scope: RecallScope) -> int:
    return int(scope.digest[:8], 16)


def withdraw_quotes(state: ShardState, command: WithdrawQuotes) -> Event | None:
    """Remove from a context's window all quotes from the chats in `command.sources`, for example
    after an erasure there. This does not postpone the context's expiry."""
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
