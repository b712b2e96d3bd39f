"""What gives a pod access to a bucket: that of backups for a Job, that of files for a node."""

from context_operator.resources.spec import Destination, Object, ObjectStorage

TRUST_DIR = "/etc/contextstore/trust"

Bucket = Destination | ObjectStorage


def environment(bucket: Bucket) -> dict[str, str]:
    """The variables for its endpoint, region and authority."""
    settings = {} if bucket.region is None else {"AWS_REGION": bucket.region}
    if (endpoint := bucket.endpoint) is not None:
        is_azure = (bucket.url or "").startswith("az:")
        settings["AZURE_STORAGE_ENDPOINT" if is_azure else "AWS_ENDPOINT_URL"] = endpoint
    if bucket.ca_secret_ref is not None:
        settings["AWS_CA_BUNDLE"] = f"{TRUST_DIR}/ca.crt"  # it is used for all clouds
    return settings


def credentials(bucket: Bucket) -> list[Object]:
    """The container's `envFrom`."""
    secret = bucket.credentials_secret_ref
    return [] if secret is None else [{"secretRef": {"name": secret.name}}]


def volumes(bucket: Bucket | None) -> list[Object]:
    """The volume with its authority, if it has a private one."""
    if bucket is None or (ref := bucket.ca_secret_ref) is None:
        return []
    items = [{"key": ref.key, "path": "ca.crt"}]
    return [{"name": "trust", "secret": {"secretName": ref.name, "items": items}}]


def mounts(bucket: Bucket | None) -> list[Object]:
    """The mounts of `volumes`."""
    return [{"name": "trust", "mountPath": TRUST_DIR, "readOnly": True} for _ in volumes(bucket)]
