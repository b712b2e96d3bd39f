"""Balances a cluster in rounds: each reads the cluster's state, plans, and takes the steps.

Runs in the node that leads the system group, and in `contextstore cluster rebalance`. It stores
nothing between rounds, so it may stop at any moment and another balancer may continue. After a
rejected step, the next round plans again from the current state.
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
"""The pause after a balancing round that took steps. It is short, because each step may enable
others."""

POLL_EVERY_S = 0.5
"""The pause between balancing rounds while replica moves are under way or blocked."""

IDLE_EVERY_S = 30.0
"""The pause between balancing rounds while there is nothing to do. It is long, because each round
asks every node about all its replicas."""


class ShardAdmin(Protocol):
    """The admin calls that the balancer needs."""

    async def get_cluster(self) -> ClusterView: ...
    async def add_learner(self, shard: int, node: int) -> None: ...
    async def change_members(
        self, shard: int, promote: tuple[int, ...], remove: tuple[int, ...]
    ) -> None: ...
    async def transfer_leader(self, shard: int, node: int) -> None: ...


class ResidentAdmin(ShardAdmin, Protocol):
    """The admin interface for a balancer that runs inside a node. The balancer acts only while
    `leads` is true."""

    @property
    def leads(self) -> bool: ...
    async def changed(self, timeout_s: float) -> None: ...


async def run(
    admin: ResidentAdmin, moves_max: int = MOVES_MAX, repair_after_s: float = 0.0
) -> None:
    """Balance the cluster whenever this node leads the system group, until cancelled. The replicas
    of a node that is unreachable for `repair_after_s` are replaced, unless that is 0."""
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
    """Run one balancing round: read the cluster's state, plan, and take the steps. Returns the
    plan, or None if the state cannot be read. Failed steps are only logged.

    `report` is called with a description of each step. With `only_needed`, no replica moves just
    for balance. The replicas of a node that is unreachable for `repair_after_s` are replaced,
    unless that is 0.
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
        moving = shards_in_need(view)
        planned = replace(
            planned, steps=tuple(step for step in planned.steps if step.shard in moving)
        )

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


def shards_in_need(view: ClusterView) -> set[int]:
    """The shards whose replicas must move regardless of balance: replicas are missing, broken,
    surplus or on a draining node, or a change is under way. Always includes the system group, as
    every node has a replica of it."""
    usable = {node.number for node in view.nodes if not node.draining}
    alive = sum(node.is_alive for node in view.nodes if node.number in usable)
    wanted = min(view.replication_factor, largest_odd(alive))

    def is_needing(shard: ShardView) -> bool:
        voters = sum(one.is_voter for one in shard.replicas)
        is_whole = wanted <= voters <= view.replication_factor and voters == len(shard.replicas)
        return (
            shard.is_system
            or shard.is_joint
            or not is_whole
            or any(one.is_broken or one.node not in usable for one in shard.replicas)
        )

    return {shard.shard for shard in view.shards if is_needing(shard)}


async def take(admin: ShardAdmin, step: Step) -> None:
    """Carry out one step of a placement plan through the admin API."""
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
    """A short description of a step for users."""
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
