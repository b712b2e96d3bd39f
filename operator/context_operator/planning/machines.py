"""Decides what to do when a Kubernetes machine fails, or runs too many of a cluster's pods.

If a pod's machine fails, the pod's data is rebuilt on the other pods where possible. Otherwise the
pod restarts on a spare machine, with an empty volume. Its old volume is kept until a spare is
found, in case the failed machine returns.
"""

from collections import Counter

from context_node.control.health.cluster_view import (
    ClusterView,
    ShardView,
    lost_nodes,
    repaired_nodes,
)
from context_node.control.placement.machines import TOLERANT_VOTERS_MIN, can_spread
from context_operator.planning.observed import (
    Desired,
    Observed,
    Pod,
    holds_replicas,
    is_complete,
    members_by_ordinal,
    stranded_members,
)
from context_operator.planning.steps import (
    Decision,
    DeletePod,
    Diagnosis,
    ForgetMove,
    LastMove,
    MarkNodes,
    Move,
    MovePod,
    RequestReplace,
    Wait,
)
from context_operator.resources.names import REPLACE


def repair(desired: Desired, observed: Observed, view: ClusterView) -> Decision | None:
    """Return the next step in replacing the replicas of lost nodes, or None if there is none."""
    repaired = repaired_nodes(view, desired.repair_after_s)
    if lost := [n for n in view.nodes if n.number in repaired and holds_replicas(view, n.number)]:
        names = ", ".join(f"{n.name} on {n.machine}" if n.machine else n.name for n in lost)
        message = f"Copying the replicas of {names} to other nodes."
        return Decision(Move(balances=False), "Repair", names, message)
    ordinal = needs_machine(desired, observed)
    if ordinal is None or not observed.has_free_machine:
        return None
    machine = members_by_ordinal(observed)[ordinal].machine
    message = f"Machine {machine} is lost; pod {ordinal} gets a new volume on a free machine."
    return Decision(RequestReplace(ordinal), "Repair", f"pod {ordinal}", message)


def needs_machine(desired: Desired, observed: Observed) -> int | None:
    """Find a pod whose machine is lost and that should start over on another machine, with an empty
    volume. Returns its StatefulSet index.

    Returns None if there is no such pod, or if the rest of the cluster is not healthy enough to
    give up a volume.
    """
    view, after_s = observed.view, desired.repair_after_s
    if view is None or not desired.replaces_volumes or desired.replace is not None:
        return None
    # Copying the replicas to the surviving nodes is preferred, because it deletes no volume.
    if repaired_nodes(view, after_s) or any(shard.leader is None for shard in view.shards):
        return None
    members, stranded = members_by_ordinal(observed), stranded_members(observed)
    up = {ordinal for ordinal, node in members.items() if node.is_alive and node.is_ready}
    if set(range(observed.set_replicas or 0)) - up - stranded.keys():
        return None
    lost = lost_nodes(view, after_s)
    return min(
        (
            ordinal
            for ordinal, node in stranded.items()
            if ordinal < desired.replicas
            and node.number in lost
            and holds_replicas(view, node.number)
            and all(is_safe_without(shard, node.number, is_alive=False) for shard in view.shards)
        ),
        default=None,
    )


def is_safe_without(shard: ShardView, number: int, *, is_alive: bool) -> bool:
    """Return whether it is safe for a shard to lose its data on node `number`.

    The shard must have a leader, and the up-to-date voting replicas on other nodes must form a
    quorum. If the node is still running (`is_alive`), the rule is stricter: all other voting
    replicas must be up to date.
    """
    voters = [one for one in shard.replicas if one.is_voter]
    if all(one.node != number for one in voters):
        # An empty list means that all voters are unreachable, and this node may be one of them.
        return bool(voters)
    caught_up = sum(one.is_caught_up for one in voters if one.node != number)
    return (
        shard.leader is not None
        and 2 * caught_up > len(voters)
        and (not is_alive or caught_up == len(voters) - 1)
    )


def release_surplus(observed: Observed) -> Decision | None:
    """Plan to force-delete a pod that is left over from a scale-down and cannot terminate because
    its machine is lost. Returns None if there is no such pod."""
    members = members_by_ordinal(observed)
    for pod in observed.pods:
        is_surplus = pod.ordinal >= (observed.set_replicas or 0) and pod.ordinal not in members
        if is_surplus and pod.is_machine_lost:
            name = f"pod {pod.ordinal}"
            # Force is safe: the pod's node was removed, so the cluster rejects it if it still runs.
            step = DeletePod(pod.ordinal, pod.uid, is_forced=True)
            return Decision(step, "ScaleDown", name, f"Deleting {name}, whose machine is lost.")
    return None


def crowded_pod(desired: Desired, observed: Observed) -> Pod | None:
    """Return a pod to move to another machine before a scale-down, so that no machine ends up with
    a majority of a shard's replicas. Returns None if no move is needed or none would help."""
    machines = {
        ordinal: node.machine or node.name
        for ordinal, node in members_by_ordinal(observed).items()
        if ordinal < desired.replicas or not node.draining
    }
    staying = {ordinal: at for ordinal, at in machines.items() if ordinal < desired.replicas}
    if (
        not TOLERANT_VOTERS_MIN <= desired.factor <= len(staying)
        or can_spread(staying.values(), desired.factor)
        or not can_spread(machines.values(), desired.factor)
    ):
        return None
    return _last_on(observed, staying, Counter(staying.values()).most_common(1)[0][0])


