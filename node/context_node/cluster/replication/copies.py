"""Runs slow work on a large window in a thread, so that it does not block the event loop.

The thread works on its own copy of the shard's state, loaded from the database. Using a thread must
never change the result, or replicas could diverge.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import NamedTuple

from context_node.cluster.replication.command_needs import (
    found_for,
    load_context,
    resolve_references,
)
from context_node.state.apply.machine import Machine
from context_node.state.shard.commands import Command
from context_node.state.shard.context import Context
from context_node.state.shard.shard_state import CommandOutcome
from context_node.storage.databases.rows import read_machine
from context_node.storage.databases.state_store import StateStore
from context_windows.window.items import Item


class MachineCopy(NamedTuple):
    """A copy of a shard's in-memory state, with its own database connection. A worker thread can
    run a slow command on the copy without touching the live state."""

    machine: Machine
    store: StateStore

    def apply(self, index: int, command: Command) -> CommandOutcome:
        """Apply a command to this copy of a shard's state, leaving the live state untouched.
        `index` is the command's position in the Raft log."""
        machine, context_of = self.machine, self.machine.contexts.get
        command = resolve_references(command, context_of, self.store)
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


def work_on_copy[Result](
    store: StateStore,
    context_id: str,
    items: Sequence[Item] | None,
    job: Callable[[MachineCopy], Result],
) -> Result:
    """Run `job` on a throwaway copy of one context's state, and return its result. Safe to call
    from any thread.

    The copy is read from the database `store`, which must be up to date and must not change during
    the call. If the window's messages are already in memory, pass them as `items`. Raises
    `StorageError`.
    """
    with store.reader() as reader:
        machine = read_machine(reader.applied(), reader.policies())
        context = load_context(context_id, machine, reader, lambda at: partial(reader.messages, at))
        if context is not None and items is not None:
            context.window.unloaded = context.window.unloaded.with_first(items)
        return job(MachineCopy(machine, reader))


def adopt(machine: Machine, copy: Machine) -> None:
    """Update a shard's in-memory state, `machine`, to match `copy`.

    Slow commands are applied to a copy in a worker thread, and this brings their result back.
    `machine` must not have changed in the meantime.
    """
    contexts = machine.contexts
    # Update the contexts in place, because requests may hold references to them.
    for context_id, new in copy.contexts.items():
        kept = contexts.setdefault(context_id, new)
        for name in Context.__slots__:
            setattr(kept, name, getattr(new, name))
        if context_id in copy.changes.contexts:
            copy.changes.touch(kept)
    vars(machine).update(vars(copy), contexts=contexts)
