"""Moves the shards' replicas and leaders until they are spread evenly over the nodes.

Each round reads the cluster's state, plans the next changes, and makes them. Nothing is stored
between rounds, so the balancer may stop at any moment and another may continue. It runs in one
elected node, and in `contextstore cluster rebalance`.
"""

import asyncio
import logging
from collections.abc import Callable
from dataclasses import replace
from typing import Protocol

from context_node.control.health.cluster_view import (
    ClusterView,
    ShardView,
    cluster_info,
    with_repairs,
)
from context_node.control.placement.model import (
    AddLearner,
    PlacementPlan,
    Promote,
    Remove,
    Step,
    TransferLeader,
)
from context_node.control.placement.planner import MOVES_MAX, largest_odd, plan

logger = logging.getLogger("contextstore.balancer")

BUSY_EVERY_S = 0.1
"""How long the balancer pauses after it has changed replicas or leaders. The pause is short,
because each change may make the next one possible."""

POLL_EVERY_S = 0.5
"""How many seconds the balancer waits before it checks the cluster again, while replica moves are
under way or blocked."""

IDLE_EVERY_S = 30.0
"""How many seconds the balancer waits before it checks the cluster again, when there is nothing to
move. The wait is long because each check queries every node about all its replicas."""


class ShardAdmin(Protocol):
    """The calls of the admin API that are needed to move replicas and leaders between nodes."""

    async def get_cluster(self) -> ClusterView: ...
    async def add_learner(self, shard: int, node: int) -> None: ...
    async def change_members(
        self, shard: int, promote: tuple[int, ...], remove: tuple[int, ...]
    ) -> None: ...
    async def transfer_leader(self, shard: int, node: int) -> None: ...


class ResidentAdmin(ShardAdmin, Protocol):
    """The cluster operations that the replica balancer needs when it runs inside a node. `leads`
    says whether this node is the one in charge of balancing."""

    @property
    def leads(self) -> bool: ...
    async def changed(self, timeout_s: float) -> None: ...


async def run(
    admin: ResidentAdmin, moves_max: int = MOVES_MAX, repair_after_s: float = 0.0
) -> None:
    """Keep replicas and leaders spread evenly over the nodes, until cancelled. Only one node does
    this at a time: the leader of the cluster's metadata shard.

    The replicas of a node that is unreachable for `repair_after_s` are rebuilt elsewhere (0 means
    never).
    """
    logged: tuple[str, ...] = ()
    pause_s = POLL_EVERY_S
    while True:
        if pause_s > POLL_EVERY_S:
            await admin.changed(pause_s - POLL_EVERY_S)
            pause_s = POLL_EVERY_S
        # Changes often come together. Wait a moment for the others.
        await asyncio.sleep(pause_s)
        pause_s = POLL_EVERY_S
        if not admin.leads:
            continue
        planned = await turn(admin, moves_max, repair_after_s=repair_after_s)
        if planned is not None and planned.blocked != logged:
            logged = planned.blocked
            for sentence in logged:
                logger.warning("%s", sentence, extra={"event": "balancer_blocked"})
        if planned is not None and planned.steps:
            pause_s = BUSY_EVERY_S
        elif planned is not None and not planned.moves_left:
            # No change is reported when a repair becomes due.
            pause_s = min(IDLE_EVERY_S, repair_after_s or IDLE_EVERY_S)


async def turn(
    admin: ShardAdmin,
    moves_max: int,
    report: Callable[[str], None] | None = None,
    *,
    only_needed: bool = False,
    repair_after_s: float = 0.0,
) -> PlacementPlan | None:
    """Run one round of balancing: read the cluster's state, plan which replicas and leaders to
    move, and request those changes.

    Returns the plan, or None if the cluster's state could not be read. A change that fails is
    logged and left for a later round.

    Args:
        admin: The cluster's admin API.
        moves_max: The maximum number of replica moves under way at once.
        report: Called with a description of each change.
        only_needed: Move no replica of a healthy shard, even if the load is uneven.
        repair_after_s: Rebuild a node's replicas elsewhere once it has been unreachable for this
            long. 0 means never.
    """
    try:
        view = await admin.get_cluster()
    except Exception as error:  # the next turn tries again, after any error
        logger.warning(
            "cannot read the state of the cluster: %s", error, extra={"event": "balancer_failed"}
        )
        return None
    view = with_repairs(view, repair_after_s)
    planned = plan(cluster_info(view), moves_max)
    if only_needed:
        planned = needed_part(planned, view)

    async def attempt(step: Step) -> None:
        if report is not None:
            report(describe_step(step, view))
        try:
            await take(admin, step)
        except Exception as error:  # an error, or a lost node
            logger.info(
                "step failed: %s: %s",
                describe_step(step, view),
                error,
                extra={"event": "balancer_step_failed"},
            )

    # Each step is for another shard, so none waits for another's snapshot.
    await asyncio.gather(*(attempt(step) for step in planned.steps))
    return planned


def needed_part(planned: PlacementPlan, view: ClusterView) -> PlacementPlan:
    """Return a plan without the moves of replicas that only even out the load. Transfers of
    leadership stay, because they copy no data."""
    moving = shards_in_need(view)
    steps = [one for one in planned.steps if one.shard in moving or isinstance(one, TransferLeader)]
    return replace(planned, steps=tuple(steps))


def shards_in_need(view: ClusterView) -> set[int]:
    """Return the shards whose replicas have to change for reasons other than evening out the load.
    Examples are a shard with too few or too many replicas, a corrupt replica, a replica on a
    draining node, and a half-finished move."""
    usable = {node.number for node in view.nodes if not node.draining}
    alive = sum(node.is_alive for node in view.nodes if node.number in usable)
    wanted = min(view.replication_factor, largest_odd(alive))

    def is_needing(shard: ShardView) -> bool:
        voters = sum(one.is_voter for one in shard.replicas)
        is_whole = wanted <= voters <= view.replication_factor and voters == len(shard.replicas)
        # The system shard always counts, because every node needs a replica of it.
        return (
            shard.is_system
            or shard.is_joint
            or not is_whole
            or any(one.is_broken or one.node not in usable for one in shard.replicas)
        )

    return {shard.shard for shard in view.shards if is_needing(shard)}


async def take(admin: ShardAdmin, step: Step) -> None:
    """Carry out one planned change to a shard, such as adding a replica or moving its leader,
    through the admin API."""
    match step:
        case AddLearner():
            await admin.add_learner(step.shard, step.node)
        case Promote():
            await admin.change_members(step.shard, step.replica_ids, step.removes)
        case Remove():
            await admin.change_members(step.shard, (), (step.replica_id,))
        case TransferLeader():
            await admin.transfer_leader(step.shard, step.to_node)


def describe_step(step: Step, view: ClusterView) -> str:
    """Describe a planned change of a shard for users, such as `shard 3: copy to n2`."""
    nodes = {
        one.replica_id: view.node_name(one.node) for shard in view.shards for one in shard.replicas
    }
    match step:
        case AddLearner():
            return f"shard {step.shard}: copy to {view.node_name(step.node)}"
        case Promote():
            joined = ", ".join(nodes.get(one, str(one)) for one in step.replica_ids)
            left = ", ".join(nodes.get(one, str(one)) for one in step.removes)
            parts = [f"{joined} votes" if joined else "", f"{left} leaves" if left else ""]
            return f"shard {step.shard}: {', '.join(part for part in parts if part)}"
        case Remove():
            return f"shard {step.shard}: {nodes.get(step.replica_id, step.replica_id)} leaves"
        case TransferLeader():
            return f"shard {step.shard}: {view.node_name(step.to_node)} leads"
