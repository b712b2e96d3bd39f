"""Finds what keeps a cluster from full health, such as unready pods or shards without a leader."""

from collections.abc import Collection

from context_node.control.health.cluster_view import ClusterView, ShardView
from context_node.control.health.conditions import RUNBOOK, NodeCondition
from context_operator.planning import wording
from context_operator.planning.observed import Observed, members_by_ordinal
from context_operator.planning.steps import Diagnosis

QUORUM_RUNBOOK = "docs/operating/troubleshooting.md#shards-have-lost-their-quorum"

MAJORITY_RUNBOOK = "docs/operating/troubleshooting.md#the-majority-is-lost"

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
    if (for_good := find_lost_majority(observed)) is not None:
        return Diagnosis("QuorumLost", for_good.message)
    if lost := _count_quorum_lost(view):
        return Diagnosis("QuorumLost", _quorum_lost(lost, view) + error)
    if full := [node.name for node in view.nodes if NodeCondition.DISK_FULL in node.conditions]:
        message = f"No space is left on the volume of {', '.join(full)}: increase storage.size."
        return Diagnosis("DiskFull", f"{message} Runbook: {DISK_RUNBOOK}")
    if unavailable := _unavailable_pods(observed):
        said = next((pod.error for pod in errors if pod.ordinal in unavailable), "")
        # If the container runs, only the nodes know why, such as a release that they refuse.
        node = members_by_ordinal(observed).get(unavailable[0])
        return _unready(unavailable, said or (node.reason if node is not None else ""))
    if silent := [
        node.name
        for ordinal, node in members_by_ordinal(observed).items()
        if ordinal < (observed.set_replicas or 0) and not (node.is_alive and node.is_ready)
    ]:
        verb = wording.agree(silent, "does", "do")
        return Diagnosis("NodesUnreachable", f"{', '.join(silent)} {verb} not respond.{error}")
    return _shard_shortfall(view)


def find_lost_majority(observed: Observed) -> Diagnosis | None:
    """Return a diagnosis if shards can never get their quorum back, because the pods of most of
    their replicas have returned with empty volumes."""
    view = observed.view
    if view is None:
        return None
    emptied = _emptied_members(observed, view)
    away = {node.number for node in view.nodes if not node.is_alive}

    def is_lost(shard: ShardView) -> bool:
        voters = [one.node for one in shard.replicas if one.is_voter]
        if not voters:
            # No node that responds has this shard, so any of the others may.
            return away == emptied.keys()
        return 2 * sum(node not in emptied for node in voters) <= len(voters)

    leaderless = [one for one in view.shards if one.leader is None and not one.is_system]
    lost = sum(map(is_lost, leaderless))
    if not (emptied and lost):
        return None
    ordinals = sorted(set(emptied.values()))
    has = wording.agree(ordinals, "has an empty volume", "have empty volumes")
    message = (
        f"{wording.pods(ordinals).capitalize()} {has}, so {lost} of {view.shards_total} shards have"
        " lost their quorum and cannot recover by themselves. Delete nothing: put the old volumes"
        f" back, or rescue the others into a new cluster. Runbook: {MAJORITY_RUNBOOK}"
    )
    return Diagnosis("MajorityLost", message)


def _emptied_members(observed: Observed, view: ClusterView) -> dict[int, int]:
    """Return the members whose pod now has another volume, as `{node number: ordinal}`."""
    newest = members_by_ordinal(observed)
    # A node with an empty volume joins as a new member, or waits while no leader can admit it.
    waiting = {pod.ordinal for pod in observed.pods if pod.state == "waiting"}
    return {
        node.number: ordinal
        for node in view.nodes
        if not node.is_alive and (ordinal := observed.ordinals.get(node.number)) is not None
        if ordinal in waiting or newest[ordinal].number != node.number
    }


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
        " local reads still work. They recover when enough of their nodes are back with their"
        f" volumes; the operator forces nothing. Runbook: {QUORUM_RUNBOOK}"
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
