"""Describes a cluster as the user wants it (`Desired`), and as Kubernetes and the nodes report it
(`Observed`). The operator compares the two to choose its next action."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from datetime import datetime

from msgspec.structs import replace

from context_node.control.health.cluster_view import ClusterView, NodeView, SelfView, ShardView
from context_operator.resources import names
from context_operator.resources.spec import Cluster, Object, TlsSpec
from context_operator.resources.statefulset import restart_hash, template_hash
from context_operator.resources.triggers import record_request

UNSCHEDULABLE = "Unschedulable"
NORMAL_WAITS = ("ContainerCreating", "PodInitializing")
ERROR_CHARS_MAX = 300
VOLUME_ELSEWHERE = ("volume node affinity conflict", "PersistentVolume's node affinity")
MACHINE_BUSY = ("were unschedulable", "Insufficient", "Too many pods")

START_S = 300.0
"""How long a pod may take to become ready before that counts as a problem. It is generous, because
a node must first replay its Raft log."""

SCHEDULE_S = 30.0
"""Normal time for a pod to be scheduled, including the creation of its volume."""

STOP_LATE_S = 10.0
"""How long a terminating pod may outlast its grace period before its machine counts as lost."""


@dataclass(frozen=True, slots=True)
class Desired:
    """The state that the user wants a cluster to have, such as its number of pods, taken from the
    ContextCluster."""

    replicas: int
    factor: int
    restart_hash: str
    mode: str = "Auto"
    rolls: bool = True
    """Whether the operator restarts pods to apply changed settings."""
    paused: bool = False
    replace: int | None = None
    """The number of the pod that the user wants restarted with an empty volume, from the cluster's
    `replace` annotation. None without the annotation, and -1 if it is invalid."""
    repair_after_s: float = 0.0
    """Time after which the replicas of an unreachable node are replaced; 0: never."""
    replaces_volumes: bool = False
    """Whether an automatic repair may delete a lost pod's volume."""


@dataclass(frozen=True, slots=True)
class Pod:
    """The observed state of a pod that runs a node. `state` is what the node says about itself
    (`starting`, `waiting` or `member`), or empty if it did not respond or was not asked."""

    ordinal: int
    uid: str
    is_ready: bool
    is_deleting: bool = False
    restart_hash: str = ""
    state: str = ""
    cluster_id: str = ""
    configured_cluster_id: str = ""
    """The cluster id that the pod was configured with when it started."""
    error: str = ""
    """Kubernetes' reason why the pod does not run; empty if nothing is wrong."""
    is_restarting: bool = False
    """Whether the pod is starting or stopping, and has not taken unusually long."""
    is_tls: bool = False
    """Whether the pod serves clients over TLS."""
    is_machine_lost: bool = False
    """Whether the pod's machine has stopped reporting to Kubernetes."""
    is_volume_stranded: bool = False
    """Whether the pod cannot be scheduled because no remaining machine can reach its volume."""
    staying: str = ""
    """If the pod was created during a scale-down, the number of pods that the cluster was shrinking
    to. Otherwise empty. It keeps the operator from trying twice to move the pod to another
    machine."""
    image: str = ""


@dataclass(frozen=True, slots=True)
class Observed:
    """The state of a cluster as Kubernetes and the nodes report it. `set_replicas` is None if there
    is no StatefulSet, and `view` is None if no node responded."""

    cluster_id: str
    is_bootstrapped: bool
    set_replicas: int | None
    pods: tuple[Pod, ...]
    view: ClusterView | None
    ordinals: Mapping[int, int]
    """Maps each node's number in the Raft cluster to the ordinal of its pod, such as 2 for
    `demo-2`. Nodes outside the StatefulSet are left out."""
    kept: int = 0
    """How many pods are needed to bring all of a stopped cluster's data back online. It is 0 unless
    the StatefulSet is missing or scaled to zero."""
    has_free_machine: bool = False
    """Whether Kubernetes has a spare machine for a node whose own machine is lost, as shown by
    scheduling a test pod."""
    set_hash: str = ""
    """The hash of the settings in the StatefulSet's current pod template."""
    is_restoring: bool = False
    """Whether the restore of `spec.bootstrap.fromBackup` is not complete yet."""
    is_hibernating: bool = False
    """Whether the user has shut the cluster down with `spec.hibernate`, which stops all pods but
    keeps their volumes."""


