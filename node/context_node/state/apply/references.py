"""Keeps Raft log entries small when a command puts many old messages back into a window.

The leader strips the messages' bodies from the command, and each replica reads them from its own
database:

    data = encode_command(by_reference(command, context))
    ...
    command = with_messages(command, list(referred(command, context, rows)))

If the messages are erased or moved to the archive in between, the command is refused as stale.
"""

from collections.abc import Iterator, Sequence
from typing import TypeVar

from msgspec.structs import replace

from context_node.state.api.errors import Stale
from context_node.state.apply.checks import check_basis
from context_node.state.shard.commands import (
    AppendMessages,
    Command,
    PutConfig,
    RebuildWindow,
    StoredMessage,
    SwitchBranch,
    returning,
)
from context_node.state.shard.context import Context, Rows, RowsGone

CARRIED_BYTES_MAX = 1 << 20
"""The maximum bytes of stored messages to copy into a Raft log entry that rebuilds a window. Above
this, the entry lists only their seqs, and each replica reads the messages from its own database."""

Returning = AppendMessages | PutConfig | RebuildWindow | SwitchBranch
AnyReturning = TypeVar("AnyReturning", bound=Returning)


def has_references(command: Command) -> bool:
    return any(not message.body for message in returning(command))


def by_reference(command: AnyReturning, context: Context | None) -> AnyReturning:
    """Shrink a large Raft command by replacing the stored messages in it with references.

    Some commands, such as rebuilding a window, carry old messages that each replica can read from
    its own database instead. Messages that are only in the archive, or may still change, stay in
    the command.
    """
    messages = returning(command)
    if sum([len(message.body) for message in messages]) <= CARRIED_BYTES_MAX:
        return command
    if context is None or command.basis is None:
        return command
    trimmed_seq, last_seq = (
        context.meta.archive.trimmed_seq,
        min(context.meta.last_seq, context.meta.sealed_seq + 1),
    )
    named = [
        replace(each, body=b"", info=b"") if trimmed_seq < each.seq < last_seq else each
        for each in messages
    ]
    basis = replace(command.basis, trimmed_seq=trimmed_seq)
    return replace(with_messages(command, named), basis=basis)


def referred(command: Returning, context: Context, rows: Rows) -> Iterator[StoredMessage]:
    """Yield the full stored messages that a Raft command needs to rebuild a window. Yields nothing
    if the context has changed in a way that invalidates the command.

    The command may give only a message's seq. Its content is then read from the database with
    `rows`, so flush pending writes first. Raises `RowsGone` if it is not there.
    """
    assert command.basis is not None
    try:
        check_basis(context, command.basis)
    except Stale:
        return
    for message in returning(command):
        if message.body:
            yield message
        elif found := list(rows([(message.seq, message.seq)])):
            yield replace(message, body=found[0][1], info=found[0][2])
        else:
            raise RowsGone(f"The database lacks message {message.seq}.")


def with_messages(command: AnyReturning, messages: Sequence[StoredMessage]) -> AnyReturning:
    """Return a copy of a command that rebuilds a window, with its list of messages replaced by
    `messages`.

    This is used to strip the messages' bodies before the command enters the Raft log, and to fill
    them in again afterwards.
    """
    if isinstance(command, RebuildWindow):
        return replace(command, messages=tuple(messages))
    if isinstance(command, SwitchBranch | PutConfig):
        assert command.head is not None
        return replace(command, head=replace(command.head, messages=tuple(messages)))
    assert command.parent is not None
    return replace(command, parent=replace(command.parent, messages=tuple(messages)))
