"""Makes the operator wait while a backup tool such as Velero restores a cluster's Secrets and
ConfigMaps.

The ContextCluster may be restored before its Secrets. If the operator generated new ones right
away, the tool would find that they exist, and would not restore the originals.
"""

import secrets
from contextlib import suppress

from context_operator.clients.kube_client import KubeClient, KubeError
from context_operator.planning.observed import age_s
from context_operator.resources import names
from context_operator.resources.spec import Cluster, Meta

WAIT_S = 300.0
"""How long the operator waits for a backup tool, such as Velero, to restore a cluster's Secrets and
ConfigMaps. After that, it continues without them."""


def is_recreated(cluster: Cluster, now: str) -> bool:
    """Return whether a backup tool such as Velero has recently restored this ContextCluster. If so,
    the tool may still be restoring the cluster's other Kubernetes objects."""
    meta = cluster.metadata
    name, _, uid = meta.annotations.get(names.SEEN_AS, "").partition("/")
    return name == meta.name and uid != meta.uid and is_recent(meta, now)


def is_recent(meta: Meta, now: str) -> bool:
    """Return whether a Kubernetes resource is less than `WAIT_S` seconds old. If so, a backup tool
    such as Velero may still be restoring the Secrets that belong to it."""
    return age_s(meta.creation_timestamp, now) < WAIT_S


async def await_objects(kube: KubeClient, cluster: Cluster, now: str) -> str:
    """Check whether a cluster that a tool such as Velero is restoring still lacks one of its saved
    Secrets or ConfigMaps. Returns a status message that names the object, or an empty string if
    there is nothing to wait for. Raises `KubeError`."""
    meta, spec = cluster.metadata, cluster.spec
    if not is_recreated(cluster, now):
        # A restored copy keeps this annotation but gets a new uid, which is how it is recognized.
        if meta.annotations.get(names.SEEN_AS) != (mark := f"{meta.name}/{meta.uid}"):
            body = {"metadata": {"annotations": {names.SEEN_AS: mark}}}
            with suppress(KubeError):  # The cluster runs without the mark.
                await kube.patch("ContextCluster", meta.namespace, meta.name, body)
        return ""
    for is_needed, kind, name in (
        (True, "ConfigMap", names.identity(meta.name)),
        (True, "Secret", names.secrets(meta.name)),
        (True, "Secret", names.peer_authority_key(meta.name)),
        (spec.auth.generate_key, "Secret", names.api_key(meta.name)),
        (spec.tls.mode == "SelfSigned", "Secret", names.authority_key(meta.name)),
    ):
        if is_needed and await kube.get(kind, meta.namespace, name) is None:
            return waiting_for(f"{kind} {name}", names.SEEN_AS)
    return ""


def waiting_for(what: str, annotation: str) -> str:
    """Build the status message shown while the operator waits for a Kubernetes backup tool to
    restore an object.

    `what` names the object, such as "Secret demo-api-key". The message tells the user to remove
    `annotation` in order to skip the wait.
    """
    return (
        f"This resource is a saved copy, so it waits up to {WAIT_S / 60:.0f} minutes for {what} to"
        f" be restored. To go on without it, remove the annotation {annotation}."
    )


def new_cluster_id() -> str:
    """Generate a random id for a cluster that starts with empty volumes.

    Never reuse the id of a cluster that has lost its data. The empty cluster would treat the old
    archive and backups as its own, and eventually delete the good backups as outdated.
    """
    return secrets.token_hex(16)
