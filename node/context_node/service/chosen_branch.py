"""Keeps reads and writes on the branch that a context's user has chosen (W9).

Only one branch has a window. To write to a branch that its user has left, a turn takes the window
there and back, which is a *detour* (`TurnLog.on_branch_of`). During a detour, `Tree.chosen` holds
the user's choice, so every replica, backup and archive knows it.

- A read of the history follows `ContextMeta.chosen_branch`, and need not wait.
- A read of the window uses `find_on_chosen_branch`, which waits for the detour's end.
- A write waits in `WriteLocks`. If it slips past, the state machine refuses it as `Stale`.

If a detour has lost its task, as in a crash, the next of these waits ends it.

Nodes of 0.6 do not know the record. Until the upgrade is finalized, only the leader's lock knows of
a detour, and one that loses its task leaves the turn's branch active.
"""

from context_node.cluster.replication.replica import Replica
from context_node.cluster.replication.shard_directory import ShardDirectory
from context_node.cluster.replication.shards import NotShardLeader
from context_node.control.placement.shard_ids import shard_for
from context_node.service.lookups import find_context, require_context
from context_node.service.routing import Operations
from context_node.state.shard.context import Context

RECORDED_LEVEL = 7
"""The feature level from which detours are recorded."""


async def find_on_chosen_branch(
    group: Operations, context_id: str, local: int | None = None
) -> tuple[Replica, Context]:
    """As `find_context`, but the context's window is on the user's branch. During a detour, a
    follower raises `NotShardLeader`, which forwards the operation."""
    replica, _ = await find_for_history(group, context_id, local)
    return replica, await after_detour(group, replica, context_id)


async def find_for_history(
    group: Operations, context_id: str, local: int | None = None
) -> tuple[Replica, Context]:
    """As `find_context`, for a read that follows `ContextMeta.chosen_branch`. It waits, or raises
    `NotShardLeader`, only for a detour that may lack its record."""
    replica, context = await find_context(group.shards, context_id, local)
    if replica.level() >= RECORDED_LEVEL:
        return replica, context
    has_switched = context.meta.tree.switched_version > 0
    if local is None and not replica.leads and has_switched and context.meta.turn is not None:
        raise NotShardLeader
    return replica, await after_detour(group, replica, context_id)


async def after_detour(group: Operations, replica: Replica, context_id: str) -> Context:
    """Return a context once it is on no detour, other than one of the calling task."""
    locks = group.write_locks
    while True:
        context = require_context(replica, context_id)
        if locks.keeps(context_id) or not (context.meta.is_on_detour or locks.is_kept(context_id)):
            return context
        if not replica.leads and context.meta.is_on_detour:
            raise NotShardLeader
        del context  # The cache may drop it during the wait.
        await locks.wait_for_detour(context_id)


def leads_detour(shards: ShardDirectory, context_id: str) -> bool:
    """Whether this node leads a context that is on a recorded detour."""
    replica = shards.held(shard_for(context_id, shards.count))
    if replica is None or not replica.leads or replica.failure is not None:
        return False
    context = replica.context(context_id)
    return context is not None and context.meta.is_on_detour
