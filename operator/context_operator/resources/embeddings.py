"""Builds the settings and volumes with which nodes call the embedding model of
`spec.embeddings`."""

from context_operator.resources.spec import Cluster, Object, SecretEntry

VOLUME = "embeddings"
KEY_DIR = "/etc/contextstore/embeddings"
KEY_FILE = "key"


def secret(cluster: Cluster) -> SecretEntry | None:
    """Return the Secret entry with the embedding model's API key, if there is one."""
    return None if cluster.spec.embeddings is None else cluster.spec.embeddings.secret_ref


def settings(cluster: Cluster) -> dict[str, str]:
    """Return the node settings for the embedding model, or {} if none is configured."""
    if (spec := cluster.spec.embeddings) is None:
        return {}
    key = {} if spec.secret_ref is None else {"embeddings_key_file": f"{KEY_DIR}/{KEY_FILE}"}
    return {"embeddings_url": spec.endpoint, "embeddings_model": spec.model, **key}


def volumes(cluster: Cluster) -> list[Object]:
    """Build the volume that gives pods the embedding model's API key.

    Unlike an environment variable, a mounted key can change without a restart. If its Secret is
    missing, pods still start and search by keywords only.
    """
    if (entry := secret(cluster)) is None:
        return []
    items = [{"key": entry.key, "path": KEY_FILE}]
    source = {"secretName": entry.name, "items": items, "optional": True, "defaultMode": 0o440}
    return [{"name": VOLUME, "secret": source}]


def mounts(cluster: Cluster) -> list[Object]:
    """Build the volume mount for the embedding model's API key, if there is one."""
    return [{"name": VOLUME, "mountPath": KEY_DIR, "readOnly": True} for _ in volumes(cluster)]