def build_desired(cluster: Cluster, image: str, replace: int | None) -> Desired:
    """Extract the state that the user wants from a cluster's spec."""
    spec = cluster.spec
    return Desired(
        replicas=spec.replicas,
        factor=spec.factor,
        restart_hash=restart_hash(cluster, image),
        mode=spec.rebalance.mode,
        rolls=spec.update_strategy.type == "RollingUpdate",
        paused=spec.paused,
        replace=replace,
        repair_after_s=spec.repair_after_s,
        replaces_volumes=spec.repair.replace_volumes,
    )


def with_restart(cluster: Cluster, stateful_set: Object | None) -> Cluster:
    """Return a copy of the cluster whose annotations hold the user's latest requests to restart its
    pods, made with the `restartedAt` annotation or `kubectl rollout restart`."""
    if stateful_set is None:
        return cluster
    # The StatefulSet remembers requests that were removed or reverted since. Forgetting one would
    # change the pods' hash, and restart them again.
    held = stateful_set["metadata"].get("annotations") or {}
    kept = {name: held[name] for name in names.RESTART_RECORDS if name in held}
    of_pods = stateful_set["spec"]["template"]["metadata"].get("annotations") or {}
    asked = of_pods.get(names.KUBECTL_RESTARTED_AT)
    if (
        asked is not None
        and names.KUBECTL_RESTARTED_AT not in cluster.spec.pod_template.annotations
    ):
        kept[names.ROLLED_AT] = asked
    meta = cluster.metadata
    kept |= record_request(held, names.RESTARTED_AT, meta.annotations.get(names.RESTARTED_AT))
    return replace(cluster, metadata=replace(meta, annotations=meta.annotations | kept))


def build_observed(
    cluster: str,
    identity: Object,
    stateful_set: Object | None,
    pods: Iterable[Object],
    self_views: Mapping[int, SelfView],
    view: ClusterView | None,
    now: str,
) -> Observed:
    """Combine Kubernetes objects and the nodes' responses into one description of the cluster's
    current state. `now` is the current time in RFC 3339."""
    data = identity.get("data") or {}
    members = (
        ()
        if view is None
        else ((node.number, names.parse_ordinal(cluster, node.name)) for node in view.nodes)
    )
    return Observed(
        cluster_id=data.get("clusterId", ""),
        is_bootstrapped=data.get(names.BOOTSTRAPPED) == "true",
        is_restoring=data.get(names.RESTORE) == names.RESTORE_PENDING,
        set_replicas=None if stateful_set is None else stateful_set["spec"].get("replicas", 1),
        pods=tuple(
            sorted(
                (
                    pod
                    for pod in (parse_pod(cluster, one, self_views, now) for one in pods)
                    if pod is not None
                ),
                key=lambda pod: pod.ordinal,
            )
        ),
        view=view,
        set_hash="" if stateful_set is None else template_hash(stateful_set),
        ordinals={number: ordinal for number, ordinal in members if ordinal is not None},
    )


def parse_pod(
    cluster: str, pod: Object, self_views: Mapping[int, SelfView] = {}, now: str = ""
) -> Pod | None:
    """Parse a pod of the cluster's StatefulSet. Returns None for any other pod."""
    meta, status = pod["metadata"], pod.get("status") or {}
    ordinal = names.parse_ordinal(cluster, meta["name"])
    if ordinal is None:
        return None
    own = self_views.get(ordinal)
    conditions = {one["type"]: one for one in status.get("conditions") or []}
    containers = (pod.get("spec") or {}).get("containers") or []
    error = _error(status, conditions)
    is_restarting = _is_restarting(meta, status, conditions, now, error)
    return Pod(
        ordinal=ordinal,
        uid=meta["uid"],
        is_ready=conditions.get("Ready", {}).get("status") == "True",
        is_deleting="deletionTimestamp" in meta,
        restart_hash=(meta.get("annotations") or {}).get(names.RESTART_HASH, ""),
        state="" if own is None else own.state,
        cluster_id="" if own is None else own.cluster_id,
        configured_cluster_id="" if own is None else own.configured_cluster_id,
        error=error,
        is_tls=has_tls(meta),
        is_restarting=is_restarting,
        is_machine_lost=_is_machine_lost(meta, conditions, now),
        is_volume_stranded=not is_restarting and _is_volume_stranded(conditions),
        staying=(meta.get("annotations") or {}).get(names.STAYING, ""),
        image=next((one["image"] for one in containers if one["name"] == names.CONTAINER), ""),
    )


