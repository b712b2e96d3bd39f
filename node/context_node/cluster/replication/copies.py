"""Runs slow work on a large window in a thread, so that it does not block the event loop.

The thread works on a private copy of the shard's state machine, read from the database. The copy
gives the same results as the original, so replicas stay identical even if only some of them use a
thread. See promises S1 and W5 in `docs/promises.md`.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple, TypeVar

from context_node.cluster.replication.command_needs import (
    found_for,
    load_context,
    without_references,
)
from context_node.state.apply.machine import Machine
from context_node.state.shard.commands import Command
from context_node.state.shard.context import Context
from context_node.state.shard.shard_state import CommandOutcome
from context_node.storage.databases.rows import read_machine
from context_node.storage.databases.state_store import StateStore
from context_windows.window.items import Item

Result = TypeVar("Result")


class MachineCopy(NamedTuple):
    """A private copy of a shard's state machine, together with its own connection for reading the
    database. It lets a thread do slow work on one context without touching the original."""

    machine: Machine
    store: StateStore

    def apply(self, index: int, command: Command) -> CommandOutcome:
        """Apply the Raft log command at `index` to this copy of the state machine, and return its
        outcome."""
        machine, context_of = self.machine, self.machine.contexts.get
        command = without_references(command, context_of, self.store)
        outcome = machine.apply(index, command, found_for(command, machine, context_of, self.store))
        # Load the whole window now, so that it stays usable after the database connection closes.
        for context in machine.contexts.values():
            context.window.items  # noqa: B018 - it loads them
            context.record()  # It caches what the next flush needs.
        return outcome


def items_in_memory(context: Context | None) -> list[Item] | None:
    """Return the messages and summaries that make up a context's window, if they are all in memory.
    Returns None if any would have to be read from the database, or if `context` is None."""
    if context is None or context.window.unloaded.unread_count:
        return None
    return context.window.items_from(0)


def work_on_copy(
    store: StateStore,
    context_id: str,
    items: Sequence[Item] | None,
    job: Callable[[MachineCopy], Result],
) -> Result:
    """Build a private copy of a shard's state machine with one context loaded, and return
    `job(copy)`. This is safe to call from any thread.

    The copy is read from the database `store`, which must be up to date and must not change during
    the call. If the contents of the context's window are already in memory, pass them as `items` to
    avoid reading them again. Raises `StorageError`.
    """
    with store.reader() as reader:
        machine = read_machine(reader.applied(), reader.policies())
        context = load_context(context_id, machine, reader, lambda at: partial(reader.messages, at))
        if context is not None and items is not None:
            context.window.unloaded = context.window.unloaded.with_first(items)
        return job(MachineCopy(machine, reader))


def adopt(machine: Machine, copy: Machine) -> None:
    """Bring `machine` up to date after a thread has applied a command to a private `copy` of it.
    `machine` must not have changed since the copy was made."""
    contexts = machine.contexts
    # Update the contexts in place, because requests may hold references to them.
    for context_id, new in copy.contexts.items():
        kept = contexts.setdefault(context_id, new)
        for name in Context.__slots__:
            setattr(kept, name, getattr(new, name))
        if context_id in copy.changes.contexts:
            copy.changes.touch(kept)
    vars(machine).update(vars(copy), contexts=contexts)
