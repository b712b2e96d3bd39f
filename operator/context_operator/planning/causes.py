"""Explains why a pod is not running, with Kubernetes' error message and advice for the user.

Many problems go away when Kubernetes retries. A problem is therefore reported only after it has
lasted a while. If it lasts longer still, the user is asked to act.
"""

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from context_operator.planning.observed import (
    ERROR_CHARS_MAX,
    SCHEDULE_S,
    START_S,
    UNSCHEDULABLE,
    Desired,
    Observed,
    Pod,
    age_s,
)
from context_operator.planning.steps import STALL_S, Cause
from context_operator.planning.storage import Claim
from context_operator.resources import names
from context_operator.resources.spec import Cluster, Object

SLOW_S = 600.0
"""How long a pod may wait for slow infrastructure, such as a new machine or volume, before the
cluster's status asks the user to act."""

CHANGES = ("Bootstrap", "ScaleUp", "RollingUpdate")
"""The cluster operations that start pods with a possibly untested configuration. If a pod fails
during one, the operator suspects the configuration rather than the infrastructure."""

MACHINE_COMING = ("TriggeredScaleUp", "Nominated")
"""The pod events which show that Cluster Autoscaler or Karpenter is adding a machine."""

IMAGE_ERRORS = ("ErrImagePull", "ImagePullBackOff", "InvalidImageName", "ErrImageNeverPull")


@dataclass(frozen=True, slots=True)
class Evidence:
    """Clues to why pods are not running: their Kubernetes events, and the errors from trying to
    create missing pods as a dry run."""

    rejections: Mapping[int, str] = field(default_factory=dict)
    """The API server's error for each pod that cannot be created, or whose volume claim cannot be.
    Keyed by the pod's StatefulSet index."""
    events: Mapping[str, Sequence[Object]] = field(default_factory=dict)
    """The events of each pod or volume claim by its uid, oldest first."""


def suspects(desired: Desired, observed: Observed) -> list[int]:
    """Return the StatefulSet indexes of the missing or unready pods that are worth diagnosing.
    Skips pods that are about to be replaced anyway, and pods whose machine is unreachable."""
    if observed.is_hibernating:
        return []
    pods = {pod.ordinal: pod for pod in observed.pods}
    return [
        ordinal
        for ordinal in range(min(desired.replicas, observed.set_replicas or 0))
        if (pod := pods.get(ordinal)) is None
        or not (
            pod.is_ready
            or pod.is_deleting
            or pod.is_machine_lost
            or (desired.rolls and pod.restart_hash != desired.restart_hash)
        )
    ]