def _is_machine_lost(meta: Object, conditions: Mapping[str, Object], now: str) -> bool:
    is_ready, has_run = (
        conditions.get(kind, {}).get("status") == "True" for kind in ("Ready", "ContainersReady")
    )
    # When a machine stops reporting, Kubernetes clears Ready but leaves ContainersReady as it was.
    # `deletionTimestamp` is the end of the grace period.
    is_overdue = age_s(meta.get("deletionTimestamp", now), now) >= STOP_LATE_S
    return (has_run and not is_ready) or is_overdue


def _is_volume_stranded(conditions: Mapping[str, Object]) -> bool:
    """Return whether a pod cannot be scheduled because its volume is tied to a machine that is
    gone. Returns False if that machine may only be cordoned or full."""
    said = conditions.get("PodScheduled", {}).get("message", "")
    return any(one in said for one in VOLUME_ELSEWHERE) and not any(
        one in said for one in MACHINE_BUSY
    )


def _is_restarting(
    meta: Object, status: Object, conditions: Mapping[str, Object], now: str, error: str
) -> bool:
    age = age_s(meta.get("creationTimestamp", now), now)
    if error:
        return error.startswith(UNSCHEDULABLE) and age < SCHEDULE_S
    if _is_machine_lost(meta, conditions, now):
        return False
    if "deletionTimestamp" in meta:
        return True
    is_ready = conditions.get("Ready", {}).get("status") == "True"
    has_crashed = any(one.get("restartCount") for one in status.get("containerStatuses") or [])
    return (
        not is_ready
        and not has_crashed
        and age_s(meta.get("creationTimestamp", now), now) < START_S
    )


def age_s(since: str, now: str) -> float:
    """Return the seconds between two RFC 3339 timestamps, or 0 if either is missing."""
    try:
        return (datetime.fromisoformat(now) - datetime.fromisoformat(since)).total_seconds()
    except ValueError:
        return 0.0


def _error(status: Object, conditions: Mapping[str, Object]) -> str:
    """Kubernetes' reason why a pod does not run; empty while it may only be starting."""
    kinds = ("initContainerStatuses", "containerStatuses")
    for container in (one for kind in kinds for one in status.get(kind) or []):
        waiting = (container.get("state") or {}).get("waiting") or {}
        ended = (
            (container.get("lastState") or {}).get("terminated")
            or (container.get("state") or {}).get("terminated")
            or {}
        )
        if waiting.get("reason") and waiting["reason"] not in NORMAL_WAITS:
            last = ended.get("message") if waiting["reason"] == "CrashLoopBackOff" else ""
            # A log ends with the cause; a message of Kubernetes begins with it.
            said = (last or "").strip()[-ERROR_CHARS_MAX:]
            said = said or waiting.get("message", "")[: 2 * ERROR_CHARS_MAX]
            return f"{waiting['reason']}: {said}" if said else waiting["reason"]
    scheduled = conditions.get("PodScheduled", {})
    if scheduled.get("status") == "False" and scheduled.get("reason") == UNSCHEDULABLE:
        return f"{UNSCHEDULABLE}: {scheduled.get('message', '')[:ERROR_CHARS_MAX]}"
    return ""


def pod_addresses(cluster: str, pods: Iterable[Object]) -> dict[int, str]:
    """Return the URL of each pod by its number, with ready pods first."""
    found: list[tuple[bool, int, str]] = []
    for pod in pods:
        state = parse_pod(cluster, pod)
        address = (pod.get("status") or {}).get("podIP")
        if state is not None and address:
            host = f"[{address}]" if ":" in address else address
            url = f"{'https' if state.is_tls else 'http'}://{host}:{names.CLIENT_PORT}"
            found.append((not state.is_ready or state.is_deleting, state.ordinal, url))
    return {ordinal: address for _, ordinal, address in sorted(found)}


def has_tls(meta: Object) -> bool:
    """Whether a pod with this metadata serves clients with TLS."""
    return (meta.get("annotations") or {}).get(names.SCHEME) == "https"


def serves_plain(stateful_set: Object | None, pods: Iterable[Object]) -> bool:
    """Return whether the cluster runs without TLS for clients: its StatefulSet exists, and neither
    the template nor any pod uses TLS."""
    return stateful_set is not None and not any(
        has_tls(one["metadata"]) for one in (stateful_set["spec"]["template"], *pods)
    )


