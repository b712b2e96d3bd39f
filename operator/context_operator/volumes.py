"""Brings the volume claims of a cluster, and their template, in line with `spec.storage`.

`planning/storage.py` decides. No claim that ever had a volume is deleted here.
"""

import asyncio
from collections.abc import Callable, Sequence

from context_operator.applier import Applier
from context_operator.kube_client import KubeClient, KubeError
from context_operator.planning import storage
from context_operator.planning.storage import Claim
from context_operator.resources import names
from context_operator.resources.spec import Cluster, Object
from context_operator.resources.statefulset import RETENTION, restart_hash, template_hash

LOOKS_MAX, LOOK_PAUSE_S = 100, 0.1
"""How many times, and at what interval, to poll while Kubernetes processes a changed or deleted
StatefulSet."""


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
    found = await _look(kube, at, lambda one: one is None or _is_observed(one))
    if found is None or not _is_observed(found):
        return False
    if (
        template_hash(found) != restart_hash(cluster, image)
        or found["spec"].get(RETENTION, {}).get("whenDeleted") == "Delete"
    ):
        return False  # Kubernetes has refused the last change, and would refuse a new set
    await _release_claims(kube, found)
    await kube.delete(*at, found["metadata"]["uid"], keeps_dependents=True)
    if await _look(kube, at, lambda one: one is None) is not None:
        return False
    await applier.stateful_set(cluster, found["spec"]["replicas"], image, None)
    return True


async def _look(
    kube: KubeClient, at: tuple[str, str, str], is_done: Callable[[Object | None], bool]
) -> Object | None:
    """Poll an object until `is_done` accepts it or the attempts run out, and return its last
    state."""
    for _ in range(LOOKS_MAX):
        if is_done(found := await kube.get(*at)):
            break
        await asyncio.sleep(LOOK_PAUSE_S)
    return found


def _is_observed(stateful_set: Object) -> bool:
    """Whether Kubernetes' controller has acted on the present spec."""
    observed: int = (stateful_set.get("status") or {}).get("observedGeneration", 0)
    generation: int = stateful_set["metadata"]["generation"]
    return observed >= generation


async def _release_claims(kube: KubeClient, stateful_set: Object) -> None:
    """Remove the StatefulSet from the owners of its claims.

    An orphaning delete is not enough: Kubernetes 1.35 deletes the claims that got this owner at
    about the same time. So the set must also have `whenDeleted: Retain` by now (`applier.py`).
    """
    kind, meta = "PersistentVolumeClaim", stateful_set["metadata"]
    for claim in await kube.list(kind, meta["namespace"], names.selector(meta["name"])):
        owners = claim["metadata"].get("ownerReferences") or []
        others = [one for one in owners if one["uid"] != meta["uid"]]
        if others != owners:
            body = {"metadata": {"ownerReferences": others or None}}
            await kube.patch(kind, meta["namespace"], claim["metadata"]["name"], body)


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
