"""Tracks how much of each chat is in the Postgres archive, and deletes the nodes' copies of
archived messages.

A copy is deleted only after Postgres has confirmed the write, so clients can still read the whole
chat. Messages in a window are always stored on the nodes.
"""

from collections.abc import Iterable

from context_node.state.api.context_keys import ContextKey
from context_node.state.api.errors import Unprocessable
from context_node.state.shard.commands import NoteArchived, StoredMessage, UseArchive
from context_node.state.shard.context import ArchivePosition, Context, rowid
from context_node.state.shard.shard_state import ShardState
from context_windows.window.extents import held_ranges
from context_windows.window.items import MessageItem
from context_windows.window.ranges import without


def use_archive(state: ShardState, command: UseArchive) -> None:
    """Point the shard at the archive database named in the command. Raises `Unprocessable` if its
    previous archive holds the only copy of some messages."""
    if command.archive_id == state.archive_id:
        return
    if state.has_trimmed:
        raise Unprocessable(
            f"Some messages of this shard exist only in archive {state.archive_id}, but the"
            f" configured archive is {command.archive_id}; use the former, or a full copy of it"
            " that includes its meta table.",
            archive_id=state.archive_id,
        )
    state.archive_id = command.archive_id
    state.archive_epoch += 1


def note_archived(state: ShardState, command: NoteArchived) -> None:
    """Record how much of each context the archive now has, and delete the local copies of messages
    that are no longer needed. This does not count as a write to those contexts, so their versions
    and timestamps stay the same."""
    gone: dict[int, list[tuple[int, int]]] = {}
    for reached in command.archived:
        context = state.find(ContextKey(reached.context_id, reached.incarnation))
        if context is None:
            continue
        meta = context.meta
        if meta.archive.epoch != state.archive_epoch:
            meta.archive = ArchivePosition(state.archive_epoch)
        # An abandoned streaming message would keep all later messages from being archived.
        context.seal_overdue(state.clock_ms)  # The messages behind them wait for that.
        if meta.archive.seq < reached.seq <= meta.sealed_seq:
            meta.archive.seq = reached.seq
        if meta.archive.revision < reached.revision <= meta.revision:
            meta.archive.revision = reached.revision
        upto = min(reached.trimmed_seq, meta.archive.seq)
        if upto > meta.archive.trimmed_seq:
            meta.archive.trimmed_seq = upto
            state.has_trimmed = True
            # Trim from the first message on: messages that an earlier trim had to leave in the
            # window may have left it since.
            gone[context.ordinal] = without([(1, upto)], held_ranges(context.window_extents()))
        state.changes.touch(context)
    if gone:
        state.changes.trim(gone)
    for erased in command.erased:
        state.erasures.pop(erased, None)


def bring_back(state: ShardState, context: Context, restored: Iterable[StoredMessage]) -> None:
    """Store messages fetched from the archive (`restored`) in the node's database again, if the
    context's window includes them. Windows are read only from that database."""
    trimmed = context.meta.archive.trimmed_seq
    if not trimmed:
        return
    held = {item.seq for item in context.window.items if type(item) is MessageItem}
    for message in restored:
        if message.seq <= trimmed and message.seq in held:
            row = (rowid(context.ordinal, message.seq), message.body, message.info)
            state.changes.messages.append(row)
            state.changes.pending_bytes += len(message.body) + len(message.info)
