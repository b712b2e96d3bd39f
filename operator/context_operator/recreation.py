"""Waits for a cluster's Secrets and ConfigMaps while a tool such as Velero restores its namespace.

The objects arrive in any order, and such tools skip objects that already exist. So a credential
that the operator generated too early would displace the saved one.
"""

import secrets
from contextlib import suppress

from context_operator.kube_client import KubeClient, KubeError
from context_operator.planning.observed import age_s
from context_operator.resources import names
from context_operator.resources.spec import Cluster, Meta

WAIT_S = 300.0
"""How long a restored resource waits for its Secrets and ConfigMaps to be restored too."""


def is_recreated(cluster: Cluster, now: str) -> bool:
    """Return whether the ContextCluster was recently restored by a tool such as Velero, so that its
    other objects may still arrive."""
    meta = cluster.metadata
    name, _, uid = meta.annotations.get(names.SEEN_AS, "").partition("/")
    return name == meta.name and uid != meta.uid and is_recent(meta, now)


def is_recent(meta: Meta, now: str) -> bool:
    """Whether a resource was created within `WAIT_S`."""
    return age_s(meta.creation_timestamp, now) < WAIT_S


async def await_objects(kube: KubeClient, cluster: Cluster, now: str) -> str:
    """Return a status message while a restored cluster waits for an object that cannot be
    regenerated. Any other cluster is annotated with its uid, so that a restored copy can be
    recognized later. Raises `KubeError`."""
    meta, spec = cluster.metadata, cluster.spec
    if not is_recreated(cluster, now):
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
    """Return the status message of a restored resource that waits for the object `what`. Removing
    `annotation` ends the wait."""
    return (
        f"This resource is a saved copy, so it waits up to {WAIT_S / 60:.0f} minutes for {what} to"
        f" be restored. To go on without it, remove the annotation {annotation}."
    )


def new_cluster_id() -> str:
    """Generate a cluster id. Every start on empty volumes needs a new id. Otherwise the empty
    cluster would pass for the lost one in the archive and the backups, and its retention would
    delete the good backups."""
    return secrets.token_hex(16)
