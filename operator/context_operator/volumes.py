"""Brings the volume claims of a cluster, and their template, in line with `spec.storage`.

`planning/storage.py` decides. No claim that ever had a volume is deleted here.
"""

import asyncio
from collections.abc import Sequence

from context_operator.applier import Applier
from context_operator.kube_client import KubeClient, KubeError
from context_operator.planning import storage
from context_operator.planning.storage import Claim
from context_operator.resources import names
from context_operator.resources.spec import Cluster, Object
from context_operator.resources.statefulset import restart_hash, template_hash

RELEASE_LOOKS, RELEASE_PAUSE_S = 100, 0.1
"""Waiting for Kubernetes to release the pods of a deleted StatefulSet."""


async def keep_template(
    kube: KubeClient, applier: Applier, cluster: Cluster, seen: Object, image: str
) -> bool:
    """Replace the StatefulSet if its claim template is outdated, because that cannot be changed.
    Returns whether the template is current. Raises `KubeError`.

    Pods and claims stay. After an interruption, the planner creates the missing StatefulSet.
    """
    if not storage.has_outdated_template(seen, cluster.spec.storage):
        return True
    at = "StatefulSet", cluster.metadata.namespace, cluster.metadata.name
    found = await kube.get(*at)
    if found is None or template_hash(found) != restart_hash(cluster, image):
        return False  # Kubernetes has refused the pods' template, and would refuse a new set
    await kube.delete(*at, found["metadata"]["uid"], keeps_dependents=True)
    for _ in range(RELEASE_LOOKS):
        if await kube.get(*at) is None:
            break
        await asyncio.sleep(RELEASE_PAUSE_S)
    else:
        return False
    await applier.stateful_set(cluster, found["spec"]["replicas"], image, None)
    # Without the mark of `kubectl rollout restart`, the pods would count as outdated.
    mark = names.KUBECTL_RESTARTED_AT
    if restarted_at := found["spec"]["template"]["metadata"]["annotations"].get(mark):
        template = {"metadata": {"annotations": {mark: restarted_at}}}
        await kube.patch(*at, {"spec": {"template": template}})
    return True


async def discard_claims(kube: KubeClient, cluster: Cluster, claims: Sequence[Claim]) -> None:
    """Delete outdated claims that never had a volume. The StatefulSet creates them again. Raises
    `KubeError`."""
    for claim in claims:
        if storage.is_discardable(claim, cluster) and not claim.is_deleting:
            # With the version, a claim that was bound a moment ago stays.
            at = "PersistentVolumeClaim", cluster.metadata.namespace, claim.name
            await kube.delete(*at, claim.uid, version=claim.version)


async def request_size(kube: KubeClient, cluster: Cluster, claims: Sequence[Claim]) -> str:
    """Request the wanted size for volumes that are smaller. Returns why Kubernetes refuses that, or
    an empty string. Raises `KubeError` for other failures."""
    wanted = cluster.spec.storage
    body = {"spec": {"resources": {"requests": {"storage": wanted.size}}}}
    for claim in claims:
        if storage.needs_request(claim, wanted):
            try:
                await kube.patch(
                    "PersistentVolumeClaim", cluster.metadata.namespace, claim.name, body
                )
            except KubeError as problem:
                if not problem.is_permanent:
                    raise
                return f"Volume {claim.name} keeps its size of {claim.capacity}: {problem}"
    return ""
