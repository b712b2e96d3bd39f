"""Applies commands to a state database outside a node."""

from collections.abc import Collection, Iterable
from functools import partial

from msgspec.structs import replace

from context_node.contexts.api.results import CommandResult
from context_node.contexts.shard.changes import Changes
from context_node.contexts.shard.commands import (
    Command,
    NoteArchived,
    PreparedCommand,
    decode_command,
)
from context_node.contexts.shard.context import Context
from context_node.raft import EntryKind, LoggedEntry
from context_node.replication.command_needs import found_for, load_context, needs_stored_rows
from context_node.storage.state.mapping import read_machine, state_changes
from context_node.storage.state.state_store import StateStore

FLUSH_BYTES = 8 << 20
CONTEXTS_MAX = 1_000
"""Maximum number of contexts in memory."""


class Replay:
    """The state machine of a database. All methods raise `StorageError`."""

    def __init__(self, store: StateStore) -> None:
        self.machine = read_machine(store.applied(), store.policies())
        self._store = store
        self._index, self._term = store.applied().index, store.applied().term

    def run(self, entries: Iterable[LoggedEntry], *, rebuilt: Collection[str] = ()) -> None:
        """Apply the entries that follow the database's state, and store their effects.
        `rebuilt` are the ids of contexts that have another window than at that time.
        Raises `msgspec.DecodeError` for a command of a newer version."""
        for index, term, kind, data, _ in entries:
            self._index, self._term = index, term
            command = decode_command(data) if kind == EntryKind.NORMAL and data else None
            # Archive positions would only trim messages.
            if command is not None and not isinstance(command, NoteArchived):
                if isinstance(command, PreparedCommand) and command.context_id in rebuilt:
                    command = _for_any_window(command)
                self.apply(index, command)
        self.flush()

    def apply(self, index: int, command: Command) -> CommandResult:
        """Apply a command as that of entry `index`."""
        machine = self.machine
        if reads_rows := needs_stored_rows(command, machine):
            self.flush()
        found = found_for(command, machine, self._context, self._store)
        result, _ = machine.apply(index, command, found)
        is_full = (
            machine.changes.pending_bytes > FLUSH_BYTES or len(machine.contexts) > CONTEXTS_MAX
        )
        if is_full or reads_rows:
            self.flush()
        return result

    def flush(self) -> None:
        """Store all changes."""
        conf_state = self._store.applied().conf_state
        self._store.flush(state_changes(self.machine, self._index, self._term, conf_state))
        self.machine.changes = Changes()
        self.machine.contexts.clear()

    def _context(self, context_id: str) -> Context | None:
        return self.machine.contexts.get(context_id) or load_context(
            context_id, self.machine, self._store, lambda at: partial(self._store.messages, at)
        )


def _for_any_window(command: PreparedCommand) -> PreparedCommand:
    """The command without the versions in its basis. In a rebuilt context these would make every
    command stale, also those that the cluster has acknowledged."""
    if command.basis is None:
        return command
    return replace(command, basis=replace(command.basis, epoch=None, version=None))
