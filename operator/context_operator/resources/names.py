"""Names and labels of a cluster's objects. They all include the cluster's name, so that clusters
can share a namespace."""

from collections.abc import Mapping
from typing import Any

from context_operator.resources.spec import GROUP, VERSION, Cluster

MANAGER = "contextstore-operator"
CLIENT_PORT, PEER_PORT, GATEWAY_PORT = 4000, 4001, 4080
CONTAINER = "node"
DATA_VOLUME = "data"
DATA_DIR = "/var/lib/contextstore"
KEYS_DIR = "/etc/contextstore/keys"
KEYS_FILE = "keys.jsonl"
SECRET_DIR = "/etc/contextstore/cluster"
SECRET_FILE = "secret"
GATEWAY_SECRET = "gateway-secret"
"""The name of the Secret entry from which all of a cluster's gateways derive the ids that they
generate."""
ARCHIVE_DIR = "/etc/contextstore/archive"
ARCHIVE_FILE = "uri"
TLS_DIR = "/etc/contextstore/tls"
PEER_TLS_DIR = "/etc/contextstore/peer-tls"
COMPACTOR_KEYS_DIR = "/etc/contextstore/compactor-keys"
FOR_POLICIES = f"{GROUP}/for-policies"
"""Label of a Secret that policies may use. Without it, anyone who may create a policy could send
any Secret of the namespace to any address."""
FOR_KEYS = f"{GROUP}/for-keys"
"""Label of a Secret that ContextKeys may use. Without it, anyone who may create a ContextKey could
have any API key of the namespace copied to an app."""
KEY_RECORD = f"{GROUP}/key-record"
"""Annotation of a ContextKey's Secret: a JSON copy of part of the status, which survives a
restore."""
SECRET_HASH = f"{GROUP}/secret-hash"
"""Annotation of a ContextKey: a hash of its Secret, which proves after a restore that the two
belong together."""
CONTEXT_KEYS = f"{GROUP}/context-keys"
"""Annotation of the nodes' key file: the ids that belong to ContextKeys, separated by spaces."""
SEEN_AS = f"{GROUP}/seen-as"
"""Annotation of a cluster: its name and uid, as NAME/UID. A different uid shows that the resource
was restored from a backup."""
SINCE = f"{GROUP}/since"
"""Annotation of the nodes' certificate: the time of its last change."""
RESTART_HASH = f"{GROUP}/restart-hash"
"""Annotation of a pod: the hash of the settings that it was started with. Pods are restarted only
if the hash of the current settings differs."""
SCHEME = f"{GROUP}/scheme"
"""Annotation of a pod: `http` or `https`. Pods differ while TLS for clients is switched."""
FILES = f"{GROUP}/files"
"""Annotation of a pod: a hash of its mounted credentials. A change makes kubelet update the files
at once, not after a minute."""
WOKEN = f"{GROUP}/woken"
"""Annotation of a StatefulSet: a timestamp that the operator updates to make Kubernetes retry
creating a pod or claim."""
HIBERNATED = f"{GROUP}/hibernated-replicas"
"""Annotation of a hibernating StatefulSet: how many pods it had before. Counting volumes would not
do, because scaled-down pods may have left theirs behind."""
STORAGE_CLASS = f"{GROUP}/storage-class"
"""Annotation of a claim that the StatefulSet created: `storage.storageClassName` at that time.
Kubernetes fills in the default class, so the claim's own field does not show it."""
STAYING = f"{GROUP}/staying"
"""Annotation of a pod that was scheduled during a scale-down: the number of pods that stay."""
REPLACE = f"{GROUP}/replace"
"""Annotation of a cluster: the ordinal of a pod whose volume should be replaced."""
RESTARTED_AT = f"{GROUP}/restartedAt"
"""Annotation of a cluster: a new value restarts its pods, one by one."""
KUBECTL_RESTARTED_AT = "kubectl.kubernetes.io/restartedAt"
"""Annotation that `kubectl rollout restart` gives the pods' template."""
ROLLED_AT = f"{GROUP}/rolledAt"
"""Annotation of a StatefulSet: the last value of `KUBECTL_RESTARTED_AT`."""
ROTATE_SECRET = f"{GROUP}/rotateSecret"
"""Annotation of a cluster: a new value changes the secret with which its nodes authenticate each
other. On the Secret: the last value that was handled."""
EARLIER_REQUESTS = f"{GROUP}/earlier-requests"
"""Annotation with the hashes of the restart or secret rotation requests that were already handled,
separated by spaces. It keeps a reverted value from counting as a new request."""
RESTART_RECORDS = (RESTARTED_AT, ROLLED_AT, EARLIER_REQUESTS)
"""The annotations with which a StatefulSet records requests for restarts."""
SCHEDULED = f"{GROUP}/scheduled"
"""Label of the Jobs and ContextBackups that come from the backup schedule."""
SCHEDULED_FOR = f"{GROUP}/scheduled-for"
"""Annotation of a scheduled ContextBackup: the uid of its cluster."""
ERASURES_TO = f"{GROUP}/erasures-to"
"""Annotation of a Job that records which data was erased: the backup destination that it writes
to."""
RESTORE_INTO, RESTORE_FROM = f"{GROUP}/restore-into", f"{GROUP}/restore-from"
"""Annotations of a restore Job: the uid of the cluster's identity ConfigMap, and a hash of the
settings and Secrets that the Job was created with."""
RESTORED = f"{GROUP}/restored"
"""A label that no pod has. The clients' Service selects it until the restore is complete."""
INHERITED = f"{GROUP}/inherited"
"""Annotation of any object: the keys that it has from `spec.inheritedMetadata`, such as
`labels:team`, so that they can be removed again."""
NOT_PRUNED = {
    "argocd.argoproj.io/sync-options": "Prune=false,Delete=false",
    "argocd.argoproj.io/compare-options": "IgnoreExtraneous",
}
"""Annotations that keep Argo CD from deleting an object without an owner. When Argo CD tracks by
the label `app.kubernetes.io/instance`, it assumes that such an object was removed from Git."""
BOOTSTRAPPED = "bootstrapped"
DEFAULT_IMAGE = "defaultImage"
"""The key, in the identity ConfigMap and in the status, of the image to use if the spec sets
none."""
RESTORE, RESTORE_PENDING = "restore", "pending"
"""The key in the identity ConfigMap that tracks a restore, and its initial value. The result later
replaces that value, as JSON."""
SERVED_UID = "servedUid"
"""The key in the identity ConfigMap for the uid of the last ContextCluster whose nodes served the
data."""


