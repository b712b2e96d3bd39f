"""Finds a context for a read that depends on which branch its user has chosen.

A turn writes to a branch that its user has left by making that branch active for a moment
(`TurnLog.on_branch_of`). A read in that moment would show, or fork, the wrong branch.
"""

from context_node.cluster.replication.replica import Replica
from context_node.cluster.replication.shards import NotShardLeader
from context_node.service.lookups import find_context
from context_node.service.routing import Operations
from context_node.state.shard.context import Context


async def find_on_chosen_branch(
    group: Operations, context_id: str, local: int | None = None
) -> tuple[Replica, Context]:
    """As `find_context`, but wait until a turn has given the user's branch back.

    Only the leader knows of that moment. So a follower raises `NotShardLeader`, which forwards the
    operation, if the chat has both a turn and several branches. A `local` read is never forwarded.
    """
    while True:
        replica, context = await find_context(group.shards, context_id, local)
        has_switched = context.meta.tree.switched_version > 0
        if local is None and not replica.leads and has_switched and context.meta.turn is not None:
            raise NotShardLeader
        if not group.write_locks.is_kept(context_id):
            return replica, context
        async with group.write_locks.borrow(context_id):
            pass
