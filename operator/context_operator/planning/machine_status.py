"""Builds the parts of a ContextCluster's status that concern machine failures: which machines have
failed, and whether every shard would survive the failure of any one machine."""

from collections import Counter

from context_node.control.health.cluster_view import ClusterView, lost_nodes, repaired_nodes
from context_node.control.placement.machines import TOLERANT_VOTERS_MIN, can_spread, is_fatal
from context_operator.planning import wording
from context_operator.planning.machines import has_moved_in_vain
from context_operator.planning.observed import (
    Desired,
    Observed,
    holds_replicas,
    members_by_ordinal,
    stranded_members,
)
from context_operator.planning.steps import Diagnosis
from context_operator.resources import names
from context_operator.resources.spec import Cluster

KIND = "SurvivesMachineLoss"
LOST, MAJORITY = "MachineLost", "MachineMajority"


def with_lost_machines(
    fault: Diagnosis | None, cluster: Cluster, desired: Desired, observed: Observed
) -> Diagnosis | None:
    """Add details to a cluster's health problem (`fault`) if machines have been lost: which
    machines, and how far the repair has got. Returns `fault` unchanged if none are lost."""
    view, stranded = observed.view, stranded_members(observed)
    if fault is None or view is None or not stranded:
        return fault
    machines = sorted({node.machine for node in stranded.values()})
    lost = (
        f"{wording.agree(machines, 'Machine', 'Machines')} {', '.join(machines)}"
        f" {wording.agree(machines, 'is', 'are')} lost, with {wording.pods(stranded)}."
    )
    if fault.reason != "PodsNotReady":
        return Diagnosis(fault.reason, f"{lost} {fault.message}")
    progress = _repair_progress(cluster, desired, view, {n.number for n in stranded.values()})
    others = [pod for pod in observed.pods if pod.error and pod.ordinal not in stranded]
    error = f" Pod {others[0].ordinal}: {others[0].error}" if others else ""
    command = _replace_command(cluster, min(stranded))
    return Diagnosis(LOST, f"{lost} {progress}{error} To give up a pod's volume, run: {command}")


def _repair_progress(
    cluster: Cluster, desired: Desired, view: ClusterView, numbers: set[int]
) -> str:
    if not any(holds_replicas(view, number) for number in numbers):
        return "All replicas were copied to other nodes."
    if not desired.repair_after_s:
        return "Automatic repair is off."
    if not numbers & lost_nodes(view, desired.repair_after_s):
        return f"The repair begins {cluster.spec.repair.after} after the loss."
    if repaired_nodes(view, desired.repair_after_s):
        return "The replicas are being copied to other nodes."
    return (
        "The other nodes are on too few machines to take the replicas: bring the machine back, or"
        " add one."
    )


def condition(cluster: Cluster, observed: Observed) -> tuple[bool | None, str, str]:
    """Return the status, reason and message of the `SurvivesMachineLoss` condition, which says
    whether every shard would keep its quorum if any one machine failed."""
    view = observed.view
    if view is None:
        return None, "NoResponse", "No node reports the state of the cluster."
    if held := _majorities(view):
        machine, count = held.most_common(1)[0]
        others = sorted(held.keys() - {machine})
        also = f" The same is true of {', '.join(others)}." if others else ""
        return (
            False,
            MAJORITY,
            f"Machine {machine} holds a majority of {wording.count(count, 'shard')}, which would"
            f" stop without it.{also} {_advice(cluster, observed, view, machine)}",
        )
    alive = {node.number for node in view.nodes if node.is_alive}
    voters = [[one.node for one in shard.replicas if one.is_voter] for shard in view.shards]
    if short := sum(len(alive.intersection(nodes)) < TOLERANT_VOTERS_MIN for nodes in voters):
        message = f"{wording.count(short, 'shard')} with fewer than three live replicas."
        return False, "TooFewReplicas", message
    return True, "Spread", "No machine holds a majority of any shard."


def _majorities(view: ClusterView) -> Counter[str]:
    """Count, for each machine, the shards that would lose their quorum if it failed. Shards with
    fewer than three voters are ignored."""
    machines = {node.number: node.machine for node in view.nodes}
    found: Counter[str] = Counter()
    for shard in view.shards:
        held = Counter(machines.get(one.node, "") for one in shard.replicas if one.is_voter)
        if held.total() >= TOLERANT_VOTERS_MIN:
            found.update(at for at, count in held.items() if at and is_fatal(count, held.total()))
    return found


def _advice(cluster: Cluster, observed: Observed, view: ClusterView, machine: str) -> str:
    meta = cluster.metadata
    members = members_by_ordinal(observed)
    usable = [node.machine for node in members.values() if node.is_alive and not node.draining]
    ordinal = max((at for at, node in members.items() if node.machine == machine), default=None)
    if ordinal is None or can_spread(usable, max(view.replication_factor, TOLERANT_VOTERS_MIN)):
        if cluster.spec.rebalance.mode == "Auto":
            return "The operator moves the replicas while all pods are ready."
        return "To move the replicas, set rebalance.mode to Auto."
    spec, pod = cluster.spec, names.pod(meta.name, ordinal)
    is_automatic = spec.rebalance.mode == "Auto" and spec.update_strategy.type == "RollingUpdate"
    by_hand = f"When another machine is free, run: kubectl -n {meta.namespace} delete pod {pod}"
    if spec.paused or not is_automatic:
        how = by_hand
    elif has_moved_in_vain(observed):
        how = f"A moved pod did not go to the free machine; check spec.affinity. {by_hand}"
    elif observed.move_refusal:
        how = f"Kubernetes refused the last try to move one ({observed.move_refusal}). {by_hand}"
    else:
        how = f"The operator moves pod {ordinal} when another machine is free"
    return (
        f"The pods run on too few machines. {how}. If its volume cannot move, run:"
        f" {_replace_command(cluster, ordinal)}"
    )


def _replace_command(cluster: Cluster, ordinal: int) -> str:
    meta = cluster.metadata
    return f"kubectl -n {meta.namespace} annotate ctxc/{meta.name} {names.REPLACE}={ordinal}"
