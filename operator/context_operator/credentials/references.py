"""Reports Secrets that are named in a cluster's spec but do not exist. Kubernetes would not report
them, because the pods mount most Secrets as optional.

The Secrets for API keys, certificates, restores and `podTemplate` are checked elsewhere.
"""

from collections.abc import Iterator

from context_operator.clients.kube_client import KubeClient
from context_operator.resources.spec import Cluster


async def missing_secrets(kube: KubeClient, cluster: Cluster) -> list[str]:
    """Return an error message for each Secret or entry that the spec names but that does not exist.
    Raises `KubeError`."""
    problems = []
    for field, name, entry in _references(cluster):
        found = await kube.get("Secret", cluster.metadata.namespace, name)
        subject = f"Secret {name} of spec.{field}"
        if found is None:
            problems.append(f"{subject} does not exist; create it, or correct the field.")
        elif entry and entry not in (found.get("data") or {}):
            problems.append(f"{subject} has no entry {entry}; add it, or correct the field.")
    return problems


def _references(cluster: Cluster) -> Iterator[tuple[str, str, str]]:
    """Yield the references to Secrets in a cluster's spec, as `(spec field, Secret name, key)`. The
    key is "" if no particular key is required in the Secret."""
    spec = cluster.spec
    for field, service in (
        ("archive.postgres", spec.archive.postgres),
        ("embeddings", spec.embeddings),
        ("gateway", spec.gateway),
    ):
        if service and (ref := service.secret_ref):
            yield f"{field}.secretRef", ref.name, ref.key
    for field, bucket in (
        ("files.objectStorage", spec.files.object_storage),
        ("backup.destination", spec.backup.destination if spec.backup else None),
    ):
        if bucket and (credentials := bucket.credentials_secret_ref):
            yield f"{field}.credentialsSecretRef", credentials.name, ""
        if bucket and (authority := bucket.ca_secret_ref):
            yield f"{field}.caSecretRef", authority.name, authority.key
    for pull_secret in spec.image_pull_secrets:
        if name := pull_secret.get("name"):
            yield "imagePullSecrets", name, ""
