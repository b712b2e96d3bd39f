"""Decides when to finalize an upgrade, which turns on the new version's features and rules out a
rollback.

The operator finalizes once all pods have run the new version for `updateStrategy.finalizeAfter`, if
that is set. The `UpgradeFinalized` condition records when this wait began. Afterwards, it refuses
the images that are known to be too old.
"""

from datetime import datetime, timedelta

from context_node.base.durations import parse_duration_s
from context_operator.planning.health import find_condition
from context_operator.planning.observed import Desired, Observed, is_complete, members_by_ordinal
from context_operator.planning.steps import Diagnosis
from context_operator.resources import names
from context_operator.resources.spec import Cluster, Object

KIND = "UpgradeFinalized"

IMAGES_MAX = 16
"""How many images a cluster remembers the feature level of."""


def condition(
    cluster: Cluster, desired: Desired, observed: Observed, now: str
) -> tuple[bool | None, str, str]:
    """Return the status, reason and message of a cluster's `UpgradeFinalized` condition.

    After an upgrade, new features stay off until the upgrade is finalized, so that it can be rolled
    back. The condition is False during that time. `now` is an RFC 3339 timestamp.
    """
    view, before = observed.view, find_condition(cluster, KIND)
    if view is not None and any(node.revision > view.feature_level for node in view.nodes):
        if _is_rolling(desired, observed):
            return None, "Upgrading", "Not all pods run the wanted version yet."
        if _next_level(observed) is not None:
            return False, "RollbackPossible", _advice(cluster, now)
    # The version of an unreachable node is unknown, so the condition stays as it was.
    if view is None or not all(node.is_alive for node in view.nodes):
        status = {"True": True, "False": False}.get(str(before.get("status")))
        return status, str(before.get("reason", "NotStarted")), str(before.get("message", ""))
    return True, "NothingPending", f"The cluster has feature level {view.feature_level}."


def level_due(cluster: Cluster, desired: Desired, observed: Observed, now: str) -> int | None:
    """Decide whether it is time to finalize an upgrade, which turns on the new release's features
    and rules out a rollback.

    It is time once all nodes are healthy and have run the release for
    `spec.updateStrategy.finalizeAfter`. Returns the version number of the feature set to turn on,
    or None if it is not time.
    """
    deadline = _deadline(cluster, now)
    if deadline is None or datetime.fromisoformat(now) < deadline or desired.paused:
        return None
    if _is_rolling(desired, observed) or not is_complete(observed):
        return None
    return _next_level(observed)


def image_levels(observed: Observed) -> dict[str, int]:
    """Return `observed.image_levels`, with what the running nodes report about their images."""
    members = members_by_ordinal(observed)
    running: dict[str, int] = {}
    for pod in observed.pods:
        node = members.get(pod.ordinal)
        if node is not None and node.is_alive and pod.is_ready and not pod.is_deleting:
            # A tag may have been pushed again, and then stands for the newer build.
            running[pod.image] = max(node.revision, running.get(pod.image, 0))
    earlier = [each for each in observed.image_levels.items() if each[0] not in running]
    return dict([*earlier, *running.items()][-IMAGES_MAX:])


def usable_image(cluster: Cluster, observed: Observed, wanted: str) -> tuple[str, Diagnosis | None]:
    """Return the image for the nodes, and the reason if that is not `wanted`.

    An image is refused if it has run here before, and the cluster has since been finalized beyond
    it. The StatefulSet must not get it either, or the next pod that restarts would crash.
    """
    view, levels = observed.view, image_levels(observed)
    level = cluster.status.get("featureLevel", 0) if view is None else view.feature_level
    able = [image for image, supported in levels.items() if supported >= level]
    if levels.get(wanted, level) >= level or not able:
        return wanted, None
    running = [pod.image for pod in observed.pods if pod.image in able]
    kept = (running or able)[-1]
    message = (
        f"The image {wanted} supports only feature level {levels[wanted]}, but the cluster was"
        f" finalized at level {level}, so the pods keep {kept}. Set spec.version or spec.image to"
        " that again. To go back, restore a backup from before the upgrade into a new cluster."
    )
    return kept, Diagnosis("ImageTooOld", message)


def event(before: Object, status: Object) -> tuple[str, str, str] | None:
    """Return a Kubernetes event (type, reason, message) about an upgrade's progress between two
    cluster statuses, or None.

    Two moments get an event: when all nodes run the new version, and when a rollback stops being
    possible.
    """
    level = status.get("featureLevel", 0)
    if level > before.get("featureLevel", level):
        message = f"The cluster has feature level {level}. Older versions cannot run it any more."
        return "Normal", KIND, message
    was, present = _of(before), _of(status)
    if present.get("status") == "False" != was.get("status"):
        return "Normal", "UpgradeNotFinalized", present["message"]
    return None


def _of(status: Object) -> Object:
    return next((one for one in status.get("conditions") or [] if one["type"] == KIND), {})


def _is_rolling(desired: Desired, observed: Observed) -> bool:
    return any(pod.restart_hash != desired.restart_hash for pod in observed.pods)


def _next_level(observed: Observed) -> int | None:
    """Return the feature level that the cluster can move up to after an upgrade, or None if there
    is none.

    A feature level is a number that enables a release's new features. It may be raised only once
    every node supports it.
    """
    if observed.view is None:
        return None
    level = min((node.revision for node in observed.view.nodes), default=0)
    return level if level > observed.view.feature_level else None


def _deadline(cluster: Cluster, now: str) -> datetime | None:
    after, before = cluster.spec.update_strategy.finalize_after, find_condition(cluster, KIND)
    if after is None:
        return None
    since = str(before["lastTransitionTime"]) if before.get("status") == "False" else now
    return datetime.fromisoformat(since) + timedelta(seconds=parse_duration_s(after))


def _advice(cluster: Cluster, now: str) -> str:
    meta, deadline = cluster.metadata, _deadline(cluster, now)
    otherwise = (
        "Or set spec.updateStrategy.finalizeAfter."
        if deadline is None
        else f"Otherwise the operator does it at {deadline:%Y-%m-%dT%H:%M:%SZ}."
    )
    return (
        "All nodes run the new version, and you can still roll back. Its new windows and features"
        " wait until you finalize the upgrade, which cannot be undone: run"
        f" `kubectl exec -n {meta.namespace} {names.pod(meta.name, 0)} -c {names.CONTAINER} --"
        f" contextstore cluster finalize`. {otherwise}"
    )
