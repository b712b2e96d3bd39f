"""Keeps Raft log entries small by leaving out message bodies that the replicas already have. This
matters when a command puts many old messages back into a window.

The leader strips the bodies with `by_reference`. Each replica reads them from its own database with
`referred`, and puts them back with `with_messages`. If a message has meanwhile been erased or moved
to the archive, the command is refused.
"""

from collections.abc import Iterator, Sequence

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


def has_references(command: Command) -> bool:
    return any(not message.body for message in returning(command))


def by_reference[AnyReturning: Returning](
    command: AnyReturning, context: Context | None
) -> AnyReturning:
    """Shrink a large Raft command by leaving out the content of messages that every replica already
    stores. Each replica reads those messages from its own database instead. Messages that may still
    change keep their content."""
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
    """Yield the stored messages that a Raft command refers to, using `rows` to load their content
    from the database. Yields nothing if the command is outdated.

    Flush pending writes first. Raises `RowsGone` if a message is not in the database.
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


def with_messages[AnyReturning: Returning](
    command: AnyReturning, messages: Sequence[StoredMessage]
) -> AnyReturning:
    """Return a copy of `command` that carries `messages` instead of its own.

    This is used to keep the Raft log small. Messages that are already stored are logged without
    their bodies, which are filled in again later.
    """
    if isinstance(command, RebuildWindow):
        return replace(command, messages=tuple(messages))
    if isinstance(command, SwitchBranch | PutConfig):
        assert command.head is not None
        return replace(command, head=replace(command.head, messages=tuple(messages)))
    assert command.parent is not None
    return replace(command, parent=replace(command.parent, messages=tuple(messages)))
