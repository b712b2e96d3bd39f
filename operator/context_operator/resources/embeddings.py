"""What the pods need for the endpoint of `spec.embeddings`."""

from context_operator.resources.spec import Cluster, Object, SecretEntry

VOLUME = "embeddings"
KEY_DIR = "/etc/contextstore/embeddings"
KEY_FILE = "key"


def secret(cluster: Cluster) -> SecretEntry | None:
    """The entry with the API key, if there is one."""
    return None if cluster.spec.embeddings is None else cluster.spec.embeddings.secret_ref


def settings(cluster: Cluster) -> dict[str, str]:
    """The settings of the nodes; empty without an endpoint."""
    if (spec := cluster.spec.embeddings) is None:
        return {}
    key = {} if spec.secret_ref is None else {"embeddings_key_file": f"{KEY_DIR}/{KEY_FILE}"}
    return {"embeddings_url": spec.endpoint, "embeddings_model": spec.model, **key}


def volumes(cluster: Cluster) -> list[Object]:
    """The key as a file, so that running pods get a new one. Pods start even if the Secret is
    missing; keywords serve then."""
    if (entry := secret(cluster)) is None:
        return []
    items = [{"key": entry.key, "path": KEY_FILE}]
    source = {"secretName": entry.name, "items": items, "optional": True, "defaultMode": 0o440}
    return [{"name": VOLUME, "secret": source}]


def mounts(cluster: Cluster) -> list[Object]:
    """Those of `volumes`."""
    return [{"name": VOLUME, "mountPath": KEY_DIR, "readOnly": True} for _ in volumes(cluster)]
