"""Removes the copies of a message after it is erased or hidden.

Recall can copy a message into the windows of the same user's other chats. Erasing or hiding it
therefore queues a cleanup task, a `Withdrawal`. Both happen in one Raft entry, so a crash cannot
lose the task. `service/windows/quote_cleanups.py` runs the tasks.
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
    """Record that recall may copy this context's messages into the user's other chats. If a message
    is later erased, this record tells the node to look for copies."""
    context = state.existing(command)
    sharing = context.meta.sharing
    if command.scope not in sharing.shared_in and command.scope.has(context.meta.shown_metadata):
        context.meta.sharing = replace(sharing, shared_in=(*sharing.shared_in, command.scope))
        state.changes.touch(context)


def withhold(state: ShardState, command: WithholdMessages) -> None:
    """Keep a chat's messages up to `command.through_seq` from being recalled in the user's other
    chats. This is for messages that mention something that should be forgotten.

    It does not count as activity, so it does not postpone the chat's expiry.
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
    """The properties of a chat that control what recall may copy from it into other chats.

    Comparing them before and after a write shows whether existing copies must be removed, for
    example because a message was erased.
    """

    status: int
    erasures: int
    hiding: Hiding | None
    withheld_seq: int
    is_in_scopes: tuple[bool, ...]


def shared_state(context: Context | None) -> SharedState | None:
    """Return a snapshot of what this chat shares with the user's other chats through recall, or
    None if it has never shared anything.

    Compare the snapshots before and after a write, such as an erasure. If they differ, other chats
    may hold copied text that must now be removed.
    """
    if context is None or not (scopes := (meta := context.meta).sharing.shared_in):
        return None
    is_in_scopes = tuple([scope.has(meta.shown_metadata) for scope in scopes])
    history, withheld_seq = meta.history, meta.sharing.withheld_seq
    return SharedState(
        meta.status, len(history.erasures), history.hiding, withheld_seq, is_in_scopes
    )


def note_cleanup(state: ShardState, index: int, context: Context, before: SharedState) -> None:
    """Schedule a cleanup of other chats if a Raft command has purged this one, or has changed what
    recall may copy from it, for example by erasing a message. The other chats' windows may already
    hold copies.

    Call this after applying the command at log `index`. Pass `shared_state(context)` from before
    the command as `before`.
    """
    meta, now = context.meta, shared_state(context)
    assert now is not None
    if context.id not in state.contexts:
        state.quote_cleanups[index] = Withdrawal(context.id, meta.sharing.shared_in, (0,))
    # Joining a further scope invalidates no quotes, so compare only the scopes from before.
    elif now._replace(is_in_scopes=now.is_in_scopes[: len(before.is_in_scopes)]) != before:
        erased = tuple(erased_seqs(meta.history.erasures[before.erasures :]))
        state.quote_cleanups[index] = Withdrawal(context.id, meta.sharing.shared_in, erased)


def begin_cleanup(state: ShardState, index: int, command: BeginWithdrawal) -> None:
    """Invalidate the searches across a user's chats that began before Raft log entry `index`.

    This is part of erasing a message. A search in progress may already have read the message, and
    must not add it to another chat's window.
    """
    # Recent scopes are tracked separately, so that one user's erasure does not disturb another's
    # recall.
    indexes = state.cleanup_indexes
    for key in map(_key, command.scopes):
        # Reinserting keeps the dict ordered by index, so the oldest scope is dropped first.
        indexes.pop(key, None)
        indexes[key] = index
    while len(indexes) > SCOPES_MAX:
        state.cleanup_index = indexes.pop(next(iter(indexes)))


def check_may_quote(state: ShardState, context: Context, shared: Shared) -> None:
    """Raise `Stale` if search results from the user's other chats (`shared`) may no longer be added
    to this context's window.

    This happens if messages were erased or hidden during the search, or if the context lost access
    to those chats.
    """
    index = state.cleanup_indexes.get(_key(shared.scope), state.cleanup_index)
    if shared.searched_index < index or not state.recalls_in(context.meta, shared.scope):
        raise Stale("Quotes of other contexts were withdrawn during the search.")


def _key(scope: RecallScope) -> int:
    return int(scope.digest[:8], 16)


def remove_quotes(state: ShardState, command: WithdrawQuotes) -> Event | None:
    """Remove text that recall has copied into a context's window, for example because the original
    was erased. `command.sources` names the chats that the text came from. This does not postpone
    the context's expiry.

    Returns an event for subscribers, or None if the window had no such text.
    """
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
    return replace(compaction_event(context), is_quote_cleanup=True)