def peers(cluster: str) -> str:
    """Return the name of the headless Service through which nodes find each other."""
    return f"{cluster}-peers"


def identity(cluster: str) -> str:
    """Return the name of the ConfigMap with the cluster's id, which guards against bootstrapping
    twice."""
    return f"{cluster}-identity"


def secrets(cluster: str) -> str:
    """Return the name of the Secret with the nodes' and the operator's credentials."""
    return f"{cluster}-cluster"


def api_key(cluster: str) -> str:
    """Return the name of the Secret with the generated API key for clients."""
    return f"{cluster}-api-key"


def keys(cluster: str) -> str:
    """Return the name of the Secret with the hashes of all API keys, which pods mount."""
    return f"{cluster}-keys"


def tls(cluster: str) -> str:
    """Return the name of the Secret with the certificate that pods present to clients. It is not
    NAME-tls, because users often have a Secret of that name."""
    return f"{cluster}-node-tls"


def authority(cluster: str) -> str:
    """Return the name of the ConfigMap with the CA certificates that clients should trust."""
    return f"{cluster}-ca"


def authority_key(cluster: str) -> str:
    """Return the name of the Secret with the CA's private key in TLS mode SelfSigned."""
    return f"{cluster}-ca-key"


def peer_tls(cluster: str) -> str:
    """Return the name of the Secret with the certificate that nodes present to each other."""
    return f"{cluster}-peer-tls"


