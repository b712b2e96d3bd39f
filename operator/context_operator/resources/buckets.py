"""Builds the environment variables and volumes that give pods access to an object storage bucket.
Buckets hold backups, and files attached to messages."""

from context_operator.resources.spec import Destination, Object, ObjectStorage

TRUST_DIR = "/etc/contextstore/trust"
CREDENTIALS_VOLUME = "files-credentials"
CREDENTIALS_DIR = "/etc/contextstore/files"

Bucket = Destination | ObjectStorage


def environment(bucket: Bucket) -> dict[str, str]:
    """Return the environment variables for a bucket's endpoint, region and CA certificate."""
    settings = {} if bucket.region is None else {"AWS_REGION": bucket.region}
    if (endpoint := bucket.endpoint) is not None:
        is_azure = (bucket.url or "").startswith("az:")
        settings["AZURE_STORAGE_ENDPOINT" if is_azure else "AWS_ENDPOINT_URL"] = endpoint
    if bucket.ca_secret_ref is not None:
        settings["AWS_CA_BUNDLE"] = f"{TRUST_DIR}/ca.crt"  # it is used for all clouds
    return settings


def credentials(bucket: Bucket) -> list[Object]:
    """Build the `envFrom` list that gives a Job the bucket's credentials."""
    secret = bucket.credentials_secret_ref
    return [] if secret is None else [{"secretRef": {"name": secret.name}}]


def node_secret(bucket: ObjectStorage | None) -> str | None:
    """Return the name of the Secret with the nodes' credentials for the bucket, if there is one."""
    return None if bucket is None or (ref := bucket.credentials_secret_ref) is None else ref.name


def node_settings(bucket: ObjectStorage | None) -> dict[str, str]:
    """Return the node settings for storing files in a bucket, or {} without a bucket."""
    folder = {"files_credentials_dir": CREDENTIALS_DIR} if node_secret(bucket) else {}
    return {} if bucket is None else {"files_url": bucket.url, **folder}


def node_volumes(bucket: ObjectStorage | None) -> list[Object]:
    """Build the volumes that give a node's pod the credentials and CA certificate for an object
    storage bucket."""
    # The credentials are mounted as files so that running pods see changes. They are optional, so
    # that pods start even if the Secret is missing.
    source = {"secretName": node_secret(bucket), "optional": True, "defaultMode": 0o440}
    own = [{"name": CREDENTIALS_VOLUME, "secret": source}] if node_secret(bucket) else []
    return [*own, *volumes(bucket)]


def node_mounts(bucket: ObjectStorage | None) -> list[Object]:
    """Build the volume mounts that give a node the credentials and CA certificate for an object
    storage bucket."""
    own = {"name": CREDENTIALS_VOLUME, "mountPath": CREDENTIALS_DIR, "readOnly": True}
    return [own, *mounts(bucket)] if node_secret(bucket) else mounts(bucket)


def volumes(bucket: Bucket | None) -> list[Object]:
    """Build the pod volume that holds the CA certificate for connecting to an object storage
    bucket. Returns `[]` if no custom CA is configured."""
    if bucket is None or (ref := bucket.ca_secret_ref) is None:
        return []
    items = [{"key": ref.key, "path": "ca.crt"}]
    return [{"name": "trust", "secret": {"secretName": ref.name, "items": items}}]


def mounts(bucket: Bucket | None) -> list[Object]:
    """Build the volume mount for the bucket's CA certificate, if it uses a private CA."""
    return [{"name": "trust", "mountPath": TRUST_DIR, "readOnly": True} for _ in volumes(bucket)]
