"""Finds what keeps a cluster from full health, such as unready pods or shards without a leader."""

from collections.abc import Collection

from context_node.control.health.cluster_view import ClusterView, ShardView
from context_node.control.health.conditions import RUNBOOK, NodeCondition
from context_operator.planning import wording
from context_operator.planning.observed import Observed, members_by_ordinal
from context_operator.planning.steps import Diagnosis

QUORUM_RUNBOOK = "docs/operating/troubleshooting.md#shards-have-lost-their-quorum"

DISK_RUNBOOK = f"docs/operating/troubleshooting.md#{RUNBOOK[NodeCondition.DISK_FULL]}"

SILENCE = frozenset({"NoResponse", "QuorumLost", "NodesUnreachable", "NoLeader"})
"""The reason codes for cluster health problems that often clear up within seconds, such as a
missing leader during an election."""

LACKS = SILENCE | {"DiskFull", "PodsNotReady", "UnderReplicated", "CatchingUp"}
"""The reason codes for all the cluster health problems that `find_shortfall` can report, such as
`DiskFull` or `QuorumLost`."""


def find_shortfall(observed: Observed) -> Diagnosis | None:
    """Return the cluster's worst health problem, such as a lost quorum or a full disk. Returns None
    if every pod is ready, every node responds, and every shard has a leader and all its
    replicas."""
    if observed.is_hibernating:
        return None
    errors = [pod for pod in observed.pods if pod.error]
    # No pod can be ready before the cluster has started, so only pods that cannot run count.
    if not observed.is_bootstrapped:
        return _unready([errors[0].ordinal], errors[0].error) if errors else None
    error = f" Pod {errors[0].ordinal}: {errors[0].error}" if errors else ""
    view = observed.view
    if view is None:
        return Diagnosis("NoResponse", f"No node reports the state of the cluster.{error}")
    if lost := _count_quorum_lost(view):
        return Diagnosis("QuorumLost", _quorum_lost(lost, view) + error)
    if full := [node.name for node in view.nodes if NodeCondition.DISK_FULL in node.conditions]:
        message = f"No space is left on the volume of {', '.join(full)}: increase storage.size."
        return Diagnosis("DiskFull", f"{message} Runbook: {DISK_RUNBOOK}")
    if unavailable := _unavailable_pods(observed):
        said = next((pod.error for pod in errors if pod.ordinal in unavailable), "")
        return _unready(unavailable, said)
    if silent := [
        node.name
        for ordinal, node in members_by_ordinal(observed).items()
        if ordinal < (observed.set_replicas or 0) and not (node.is_alive and node.is_ready)
    ]:
        verb = wording.agree(silent, "does", "do")
        return Diagnosis("NodesUnreachable", f"{', '.join(silent)} {verb} not respond.{error}")
    return _shard_shortfall(view)


def _unavailable_pods(observed: Observed) -> list[int]:
    """Return the StatefulSet indexes of pods that are missing, terminating, unready, or not yet
    members of the cluster."""
    members = members_by_ordinal(observed)
    up = {pod.ordinal for pod in observed.pods if pod.is_ready and not pod.is_deleting}
    return [
        ordinal
        for ordinal in range(observed.set_replicas or 0)
        if ordinal not in up or ordinal not in members
    ]


def _unready(ordinals: Collection[int], error: str) -> Diagnosis:
    are = wording.agree(ordinals, "is", "are")
    said = f": {error}" if error else "."
    return Diagnosis("PodsNotReady", f"{wording.pods(ordinals).capitalize()} {are} not ready{said}")


def _count_quorum_lost(view: ClusterView) -> int:
    alive = {node.number for node in view.nodes if node.is_alive}

    def is_lost(shard: ShardView) -> bool:
        voters = [one.node for one in shard.replicas if one.is_voter]
        return shard.leader is None and 2 * sum(one in alive for one in voters) <= len(voters)

    return sum(is_lost(shard) for shard in view.shards if not shard.is_system)


def _quorum_lost(lost: int, view: ClusterView) -> str:
    return (
        f"{lost} of {view.shards_total} shards have lost their quorum: writes to them are refused,"
        " local reads still work. They recover when enough of their nodes are back; the operator"
        f" forces nothing. Runbook: {QUORUM_RUNBOOK}"
    )


def _shard_shortfall(view: ClusterView) -> Diagnosis | None:
    if leaderless := sum(shard.leader is None for shard in view.shards):
        return Diagnosis("NoLeader", f"{wording.count(leaderless, 'shard')} without a leader.")
    if view.shards_healthy == view.shards_total:
        return None
    alive = {node.number for node in view.nodes if node.is_alive}
    short = view.shards_total - view.shards_healthy
    if all(one.node in alive for shard in view.shards for one in shard.replicas if one.is_voter):
        return Diagnosis("CatchingUp", f"{wording.count(short, 'shard')} with replicas to update.")
    return Diagnosis("UnderReplicated", f"{short} of {view.shards_total} shards lack a replica.")
