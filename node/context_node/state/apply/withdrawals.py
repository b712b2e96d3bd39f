"""Removes erased or hidden text from the other chats that quote it.

A window may quote the same user's other chats, which are first marked as quotable. Removing content
from a marked chat also stores a cleanup task (`Withdrawal`). The removal and the task share one
Raft entry, so a crash cannot lose the task. `service/windows/withdrawals.py` runs these tasks.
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
    """Mark a context as one that the user's other chats may quote. If its text is erased later, the
    mark shows that their quotes must be removed too.

    The context's revision and timestamps do not change.
    """
    context = state.existing(command)
    sharing = context.meta.sharing
    if command.scope not in sharing.shared_in and command.scope.has(context.meta.metadata):
        context.meta.sharing = replace(sharing, shared_in=(*sharing.shared_in, command.scope))
        state.changes.touch(context)


def withhold(state: ShardState, command: WithholdMessages) -> None:
    """Stop the user's other chats from quoting this context's messages, up to
    `command.through_seq`.

    This is used when the messages mention a fact that should be forgotten. Unlike a normal write,
    it does not restart the context's retention period.
    """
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
    """The properties of a context that decide what other chats may quote from it. Comparing them
    before and after a write shows whether existing quotes must be removed."""

    status: int
    erasures: int
    hiding: Hiding | None
    withheld_seq: int
    is_in_scopes: tuple[bool, ...]


def shared_state(context: Context | None) -> SharedState | None:
    """Capture the state that decides what other chats may quote from this context. Callers compare
    it before and after a command.

    Returns None if the context was never shared with other chats.
    """
    if context is None or not (scopes := (meta := context.meta).sharing.shared_in):
        return None
    is_in_scopes = tuple([scope.has(meta.metadata) for scope in scopes])
    history, withheld_seq = meta.history, meta.sharing.withheld_seq
    return SharedState(
        meta.status, len(history.erasures), history.hiding, withheld_seq, is_in_scopes
    )


def note_withdrawal(state: ShardState, index: int, context: Context, before: SharedState) -> None:
    """Check whether the command just applied has invalidated quotes of this chat in other chats,
    for example by erasing a message. If so, schedule their removal.

    `index` is the command's Raft log index. Get `before` by calling `shared_state(context)` before
    applying the command.
    """
    meta, now = context.meta, shared_state(context)
    assert now is not None
    if context.id not in state.contexts:
        state.withdrawals[index] = Withdrawal(context.id, meta.sharing.shared_in, (0,))
    # Joining a further scope invalidates no quotes, so compare only the scopes from before.
    elif now._replace(is_in_scopes=now.is_in_scopes[: len(before.is_in_scopes)]) != before:
        erased = tuple(erased_seqs(meta.history.erasures[before.erasures :]))
        state.withdrawals[index] = Withdrawal(context.id, meta.sharing.shared_in, erased)


def begin_withdrawal(state: ShardState, index: int, command: BeginWithdrawal) -> None:
    """Keep searches that are still running from bringing erased text back.

    A search of a user's chats may have read the text just before it was erased. This marks searches
    that began before Raft log entry `index` as outdated, so that their results enter no window.
    """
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
    """Raise `Stale` if the quotes in `shared` may no longer be added to the context's window.

    The quotes come from a search of the user's other chats. Since that search, text in those chats
    may have been erased or hidden, or this context may have lost access to them.
    """
    index = state.withdrawn_indexes.get(_key(shared.scope), state.withdrawn_index)
    if shared.searched_index < index or not state.recalls_in(context.meta, shared.scope):
        raise Stale("Quotes of other contexts were withdrawn during the search.")


def _key(scope: RecallScope) -> int:
    return int(scope.digest[:8], 16)


def withdraw_quotes(state: ShardState, command: WithdrawQuotes) -> Event | None:
    """Remove from a window the excerpts that were taken from the other chats in `command.sources`,
    for example because their text was erased. This does not postpone the context's expiry."""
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
