"""Applies changes of `spec.storage` to a cluster's volume claims, and to the StatefulSet's template
for new claims.

`planning/storage.py` decides which claims must change. A claim that ever had a volume is never
deleted here.
"""

import asyncio
from collections.abc import Callable, Sequence

from context_operator.actions.applier import Applier
from context_operator.clients.kube_client import KubeClient, KubeError
from context_operator.planning import storage
from context_operator.planning.storage import Claim
from context_operator.resources import names
from context_operator.resources.spec import Cluster, Object
from context_operator.resources.statefulset import RETENTION, restart_hash, template_hash

LOOKS_MAX, LOOK_PAUSE_S = 100, 0.1
"""How many times, and at what interval, to poll while Kubernetes processes a changed or deleted
StatefulSet."""


async def reconcile_template(
    kube: KubeClient, applier: Applier, cluster: Cluster, seen: Object, image: str
) -> bool:
    """Update the storage size and class of the StatefulSet `seen` to match the cluster's spec.

    Kubernetes forbids editing these fields, so the StatefulSet is recreated. Its pods and volumes
    are kept. Returns whether the StatefulSet is now up to date. Raises `KubeError`.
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
    # If the operator stops after this, a later reconcile creates the missing StatefulSet.
    await kube.delete(*at, found["metadata"]["uid"], keeps_dependents=True)
    if await _look(kube, at, lambda one: one is None) is not None:
        return False
    await applier.stateful_set(cluster, found["spec"]["replicas"], image, None)
    return True


async def _look(
    kube: KubeClient, at: tuple[str, str, str], is_done: Callable[[Object | None], bool]
) -> Object | None:
    """Poll a Kubernetes object until `is_done` returns True for it or the attempts run out. `at` is
    the object's kind, namespace and name. Returns the object as last read, or None if it does not
    exist."""
    for _ in range(LOOKS_MAX):
        if is_done(found := await kube.get(*at)):
            break
        await asyncio.sleep(LOOK_PAUSE_S)
    return found


def _is_observed(stateful_set: Object) -> bool:
    """Return whether Kubernetes' StatefulSet controller has processed the latest change to this
    StatefulSet."""
    observed: int = (stateful_set.get("status") or {}).get("observedGeneration", 0)
    generation: int = stateful_set["metadata"]["generation"]
    return observed >= generation


async def _release_claims(kube: KubeClient, stateful_set: Object) -> None:
    """Remove a StatefulSet's owner reference from its volume claims, so that they survive its
    deletion. The StatefulSet must already have `whenDeleted: Retain`, which `applier.py` sets."""
    # An orphaning delete alone is not enough: Kubernetes 1.35 still deletes claims that got this
    # owner at about the same time.
    kind, meta = "PersistentVolumeClaim", stateful_set["metadata"]
    for claim in await kube.list(kind, meta["namespace"], names.selector(meta["name"])):
        owners = claim["metadata"].get("ownerReferences") or []
        others = [one for one in owners if one["uid"] != meta["uid"]]
        if others != owners:
            body = {"metadata": {"ownerReferences": others or None}}
            await kube.patch(kind, meta["namespace"], claim["metadata"]["name"], body)


async def discard_claims(kube: KubeClient, cluster: Cluster, claims: Sequence[Claim]) -> None:
    """Delete the PersistentVolumeClaims that never got a volume and may have an outdated size or
    storage class. The StatefulSet recreates them with the current settings. Raises `KubeError`."""
    for claim in claims:
        if storage.is_discardable(claim, cluster) and not claim.is_deleting:
            # Passing the resource version keeps a claim that was bound a moment ago from being
            # deleted.
            at = "PersistentVolumeClaim", cluster.metadata.namespace, claim.name
            await kube.delete(*at, claim.uid, version=claim.version)


async def request_size(kube: KubeClient, cluster: Cluster, claims: Sequence[Claim]) -> str:
    """Ask Kubernetes to grow the volumes that are smaller than `spec.storage.size`. Returns the
    error message if Kubernetes refuses, or else an empty string. Raises `KubeError` for other
    failures."""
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
