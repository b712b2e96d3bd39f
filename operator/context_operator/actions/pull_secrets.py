"""Shares the operator's image pull secrets with clusters that have none of their own.

A pod can use only Secrets in its own namespace, so each cluster gets copies, as in CloudNativePG.
"""

from collections.abc import Sequence

from msgspec.structs import replace

from context_operator.clients.kube_client import KubeClient
from context_operator.resources import names
from context_operator.resources.spec import Cluster, Object

TYPES = ("kubernetes.io/dockerconfigjson", "kubernetes.io/dockercfg")
"""The types of image pull secrets. Secrets of other types are never copied out of the operator's
namespace."""


def with_pull_secrets(cluster: Cluster, secrets: Sequence[str]) -> Cluster:
    """Return `cluster` with the operator's image pull `secrets` added to its spec.

    Pods cannot use Secrets from another namespace, so the spec names the copies that the operator
    makes in the cluster's namespace.
    """
    added = [{"name": names.pull_secret(cluster.metadata.name, name)} for name in secrets]
    spec = replace(cluster.spec, image_pull_secrets=[*cluster.spec.image_pull_secrets, *added])
    return replace(cluster, spec=spec)


async def read_copy(kube: KubeClient, cluster: Cluster, namespace: str, name: str) -> Object | None:
    """Read an image pull secret, and build a copy for the cluster's namespace. Returns None if the
    Secret is missing or has another type. Raises `KubeError`."""
    found = await kube.get("Secret", namespace, name)
    if found is None or found.get("type") not in TYPES:
        return None
    return {
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": names.metadata(cluster, names.pull_secret(cluster.metadata.name, name)),
        "type": found["type"],
        "data": found["data"],
    }
