"""Decides how far a cluster can safely be scaled down."""

from dataclasses import replace

from msgspec import structs

from context_node.control.health.cluster_view import ClusterView
from context_operator.planning.health import find_condition
from context_operator.planning.observed import Desired, Observed, members_by_ordinal
from context_operator.planning.steps import Diagnosis
from context_operator.resources.spec import FACTOR_DEFAULT_MAX, Cluster

KEEPS_FACTOR = "ReplicationFactor"
"""The reason code shown in a cluster's status when the operator refuses to scale it below three
nodes, because each shard has three replicas."""


def keep_factor(
    cluster: Cluster, desired: Desired, observed: Observed
) -> tuple[Cluster, Desired, Diagnosis | None]:
    """Keep a replicated cluster from shrinking below three nodes, because a smaller one stores only
    one copy of the data. Setting `spec.shards.replicationFactor` turns this protection off.

    Returns `(cluster, desired, warning)`, with the node count raised to three if necessary.
    `warning` tells the user why, and is None if nothing was changed.
    """
    factor = FACTOR_DEFAULT_MAX
    if cluster.spec.shards.replication_factor is not None or desired.replicas >= factor:
        return cluster, desired, None
    if observed.view is None:
        # No node responds, so the last decision stands.
        is_kept = find_condition(cluster, "ScaleAllowed").get("reason") == KEEPS_FACTOR
    else:
        # Look at the shards' actual replicas, so that a scale-up whose pods never ran can be
        # undone.
        is_kept = _is_replicated(observed.view)
    if not is_kept:
        return cluster, desired, None
    message = (
        f"spec.replicas is {desired.replicas}, but the cluster keeps {factor} nodes, because each"
        f" shard has {factor} replicas. Set replicas, or an autoscaler's minReplicas, to {factor}"
        " or more. To keep only one copy of the data, set shards.replicationFactor to 1."
    )
    kept = structs.replace(cluster, spec=structs.replace(cluster.spec, replicas=factor))
    return kept, replace(desired, replicas=factor, factor=factor), Diagnosis(KEEPS_FACTOR, message)


def smallest_size(desired: Desired, observed: Observed) -> int:
    """Return the number of pods to scale down to now.

    This can be more than the user wants, because the number of healthy pods that remain must be at
    least the replication factor.
    """
    size = observed.set_replicas or 0
    pods = {pod.ordinal: pod for pod in observed.pods}
    # Wait for a remaining pod that is restarting. Do not wait for one that cannot run, because it
    # may need the resources that the scale-down frees.
    if any(
        ordinal not in pods or pods[ordinal].is_restarting
        for ordinal in range(min(desired.replicas, size))
    ):
        return size
    up = [
        ordinal
        for ordinal, node in members_by_ordinal(observed).items()
        if node.is_alive and ordinal in pods and pods[ordinal].is_ready
    ]
    return next(
        (
            wanted
            for wanted in range(desired.replicas, size)
            if sum(ordinal < wanted for ordinal in up) >= desired.factor
        ),
        size,
    )


def _is_replicated(view: ClusterView) -> bool:
    # A shard whose only replica moves has two voters for a moment. One that no node reports yet may
    # have any number.
    return view.replication_factor > 1 and any(
        not shard.replicas or sum(one.is_voter for one in shard.replicas) > 1 + shard.is_joint
        for shard in view.shards
        if not shard.is_system
    )
