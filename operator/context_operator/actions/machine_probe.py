"""Finds out whether Kubernetes has a spare machine for a node, by creating a test pod and seeing
whether it gets scheduled. Unlike inspecting the machines, this needs no permission to read them.

A probe for a pod of a lost machine stays until it runs, so that a cluster autoscaler adds a machine
for it. A probe for a pod that only shares its machine is deleted as soon as the scheduler has
decided, because a small Kubernetes cluster may never have a free machine.
"""

from collections.abc import Callable

from context_node.base.backoff import Backoff
from context_operator.clients.kube_client import KubeClient, KubeError
from context_operator.resources import names
from context_operator.resources.probe import LABELS
from context_operator.resources.spec import Cluster, Object

RETRIES = Backoff(first_s=10.0, max_s=120.0)
"""The pauses between probes for a pod that shares its machine."""


class MachineProbe:
    """Manages the probe pod of one cluster. Each reconcile calls `read` and then `reconcile`, with
    the pod from `probe_pod`, or with None if it needs no machine. Both raise `KubeError`."""

    def __init__(self, kube: KubeClient, clock: Callable[[], float]) -> None:
        self._kube, self._clock = kube, clock
        self._found: Object | None = None
        # An earlier operator may have left a probe pod behind.
        self._may_exist = True
        self._due = 0.0
        self.tries = 0
        """How many probes have been made for pods that share a machine."""
        self.refusal = ""
        """Why Kubernetes has refused the last of these probes, as for a full quota."""
        self.is_pending = False
        """Whether a probe has just been created, so that its result is worth an early look."""

    async def read(self, cluster: Cluster, desired: Object | None) -> bool:
        """Return whether the probe has found a machine."""
        meta, self._found, self.is_pending = cluster.metadata, None, False
        if desired is None and not self._may_exist:
            return False
        found = await self._kube.get("Pod", meta.namespace, names.probe(meta.name))
        self._found, self._may_exist = found, found is not None
        if found is None or desired is None or not _is_current(cluster, found, desired):
            return False
        # A volume that is attached to another machine may keep the probe from starting.
        if _has_volume(desired):
            return bool(found["spec"].get("nodeName"))
        return (found.get("status") or {}).get("phase") in ("Running", "Succeeded")

    async def reconcile(self, cluster: Cluster, desired: Object | None) -> None:
        """Create the probe, or delete one that is outdated or has done its work."""
        meta, found = cluster.metadata, self._found
        if desired is None:
            self.tries, self._due, self.refusal = 0, 0.0, ""
        if found is None:
            if desired is not None and (self._clock() >= self._due or not _has_volume(desired)):
                await self._create(desired)
            return
        owners = _owners(found)
        # A probe that was restored from a backup has lost its owner, but kept its labels.
        is_orphan = not owners and LABELS.items() <= (found["metadata"].get("labels") or {}).items()
        if meta.uid not in owners and not is_orphan:
            return
        if desired is not None and _is_current(cluster, found, desired):
            if not (_has_volume(found) and _is_decided(found)):
                return
            self._pause()
        # By force: while the probe exists, its anti-affinity keeps nodes off the free machine.
        at = "Pod", meta.namespace, names.probe(meta.name)
        await self._kube.delete(*at, found["metadata"]["uid"], is_forced=True)

    async def _create(self, probe: Object) -> None:
        self._may_exist, self.refusal = True, ""
        try:
            self.is_pending = await self._kube.create(probe)
        except KubeError as error:
            # A crowded cluster serves, so a refused probe must not make it unready.
            if not (error.status and _has_volume(probe)):
                raise
            self.refusal = str(error)
            self._pause()

    def _pause(self) -> None:
        self._due, self.tries = self._clock() + RETRIES.pause_s(self.tries), self.tries + 1


def _is_current(cluster: Cluster, found: Object, desired: Object) -> bool:
    return (
        cluster.metadata.uid in _owners(found)
        and (found.get("status") or {}).get("phase") != "Failed"
        and _settings(found) == _settings(desired)
    )


def _is_decided(pod: Object) -> bool:
    conditions = (pod.get("status") or {}).get("conditions") or []
    return any(one["type"] == "PodScheduled" for one in conditions)


def _owners(pod: Object) -> list[str]:
    return [one["uid"] for one in pod["metadata"].get("ownerReferences") or []]


def _has_volume(pod: Object) -> bool:
    return bool(_settings(pod)[1])


def _settings(pod: Object) -> tuple[str, list[str]]:
    # Admission webhooks may add volumes of their own.
    volumes = [one for one in pod["spec"].get("volumes") or [] if one["name"] == names.DATA_VOLUME]
    claims = [one["persistentVolumeClaim"]["claimName"] for one in volumes]
    return str((pod["metadata"].get("annotations") or {}).get(names.RESTART_HASH)), claims
