"""Chooses the operator's next action for a cluster, such as restarting or removing a pod.

The choice depends only on the cluster's desired and current state, so a restarted operator
continues where the last one stopped. This module decides when replicas move, while the node's
`placement/planner.py` decides where they go.

Every action follows these safety rules:

- A cluster is bootstrapped only if it has never started and all its volumes are empty.
- A running pod is restarted only while all other pods are ready and no shard lacks a replica.
- A pod or volume is removed only when no shard depends on it. The exception is `spec.hibernate`,
  which stops all pods and keeps their volumes.
- A pod is deleted by force only if its machine is lost and its node is being removed for good.
- If no node reports the cluster's state, nothing is done that could lose a replica.
"""

from collections.abc import Mapping
from dataclasses import replace

from context_operator.planning import wording
from context_operator.planning.observed import Desired, Observed, Pod, is_complete
from context_operator.planning.running_cluster import RunningCluster
from context_operator.planning.steps import (
    RESUME,
    Bootstrap,
    Decision,
    DeletePod,
    Diagnosis,
    RecordBootstrap,
    SetReplicas,
    Wait,
)


def plan(desired: Desired, observed: Observed) -> Decision:
    """Choose the next safe step from the observed state towards the desired state."""
    decision = _decide(desired, observed)
    is_template_outdated = observed.set_hash not in ("", desired.restart_hash)
    if decision.operation == "RollingUpdate" and is_template_outdated:
        # A pod that is deleted now would come back with the old settings. If Kubernetes rejects the
        # new template, this would repeat forever.
        message = "Waiting for the StatefulSet to have the new settings."
        return replace(decision, step=Wait(), message=message)
    return decision


def _decide(desired: Desired, observed: Observed) -> Decision:
    if desired.paused:
        return Decision(Wait(), message="The cluster is paused; nothing is changed.")
    # Pods without a StatefulSet first get a new one, which then stops them.
    if observed.is_hibernating and not (observed.set_replicas is None and observed.pods):
        if observed.set_replicas or observed.pods:
            step = SetReplicas(0) if observed.set_replicas else Wait()
            return Decision(step, "Shutdown", message="Stopping all pods; the volumes are kept.")
        return Decision(Wait())
    if observed.set_replicas == 0 and observed.kept:
        # A change of `replicas` follows afterwards, because surplus pods must be drained.
        message = f"Starting {wording.count(observed.kept, 'pod')} again."
        return Decision(SetReplicas(observed.kept), RESUME, message=message)
    if observed.set_replicas is None:
        # Any volume of a cluster that was started may have the only copy of some data. So all of
        # them get pods first, and surplus pods are drained before they are removed.
        replicas = (
            max(desired.replicas, observed.kept) if observed.is_bootstrapped else desired.replicas
        )
        return Decision(SetReplicas(replicas), "Bootstrap", message="Creating pods.")
    # This comes before the checks below, because bad settings may be the reason why no node
    # responds.
    if (broken := _broken(desired, observed)) is not None:
        return broken
    if not observed.is_bootstrapped:
        return _bootstrap(desired, observed)
    if observed.view is None:
        return _without_view(desired, observed)
    return RunningCluster(desired, observed, observed.view).decide()


def may_lose(observed: Observed) -> int:
    """Return how many pods may be evicted now: one if all nodes and shards are healthy, otherwise
    none."""
    return int(
        observed.is_bootstrapped
        and is_complete(observed)
        and not any(pod.is_deleting for pod in observed.pods)
    )