class Causes:
    """Diagnoses why a cluster's pods are not running, from their status, volume claims and events.
    `now` is the current time as an RFC 3339 string."""

    def __init__(
        self,
        cluster: Cluster,
        pods: Sequence[Object],
        claims: Sequence[Claim],
        evidence: Evidence,
        now: str,
    ) -> None:
        self._name, self._evidence, self._now = cluster.metadata.name, evidence, now
        self._objects = {pod["metadata"]["uid"]: pod for pod in pods}
        self._claims = {claim.ordinal: claim for claim in claims}
        self._is_changing = (cluster.status.get("operation") or {}).get("type") in CHANGES

    def find(self, desired: Desired, observed: Observed) -> Cause | None:
        """Return the most urgent reason why a pod is not running, or None if no reason is known."""
        pods = {pod.ordinal: pod for pod in observed.pods}
        found = (
            self._missing(ordinal)
            if (pod := pods.get(ordinal)) is None
            else self._unbound(ordinal) or self._not_running(pod, desired)
            for ordinal in suspects(desired, observed)
        )
        return min((one for one in found if one), key=lambda one: one.stall_s, default=None)

    def _missing(self, ordinal: int) -> Cause | None:
        if not (said := self._evidence.rejections.get(ordinal)):
            return None
        subject = f"Pod {names.pod(self._name, ordinal)} cannot be created"
        if "failed calling webhook" in said:
            return Cause("FailedCreate", subject, said, "Repair the webhook.", stall_s=SLOW_S)
        advice = (
            "Raise the ResourceQuota, or ask for less in resources, storage.size or replicas."
            if "exceeded quota" in said
            else "Change the spec, or the rule of the namespace that refuses it."
        )
        return Cause("FailedCreate", subject, said, advice)

    def _unbound(self, ordinal: int) -> Cause | None:
        claim = self._claims.get(ordinal)
        if claim is None or claim.capacity:
            return None
        subject = f"Claim {claim.name} has no volume"
        advice = (
            "Correct storage.storageClassName or storage.size; `kubectl get storageclass` lists the"
            " classes. Claims that never had a volume are then replaced."
        )
        if said := self._said(claim.uid, "ProvisioningFailed", "FailedBinding"):
            is_wrong = "not found" in said or "no storage class" in said or self._is_changing
            # A driver that times out goes on with its work.
            stall_s = STALL_S if is_wrong and "DeadlineExceeded" not in said else SLOW_S
            return Cause("VolumeNotBound", subject, said, advice, stall_s=stall_s)
        if said := self._said(claim.uid, "ExternalProvisioning"):
            return Cause("VolumeNotBound", subject, said, advice, report_s=STALL_S, stall_s=SLOW_S)
        return None

    def _not_running(self, pod: Pod, desired: Desired) -> Cause | None:
        found = self._objects[pod.uid]
        status, subject = found.get("status") or {}, f"Pod {found['metadata']['name']} does not run"
        reason = pod.error.partition(":")[0]
        if reason == UNSCHEDULABLE:
            advice = (
                "Add or uncordon a machine, or change resources, nodeSelector, affinity or"
                " tolerations."
            )
            if pod.is_volume_stranded and not self._is_changing:
                # `machines.py` reports the lost machine, and may still give the pod another one.
                late_s = desired.repair_after_s + SLOW_S
                return Cause(reason, subject, pod.error, advice, late_s, late_s)
            # Without a change, the pod's machine is probably only being restarted.
            is_slow = not self._is_changing or self._said(pod.uid, *MACHINE_COMING)
            return Cause(
                reason, subject, pod.error, advice, SCHEDULE_S, SLOW_S if is_slow else STALL_S
            )
        if reason in IMAGE_ERRORS:
            advice = "Correct version or image, or give access with imagePullSecrets."
            return Cause("ImagePullFailed", subject, pod.error, advice)
        for kind in ("initContainerStatuses", "containerStatuses"):
            for container in status.get(kind) or []:
                if cause := self._crash(found["metadata"]["name"], container):
                    return cause
        if pod.error:
            advice = "Create the Secret or ConfigMap that is missing, or correct podTemplate."
            return Cause("ContainerNotCreated", subject, pod.error, advice)
        return self._stuck(pod, found, subject)

    def _crash(self, pod: str, container: Object) -> Cause | None:
        """Explain why a pod's container has crashed, or return None if it has not crashed or has
        recovered. A crash loop is reported even in the moments when the container runs."""
        state = container.get("state") or {}
        ended = state.get("terminated") or (container.get("lastState") or {}).get("terminated")
        waits = (state.get("waiting") or {}).get("reason", "CrashLoopBackOff")
        if container.get("ready") or not ended or waits != "CrashLoopBackOff":
            return None
        ran_s = age_s(ended.get("startedAt") or "", ended.get("finishedAt") or "")
        runs_s = age_s((state.get("running") or {}).get("startedAt", ""), self._now)
        # A container that has clearly outlived its previous run has probably recovered.
        is_loop = (
            container.get("restartCount", 0) > 1
            and runs_s < 2 * min(ran_s, START_S) + SCHEDULE_S
            and not ("running" in state and ran_s > SLOW_S)
        )
        name = container["name"]
        subject = f"Container {name} of pod {pod} ended with code {ended.get('exitCode')}"
        if ended.get("reason") == "OOMKilled":
            advice = "Raise its memory limit; the node's is resources.limits.memory."
            return Cause(
                "OOMKilled", subject, "OOMKilled", advice, stall_s=STALL_S if is_loop else math.inf
            )
        if not is_loop and "running" in state:
            return None
        said = (ended.get("message") or ended.get("reason") or "").strip()[-ERROR_CHARS_MAX:]
        advice = f"Correct the spec; `kubectl logs {pod} -c {name} --previous` has the whole log."
        return Cause(
            "CrashLoopBackOff", subject, said, advice, stall_s=STALL_S if is_loop else math.inf
        )

    def _stuck(self, pod: Pod, found: Object, subject: str) -> Cause | None:
        """Return why a pod is stuck, such as a failed volume mount, or None if its Kubernetes
        events show no cause.

        `found` is the same pod as the Kubernetes API returned it. `subject` opens the explanation,
        as in "Pod demo-0 does not run".
        """
        name, events = found["metadata"]["name"], self._evidence.events.get(pod.uid) or [{}]
        advice = f"See `kubectl describe pod {name}`."
        if (found.get("status") or {}).get("phase") == "Pending":
            # After a later event, such as the pull of the image, the failure is over.
            last = events[-1]
            if last.get("type") != "Warning" or last["reason"] == "FailedScheduling":
                return None
            said = last["message"]
            if last["reason"] == "FailedMount" and ("not found" in said or "non-existent" in said):
                advice = "Create what is missing, or correct podTemplate.volumes."
                return Cause("FailedMount", subject, said, advice)
            return Cause(last["reason"], subject, said, advice, SCHEDULE_S, SLOW_S)
        if self._is_changing and not pod.state and (said := self._said(pod.uid, "Unhealthy")):
            return Cause("ProbeFailed", subject, said, advice, START_S, START_S + SLOW_S)
        return None

    def _said(self, uid: str, *reasons: str) -> str:
        """Return the message of the newest Kubernetes event about the object `uid` that has one of
        these `reasons`. Returns "" if there is none."""
        events = reversed(self._evidence.events.get(uid, ()))
        return next((one.get("message", "") for one in events if one.get("reason") in reasons), "")