def peer_authority_key(cluster: str) -> str:
    """Return the name of the Secret with the CA for connections between nodes."""
    return f"{cluster}-peer-authority"


def issued(cluster: str) -> str:
    """Return the name of the Secret into which cert-manager writes the certificate."""
    return f"{cluster}-cert-manager"


def dashboard(cluster: str) -> str:
    """Return the name of the ConfigMap with the Grafana dashboard."""
    return f"{cluster}-dashboard"


def policies(cluster: str) -> str:
    """Return the name of the ConfigMap that lists the policies created from ContextPolicies."""
    return f"{cluster}-policies"


def compactor_keys(cluster: str) -> str:
    """Return the name of the Secret with the API keys of the policies' models and webhooks."""
    return f"{cluster}-compactor-keys"


def cluster_secrets(cluster: Cluster) -> set[str]:
    """Return the names of all Secrets that a cluster uses or may later use for its credentials."""
    own = (secrets, api_key, keys, compactor_keys, backup_key)
    of_tls = (tls, authority_key, issued, peer_tls, peer_authority_key)
    refs = (cluster.spec.auth.api_keys_secret_ref, cluster.spec.tls.secret_ref)
    return {name(cluster.metadata.name) for name in (*own, *of_tls)} | {
        ref.name for ref in refs if ref is not None
    }


def backup_key(cluster: str) -> str:
    """Return the name of the Secret with the API key of backup and restore Jobs."""
    return f"{cluster}-job-key"


def backup_schedule(cluster: str) -> str:
    """Return the name of the CronJob that schedules backups."""
    return f"{cluster}-backup"


def erasures_schedule(cluster: str) -> str:
    """Return the name of the CronJob that records at the backup destination which data was
    erased."""
    return f"{cluster}-erasures"


def backup_listing(cluster: str) -> str:
    """Return the name of the CronJob that the kubectl plugin uses to list backups."""
    return f"{cluster}-listing"


def backup_job(cluster: str, digest: str) -> str:
    """Return the name of a ContextBackup's Job. `digest` is a hash of the resource's uid."""
    return f"{cluster}-backup-{digest[:10]}"


def restore_job(cluster: str) -> str:
    return f"{cluster}-restore"


def job_policy(cluster: str) -> str:
    """Return the name of the NetworkPolicy for backup and restore Jobs."""
    return f"{cluster}-jobs"


def gateway(cluster: str) -> str:
    """Return the name of the gateway's Deployment, which its other objects share."""
    return f"{cluster}-gateway"


def pull_secret(cluster: str, original: str) -> str:
    """Return the name of the cluster's copy of one of the operator's image pull secrets."""
    return f"{cluster}-pull-{original}"


def pod(cluster: str, ordinal: int) -> str:
    return f"{cluster}-{ordinal}"


def probe(cluster: str) -> str:
    """Return the name of the pod that tests whether a machine is free."""
    return f"{cluster}-probe"


def claim(cluster: str, ordinal: int) -> str:
    """Return the name of a pod's volume claim."""
    return f"{DATA_VOLUME}-{cluster}-{ordinal}"


def parse_ordinal(cluster: str, name: str) -> int | None:
    """Return the number at the end of a pod's name, or None if the pod is not one of the cluster's
    nodes."""
    text = name.removeprefix(f"{cluster}-")
    return int(text) if text != name and text.isascii() and text.isdigit() else None


def host(cluster: str, namespace: str, ordinal: int) -> str:
    """The DNS name of a pod."""
    return f"{pod(cluster, ordinal)}.{peers(cluster)}.{namespace}.svc"


def client_url(cluster: Cluster, *, is_tls: bool) -> str:
    """Return the URL at which apps reach the cluster's Service."""
    meta = cluster.metadata
    return f"{'https' if is_tls else 'http'}://{meta.name}.{meta.namespace}.svc:{CLIENT_PORT}"


