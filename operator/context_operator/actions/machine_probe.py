"""Finds out whether Kubernetes has a spare machine for a node, by creating a test pod and seeing
whether it gets scheduled.

Unlike inspecting the machines, this needs no permission to read them. A pending test pod also
prompts a cluster autoscaler to add a machine.
"""

from context_operator.clients.kube_client import KubeClient
from context_operator.resources import names
from context_operator.resources.probe import LABELS, probe_pod
from context_operator.resources.spec import Cluster, Object


class MachineProbe:
    """Checks whether a node on a failed machine could run elsewhere, by asking Kubernetes to
    schedule a temporary pod."""

    def __init__(self, kube: KubeClient) -> None:
        self._kube = kube
        # An earlier operator may have left a probe pod behind.
        self._may_exist = True

    async def look(self, cluster: Cluster, template: Object | None) -> bool:
        """Check whether Kubernetes has a spare machine, by trying to start a test pod.

        Call this repeatedly. It creates the pod from `template`, and returns True once the pod has
        started. Pass `template=None` to delete the pod. Raises `KubeError`.
        """
        if template is None and not self._may_exist:
            return False
        meta = cluster.metadata
        at = "Pod", meta.namespace, names.probe(meta.name)
        found = await self._kube.get(*at)
        wanted = None if template is None else probe_pod(cluster, template)
        self._may_exist = wanted is not None or found is not None
        if found is None:
            if wanted is not None:
                await self._kube.create(wanted)
            return False
        owners = [one["uid"] for one in found["metadata"].get("ownerReferences") or []]
        # A probe that was restored from a backup has lost its owner, but kept its labels.
        is_orphan = not owners and LABELS.items() <= (found["metadata"].get("labels") or {}).items()
        if meta.uid not in owners and not is_orphan:
            return False
        phase = (found.get("status") or {}).get("phase")
        if (
            wanted is None
            or is_orphan
            or phase == "Failed"
            or _settings(found) != _settings(wanted)
        ):
            # By force: while the probe exists, its anti-affinity keeps nodes off the free machine.
            await self._kube.delete(*at, found["metadata"]["uid"], is_forced=True)
            return False
        return phase in ("Running", "Succeeded")


def _settings(pod: Object) -> str:
    return str((pod["metadata"].get("annotations") or {}).get(names.RESTART_HASH))