def pod_to_move(desired: Desired, observed: Observed) -> Pod | None:
    """Return the pod that the operator should restart on another machine before a scale-down, so
    that no machine ends up with a majority of a shard's replicas. Returns None if there is no such
    pod, a restart was already tried, or automatic restarts are off."""
    pod = crowded_pod(desired, observed)
    # A pod that was created during this scale-down has already had its chance to move.
    return pod if pod and desired.rolls and pod.staying != str(desired.replicas) else None


def spread(desired: Desired, observed: Observed, view: ClusterView) -> Decision | None:
    """Plan the next step in spreading pods over machines before a scale-down. Returns None if no
    pod has to move.

    No machine should end up with a majority of the replicas, because losing it would cost the
    quorum.
    """
    pod = crowded_pod(desired, observed)
    if pod is None:
        return None
    member, name = members_by_ordinal(observed)[pod.ordinal], f"pod {pod.ordinal}"
    moves = f"Moving {name} off machine {member.machine}, which would hold a majority."
    is_untried = pod_to_move(desired, observed) is not None
    if is_untried and member.draining and holds_replicas(view, member.number):
        return Decision(Move(balances=False), "ScaleDown", name, moves)
    if not is_complete(observed):
        waits = f"{moves} This waits until all pods are ready."
        return Decision(Wait(), "ScaleDown", name, waits, Diagnosis("UnderReplicated", waits))
    if not is_untried:
        why = Diagnosis(
            "MachineMajority",
            f"After the scale-down, machine {member.machine} would hold a majority of every shard."
            f" Move {name} to another machine: delete it, or if its volume cannot move, set the"
            f" annotation {REPLACE}={pod.ordinal}. To accept the risk instead, run `contextstore"
            " cluster drain` for the pods that leave.",
        )
        return Decision(Wait(), "ScaleDown", name, why.message, why, stall=why)
    # Drain the pod first, because its new machine still holds replicas of the same shards.
    if not member.draining:
        return Decision(MarkNodes((member.number,), True), "ScaleDown", name, moves)
    return Decision(DeletePod(pod.ordinal, pod.uid), "ScaleDown", name, moves)


def pod_for_free_machine(desired: Desired, observed: Observed) -> Pod | None:
    """Return the pod to move if a machine is free, because one machine holds a majority that no
    move of replicas can end. A drain leaves the pods like that.

    Returns None unless the cluster is healthy, and the user lets the operator restart pods and
    balance replicas. Also returns None if such a move has failed to help.
    """
    machines = _machines(observed)
    if (
        not (desired.rolls and desired.mode == "Auto" and not desired.paused)
        or not TOLERANT_VOTERS_MIN <= desired.factor <= len(machines) == desired.replicas
        or not is_complete(observed)
        or stranded_members(observed)
        or can_spread(machines.values(), desired.factor)
        or has_moved_in_vain(observed)
    ):
        return None
    # The crowded machines take turns, because a free machine may be in the zone of only one.
    crowded = [at for at, count in Counter(machines.values()).most_common() if count > 1]
    return _last_on(observed, machines, crowded[observed.probes % len(crowded)])


def has_moved_in_vain(observed: Observed) -> bool:
    """Return whether the last pod that was moved has come back on a machine that was in use, and no
    other pod has been created again since."""
    move = observed.last_move
    if move is None or _has_move_helped(observed):
        return False
    present = {pod.uid for pod in observed.pods}
    return move.moved_uid not in present and present.issuperset(move.other_uids)


def use_free_machine(desired: Desired, observed: Observed) -> Decision | None:
    """Plan to move one pod to a free machine, or return None if none should move now."""
    if is_complete(observed) and _has_move_helped(observed):
        return Decision(ForgetMove())
    pod = pod_for_free_machine(desired, observed)
    if pod is None or not observed.has_free_machine:
        return None
    machines, name = _machines(observed), f"pod {pod.ordinal}"
    others = tuple(other.uid for other in observed.pods if other is not pod)
    record = LastMove(len(set(machines.values())), pod.uid, others)
    message = f"Moving {name} to a free machine, so that no machine holds a majority."
    return Decision(MovePod(pod.ordinal, pod.uid, record), "Rebalance", name, message)


def _has_move_helped(observed: Observed) -> bool:
    move = observed.last_move
    return move is not None and len(set(_machines(observed).values())) > move.machines


def _machines(observed: Observed) -> dict[int, str]:
    return {at: node.machine or node.name for at, node in members_by_ordinal(observed).items()}


def _last_on(observed: Observed, machines: dict[int, str], machine: str) -> Pod | None:
    return next((pod for pod in observed.pods[::-1] if machines.get(pod.ordinal) == machine), None)
