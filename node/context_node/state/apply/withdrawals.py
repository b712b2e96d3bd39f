"""Removes quotes of a chat from the same user's other chats, once the quoted text is erased or
hidden.

A chat is flagged before others may quote it. Any command that removes content from a flagged chat
also stores a cleanup task, a `Withdrawal`. Both happen in one Raft entry, so a crash cannot lose
the task. `service/windows/withdrawals.py` carries it out.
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
    those quotes too. This does not affect the context's change counter or its timestamps."""
    context = state.existing(command)
    sharing = context.meta.sharing
    if command.scope not in sharing.shared_in and command.scope.has(context.meta.metadata):
        context.meta.sharing = replace(sharing, shared_in=(*sharing.shared_in, command.scope))
        state.changes.touch(context)


def withhold(state: ShardState, command: WithholdMessages) -> None:
    """Stop the user's other chats from quoting this context's messages up to `command.through_seq`,
    for example because they mention a fact that should be forgotten. This does not postpone the
    context's expiry."""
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
    """The properties of a context that determine which of its messages other chats may quote. They
    are compared before and after a command. If they differ, as after an erasure, existing quotes of
    the context must be removed."""

    status: int
    erasures: int
    hiding: Hiding | None
    withheld_seq: int
    is_in_scopes: tuple[bool, ...]


def shared_state(context: Context | None) -> SharedState | None:
    """Return the properties of a context that determine which of its messages other chats may
    quote, so that the caller can see whether a command changes them. Return None if the context has
    never been shared with other chats."""
    if context is None or not (scopes := (meta := context.meta).sharing.shared_in):
        return None
    is_in_scopes = tuple([scope.has(meta.metadata) for scope in scopes])
    history, withheld_seq = meta.history, meta.sharing.withheld_seq
    return SharedState(
        meta.status, len(history.erasures), history.hiding, withheld_seq, is_in_scopes
    )


def note_withdrawal(state: ShardState, index: int, context: Context, before: SharedState) -> None:
    """Schedule the removal of this context's text from the chats that quote it, if the command just
    applied requires that. Erasing or hiding a message does, for example.

    `before` is the result of `shared_state` before the command, and `index` is the command's Raft
    log index.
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
    """Check that an append may still use the quotes that the leader found for it in the user's
    other chats.

    Raises `Stale` if text in those chats has been erased or hidden in the meantime, or if this
    context has lost access to them.
    """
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
