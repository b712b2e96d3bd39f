"""Runs slow work on a large window in a thread, so that it does not block the event loop (S1). The
thread uses a private copy of the shard's state machine.

The copy is read from the database, as after a restart, so it gives the same results as the original
(W5). Each replica can therefore decide for itself which commands it applies in this way.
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
    """A private copy of a shard's state machine, with which a thread can work on one context, and
    the database view that it reads from."""

    machine: Machine
    store: StateStore

    def apply(self, index: int, command: Command) -> CommandOutcome:
        """Apply a command to this copy of the state machine. It also loads the context's whole
        window, so that the copy stays usable after its database connection closes."""
        machine, context_of = self.machine, self.machine.contexts.get
        command = without_references(command, context_of, self.store)
        outcome = machine.apply(index, command, found_for(command, machine, context_of, self.store))
        for context in machine.contexts.values():
            context.window.items  # noqa: B018 - it loads them
            context.record()  # It caches what the next flush needs.
        return outcome


def items_in_memory(context: Context | None) -> list[Item] | None:
    """Return a window's items if all of them are in memory; otherwise None."""
    if context is None or context.window.unloaded.unread_count:
        return None
    return context.window.items_from(0)


def work_on_copy(
    store: StateStore,
    context_id: str,
    items: Sequence[Item] | None,
    job: Callable[[MachineCopy], Result],
) -> Result:
    """Run `job` on a copy of the state machine that is read from the database. Safe in any thread.

    `store` must be fully flushed, and must not be written during the call. `items` are the window's
    items, if they are already in memory. Raises `StorageError`.
    """
    with store.reader() as reader:
        machine = read_machine(reader.applied(), reader.policies())
        context = load_context(context_id, machine, reader, lambda at: partial(reader.messages, at))
        if context is not None and items is not None:
            context.window.unloaded = context.window.unloaded.with_first(items)
        return job(MachineCopy(machine, reader))


def adopt(machine: Machine, copy: Machine) -> None:
    """Replace a state machine's state with that of its copy. The original must not have changed
    since it was copied. Contexts are updated in place, because requests may hold references to
    them."""
    contexts = machine.contexts
    for context_id, new in copy.contexts.items():
        kept = contexts.setdefault(context_id, new)
        for name in Context.__slots__:
            setattr(kept, name, getattr(new, name))
        if context_id in copy.changes.contexts:
            copy.changes.touch(kept)
    vars(machine).update(vars(copy), contexts=contexts)