def selector(cluster: str) -> dict[str, str]:
    """Labels that select exactly the pods of this cluster."""
    return {
        "app.kubernetes.io/name": "contextstore",
        "app.kubernetes.io/instance": cluster,
        "app.kubernetes.io/component": "node",
    }


def job_selector(cluster: str) -> dict[str, str]:
    """Labels that select the Jobs that back up and restore this cluster, and their pods."""
    return {**selector(cluster), "app.kubernetes.io/component": "backup"}


def gateway_selector(cluster: str) -> dict[str, str]:
    """Labels that select the pods of this cluster's gateway."""
    return {**selector(cluster), "app.kubernetes.io/component": "gateway"}


def scheduled_selector(cluster: str) -> dict[str, str]:
    """Labels that select the ContextBackups of this cluster's schedule."""
    return {"app.kubernetes.io/instance": cluster, SCHEDULED: "true"}


def labels(cluster: str) -> dict[str, str]:
    return {
        **selector(cluster),
        "app.kubernetes.io/managed-by": MANAGER,
        "app.kubernetes.io/part-of": "contextstore",
    }


def is_ours(found: dict[str, Any], cluster: str) -> bool:
    """Whether an object was created for this cluster."""
    held: dict[str, str] = found["metadata"].get("labels") or {}
    return (
        held.get("app.kubernetes.io/managed-by") == MANAGER
        and held.get("app.kubernetes.io/instance") == cluster
    )


def metadata(
    cluster: Cluster,
    name: str,
    *,
    is_owned: bool = True,
    more_labels: Mapping[str, str] = {},
    annotations: Mapping[str, str] = {},
) -> dict[str, Any]:
    """Build the metadata for one of a cluster's objects. With `is_owned`, the object is deleted
    with the cluster."""
    meta = cluster.metadata
    found = inherit(cluster, {**more_labels, **labels(meta.name)}, annotations, is_owned=is_owned)
    if is_owned:
        found["ownerReferences"] = [owner(cluster)]
    return {"name": name, "namespace": meta.namespace, **found}


def gateway_metadata(cluster: Cluster, more_labels: Mapping[str, str] = {}) -> dict[str, Any]:
    found = metadata(cluster, gateway(cluster.metadata.name), more_labels=more_labels)
    return {**found, "labels": found["labels"] | gateway_selector(cluster.metadata.name)}


def inherit(
    cluster: Cluster,
    own_labels: Mapping[str, str] = {},
    own_annotations: Mapping[str, str] = {},
    *,
    is_owned: bool = True,
) -> dict[str, Any]:
    """Merge an object's own labels and annotations with `spec.inheritedMetadata`. The object's own
    values win, and keys that the operator uses are never inherited."""
    given, reserved = cluster.spec.inherited_metadata, labels(cluster.metadata.name)
    found: dict[str, Any] = {}
    record = []
    for part, entries, own in (
        ("labels", given.labels, own_labels),
        ("annotations", given.annotations, {**own_annotations, **({} if is_owned else NOT_PRUNED)}),
    ):
        keys = sorted(key for key in entries.keys() - reserved if not key.startswith(f"{GROUP}/"))
        found[part] = {**{key: entries[key] for key in keys}, **own}
        record += [f"{part}:{key}" for key in keys]
    if record:
        found["annotations"][INHERITED] = " ".join(record)
    return found


def owners(cluster: Cluster, *, is_owned: bool) -> list[dict[str, Any]]:
    """Build an object's `ownerReferences`: the cluster if `is_owned`, or none so that the object
    outlives it."""
    return [owner(cluster)] if is_owned else []


def owner(cluster: Cluster) -> dict[str, Any]:
    meta = cluster.metadata
    return {
        "apiVersion": f"{GROUP}/{VERSION}",
        "kind": "ContextCluster",
        "name": meta.name,
        "uid": meta.uid,
        "controller": True,
        "blockOwnerDeletion": False,
    }