def _broken(desired: Desired, observed: Observed) -> Decision | None:
    """Plan to restart a pod that is down and has outdated settings, in case the current settings
    fix it. Returns None if there is no such pod. The restart is always safe, because the pod serves
    nothing."""
    nodes = observed.view.nodes if observed.view is not None else []
    up = {
        observed.ordinals[node.number]
        for node in nodes
        if node.is_alive and node.number in observed.ordinals
    }
    for pod in sorted(observed.pods, key=lambda pod: -pod.ordinal):
        responds = pod.ordinal in up if observed.view is not None else pod.state
        is_down = not pod.is_ready and (pod.error or not responds)
        if (
            desired.rolls
            and is_down
            and not pod.is_deleting
            and pod.restart_hash != desired.restart_hash
        ):
            message = (
                f"Pod {pod.ordinal} does not run ({pod.error or 'its node does not respond'});"
                " restarting it with the current settings."
            )
            return Decision(
                DeletePod(pod.ordinal, pod.uid), "RollingUpdate", f"pod {pod.ordinal}", message
            )
    return None


def _bootstrap(desired: Desired, observed: Observed) -> Decision:
    pods = {pod.ordinal: pod for pod in observed.pods if pod.ordinal < (observed.set_replicas or 0)}
    members = [pod for pod in pods.values() if pod.cluster_id]
    foreign = [pod for pod in members if pod.cluster_id != observed.cluster_id]
    if foreign:
        message = (
            f"The volume of pod {foreign[0].ordinal} belongs to cluster {foreign[0].cluster_id}."
            " Put this id into the identity ConfigMap to use the volumes, or delete the volumes to"
            " start an empty cluster."
        )
        return Decision(
            Wait(), "Bootstrap", message=message, rejection=Diagnosis("ForeignVolumes", message)
        )
    if members:
        return Decision(RecordBootstrap(), "Bootstrap", message="The cluster has started.")
    if earlier := [
        pod for pod in pods.values() if pod.configured_cluster_id not in ("", observed.cluster_id)
    ]:
        pod = min(earlier, key=lambda pod: pod.is_deleting)
        step = Wait() if pod.is_deleting else DeletePod(pod.ordinal, pod.uid)
        message = f"Restarting pod {pod.ordinal}, which waits for an earlier cluster."
        return Decision(step, "Bootstrap", f"pod {pod.ordinal}", message)
    if desired.replicas != observed.set_replicas and _can_resize(desired, observed, pods):
        return Decision(
            SetReplicas(desired.replicas),
            "Bootstrap",
            message=f"Scaling to {wording.count(desired.replicas, 'pod')}.",
        )
    missing = [
        ordinal
        for ordinal in range(observed.set_replicas or 0)
        if ordinal not in pods or pods[ordinal].state != "waiting"
    ]
    if missing:
        waiting = wording.pods(missing)
        error = next((pod.error for pod in pods.values() if pod.error), "")
        message = f"Waiting for {waiting} to run" + (f": {error}" if error else ".")
        return Decision(Wait(), "Bootstrap", waiting, message)
    return Decision(Bootstrap(0), "Bootstrap", "pod 0", "Pod 0 starts the cluster.")


def _can_resize(desired: Desired, observed: Observed, pods: Mapping[int, Pod]) -> bool:
    """Return whether it is safe to change the number of pods while a new cluster is still being set
    up. Adding pods always is. Removing pods is safe only if none can hold data yet."""
    # Pod 0 is the one that starts the cluster, so no pod has data while it is still waiting.
    return desired.replicas > (observed.set_replicas or 0) or (
        0 in pods and pods[0].state == "waiting"
    )


def _without_view(desired: Desired, observed: Observed) -> Decision:
    if observed.set_replicas is not None and desired.replicas > observed.set_replicas:
        return Decision(
            SetReplicas(desired.replicas),
            "ScaleUp",
            message=f"Scaling to {wording.count(desired.replicas, 'pod')}.",
        )
    pods = [pod for pod in observed.pods if pod.ordinal < (observed.set_replicas or 0)]
    if pods and len(pods) == observed.set_replicas and all(pod.state == "waiting" for pod in pods):
        message = (
            "All volumes are empty, although the cluster was started before: its data is lost or"
            " elsewhere. Restore the volumes, or delete the identity ConfigMap to start an empty"
            " cluster."
        )
        return Decision(Wait(), message=message, rejection=Diagnosis("DataMissing", message))
    return Decision(
        Wait(), message="No node reports the state of the cluster; nothing is changed until then."
    )