def offers_tls(cluster: Cluster, observed: Observed) -> bool:
    """Whether apps should use TLS. After a change of `spec.tls`, the answer changes when the first
    pod is ready with the new setting."""
    offered = {pod.is_tls for pod in observed.pods if pod.is_ready}
    return offered.pop() if len(offered) == 1 else cluster.spec.is_tls


def working_image(observed: Observed, wanted: str) -> str:
    """Choose the container image for the gateway and backup Jobs. This is `wanted`, unless all
    ready nodes still run another image. Then theirs is used, because `wanted` might be mistyped or
    broken."""
    images = [pod.image for pod in observed.pods if pod.is_ready and pod.image]
    return images[0] if images and wanted not in images else wanted


def without_tls(cluster: Cluster) -> Cluster:
    """Return a copy of the cluster with TLS for clients switched off."""
    return replace(cluster, spec=replace(cluster.spec, tls=TlsSpec()))


def choose_image(cluster: Cluster, pinned: str, operator_image: str) -> str:
    """Choose the nodes' container image from `spec.image` or `spec.version`. If neither is set, use
    `pinned`, the default recorded for this cluster earlier, so that upgrading the operator does not
    upgrade the nodes. The last resort is `operator_image`."""
    if cluster.spec.image is not None:
        return cluster.spec.image
    if cluster.spec.version is not None:
        repository = operator_image.partition("@")[0]
        # Split at the last slash first, because a registry's port also follows a colon.
        registry, slash, last = repository.rpartition("/")
        return f"{registry}{slash}{last.partition(':')[0]}:{cluster.spec.version}"
    return pinned or operator_image


def members_by_ordinal(observed: Observed) -> dict[int, NodeView]:
    """Map each pod's number to its node. If several nodes have the pod's name, as after a volume
    was replaced, the newest wins."""
    nodes = observed.view.nodes if observed.view is not None else []
    return {
        observed.ordinals[node.number]: node
        for node in sorted(nodes, key=lambda node: node.number)
        if node.number in observed.ordinals
    }


def holds_replicas(view: ClusterView, number: int) -> bool:
    """Return whether the node with this number holds any replica, even if only of the shard with
    the cluster's member list."""
    return any(one.node == number for shard in view.shards for one in shard.replicas)


def stranded_members(observed: Observed) -> dict[int, NodeView]:
    """Return the nodes that do not respond because their machine is lost, by pod number."""
    members = members_by_ordinal(observed)
    return {
        pod.ordinal: node
        for pod in observed.pods
        if (pod.is_machine_lost or pod.is_volume_stranded)
        and (node := members.get(pod.ordinal)) is not None
        and not node.is_alive
    }


def vacated(observed: Observed) -> set[int]:
    """Return the numbers of the pods whose machine is lost, and whose replicas have all been
    rebuilt elsewhere. A rolling update need not wait for these pods."""
    view = observed.view
    # A pod that fails for any other reason must block a rollout, so that bad settings do not
    # spread.
    return {
        ordinal
        for ordinal, node in stranded_members(observed).items()
        if view is not None and not holds_replicas(view, node.number)
    }


def is_complete(observed: Observed) -> bool:
    """Return whether the cluster is healthy enough to stop a pod: all pods and nodes are ready, and
    every shard has a leader and all its replicas. Lost pods that hold no replicas are ignored."""
    view, size, excused = observed.view, observed.set_replicas, vacated(observed)
    pods = [pod for pod in observed.pods if pod.ordinal < (size or 0)]
    return (
        view is not None
        and len(pods) == size
        and all(pod.ordinal in excused or (pod.is_ready and not pod.is_deleting) for pod in pods)
        and all(
            node.is_alive and node.is_ready
            for node in view.nodes
            if node.number in observed.ordinals and observed.ordinals[node.number] not in excused
        )
        and has_healthy_shards(view)
    )


def has_healthy_shards(view: ClusterView) -> bool:
    """Whether every shard has a leader and all its replicas, all replicas are up to date, and none
    is being moved."""
    return view.shards_healthy == view.shards_total and all(
        _is_whole(shard) for shard in view.shards
    )


def _is_whole(shard: ShardView) -> bool:
    voters = [one for one in shard.replicas if one.is_voter]
    return (
        shard.leader is not None and not shard.is_joint and all(one.is_caught_up for one in voters)
    )
