"""Copies a context into a state machine of its own, where commands apply without any effect."""

import dataclasses
from copy import copy

from context_node.state.apply.machine import Machine
from context_node.state.shard.context import Context
from context_node.state.shard.shard_state import ShardState


def isolated(state: ShardState, context: Context) -> Machine:
    """Return a state machine with copies of `context` and of the shard's policies. Its `changes`
    are never stored. The context's window must be loaded (`Replica.load_window`)."""
    machine = Machine(clock_ms=state.clock_ms)
    machine.retention, machine.archive_epoch = state.retention, state.archive_epoch
    machine.policies = {
        name: dataclasses.replace(policy, sizes=dict(policy.sizes))
        for name, policy in state.policies.items()
    }
    window = context.window.copy()
    window.retotal()  # The copy would otherwise share the table of open calls.
    window.extents = [copy(extent) for extent in context.window_extents()]
    machine.contexts[context.id] = dataclasses.replace(
        context,
        meta=context.meta.copy(),
        window=window,
        rewritten=context.rewritten[:],
        fresh_ids={},
        fresh_keys={},
        tail=context.tail[:],
        files=dict(context.files),
    )
    return machine
