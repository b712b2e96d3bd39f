"""Builds the StatefulSet that runs a cluster's nodes. Kubernetes' rolling update is turned off,
because the operator itself decides when a pod can safely restart."""

import hashlib
import json
from dataclasses import dataclass

import msgspec

from context_operator.resources import buckets, embeddings, names, pods
from context_operator.resources.pods import secret_volume, spread
from context_operator.resources.settings import environment as settings_environment
from context_operator.resources.settings import settings
from context_operator.resources.spec import Cluster, Object, PodTemplate

RETENTION = "persistentVolumeClaimRetentionPolicy"


@dataclass(frozen=True, slots=True)
class Chosen:
    """The StatefulSet settings that the operator works out itself, instead of copying them from the
    ContextCluster.

    - `replicas`: the number of pods. In a scale-down, it drops only after the data has
      moved.
    - `image`: the nodes' container image.
    - `assigns_user`: whether the platform chooses the pods' user and group, as OpenShift
      does.
    """

    replicas: int
    image: str
    assigns_user: bool = False


def stateful_set(cluster: Cluster, chosen: Chosen) -> Object:
    """Build the nodes' StatefulSet. It uses `OnDelete`, so a changed template affects a pod only
    after the operator deletes that pod."""
    meta, spec = cluster.metadata, cluster.spec
    retention = spec.storage.retention_policy
    claim: Object = {
        "accessModes": ["ReadWriteOnce"],
        "resources": {"requests": {"storage": spec.storage.size}},
    }
    if spec.storage.storage_class_name is not None:
        claim["storageClassName"] = spec.storage.storage_class_name
    made_for = {names.STORAGE_CLASS: spec.storage.storage_class_name or ""}
    of_claims = names.inherit(cluster, names.selector(meta.name), made_for, is_owned=False)
    template = pod_template(cluster, chosen.image, assigns_user=chosen.assigns_user)
    if chosen.replicas > spec.replicas:
        template = during_scale_down(cluster, template, chosen.replicas)
    restarts = _annotations(cluster, *names.RESTART_RECORDS)
    return {
        "apiVersion": "apps/v1",
        "kind": "StatefulSet",
        "metadata": names.metadata(cluster, meta.name, annotations=restarts),
        "spec": {
            "replicas": chosen.replicas,
            "serviceName": names.peers(meta.name),
            # Nodes need each other to become ready, so they cannot start one by one.
            "podManagementPolicy": "Parallel",
            "updateStrategy": {"type": "OnDelete"},
            RETENTION: {
                "whenDeleted": retention.when_deleted,
                # Hibernation scales to zero, and must never delete the volumes.
                "whenScaled": retention.when_scaled if chosen.replicas else "Retain",
            },
            "selector": {"matchLabels": names.selector(meta.name)},
            "template": template,
            "volumeClaimTemplates": [
                {"metadata": {"name": names.DATA_VOLUME, **of_claims}, "spec": claim}
            ],
        },
    }


def awake_replicas(found: Object) -> int:
    """Return a StatefulSet's number of pods. If `spec.hibernate` has scaled it to zero, return the
    number that it had before."""
    recorded = (found["metadata"].get("annotations") or {}).get(names.HIBERNATED, "")
    return found["spec"].get("replicas", 1) or (int(recorded) if recorded.isdecimal() else 0)


def claim_of(found: Object, ordinal: int) -> Object:
    """Build the PersistentVolumeClaim that the StatefulSet `found` would create for pod number
    `ordinal`.

    When a StatefulSet fails to create a claim, the operator submits the same claim as a dry run to
    see the error.
    """
    meta, template = found["metadata"], found["spec"]["volumeClaimTemplates"][0]
    at = {"name": names.claim(meta["name"], ordinal), "namespace": meta["namespace"]}
    return {
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": {**template["metadata"], **at},
        "spec": template["spec"],
    }


def pod_of(found: Object, ordinal: int) -> Object:
    """Build the pod that the StatefulSet `found` would create at index `ordinal`. When a pod is
    missing, the operator submits this one as a dry run to get Kubernetes' error message."""
    meta, template = found["metadata"], found["spec"]["template"]
    at = {"name": names.pod(meta["name"], ordinal), "namespace": meta["namespace"]}
    owner = {"apiVersion": "apps/v1", "kind": "StatefulSet", "controller": True}
    owner |= {"name": meta["name"], "uid": meta["uid"]}
    claim = {"claimName": names.claim(meta["name"], ordinal)}
    data = {"name": names.DATA_VOLUME, "persistentVolumeClaim": claim}
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {**template["metadata"], **at, "ownerReferences": [owner]},
        "spec": {**template["spec"], "volumes": [data, *template["spec"]["volumes"]]},
    }


def template_hash(found: Object) -> str:
    """Read the annotation that holds a hash of a StatefulSet's pod settings. Returns "" if there is
    none. The operator restarts the pods when this hash changes."""
    meta = (found["spec"].get("template") or {}).get("metadata") or {}
    return str((meta.get("annotations") or {}).get(names.RESTART_HASH, ""))


def _annotations(cluster: Cluster, *wanted: str) -> dict[str, str]:
    given = cluster.metadata.annotations
    return {name: given[name] for name in wanted if name in given}


def restart_hash(cluster: Cluster, image: str) -> str:
    """Hash the settings of a cluster's pods. The operator restarts the pods when this hash changes.

    Fixed parts of the pod template, such as the probes, are left out, so that an operator upgrade
    which changes them restarts no pods.
    """
    spec = cluster.spec
    postgres = spec.archive.postgres
    # Only what is set, so that clusters without it keep their hash.
    additions = {
        name: value
        for name, value in msgspec.structs.asdict(spec.pod_template).items()
        if name not in ("labels", "annotations", "service_account_name")
        and value != getattr(PodTemplate(), name)
    }
    if postgres is not None:
        additions["archive"] = [postgres.secret_ref.name, postgres.secret_ref.key]
    if (entry := embeddings.secret(cluster)) is not None:
        additions["embeddings"] = [entry.name, entry.key]
    if spec.files.object_storage is not None:
        additions["files"] = msgspec.to_builtins(spec.files.object_storage)
    chosen = {
        "image": image,
        "settings": {
            name: value
            for name, value in settings(cluster).items()
            if name not in ("join", "drain_s")
        },
        "resources": spec.resources,
        "scheduling": [
            spec.node_selector,
            spec.tolerations,
            spec.affinity,
            spec.topology_spread_constraints,
            spec.priority_class_name,
        ],
        "template": [
            spec.pod_template.labels,
            spec.pod_template.annotations,
            spec.pod_template.service_account_name,
        ],
        "pull": [spec.image_pull_policy, spec.image_pull_secrets],
        "restarted_at": _annotations(cluster, names.RESTARTED_AT, names.ROLLED_AT),
        **additions,
    }
    return hashlib.sha256(json.dumps(chosen, sort_keys=True).encode()).hexdigest()[:16]


def pod_template(cluster: Cluster, image: str, *, assigns_user: bool = False) -> Object:
    """Build the nodes' pod template. `assigns_user` is true if the platform chooses the pods' user,
    as OpenShift does."""
    name, spec = cluster.metadata.name, cluster.spec
    own = {
        "terminationGracePeriodSeconds": spec.pod_template.termination_grace_period_seconds,
        "volumes": _volumes(cluster),
        **placement(cluster, {"matchLabels": names.selector(name)}),
    }
    annotations = {
        names.SCHEME: "https" if spec.is_tls else "http",
        names.RESTART_HASH: restart_hash(cluster, image),
    }
    node, labels = container(cluster, image), names.labels(name)
    return pods.template(cluster, node, own, labels, annotations, assigns_user=assigns_user)


def _volumes(cluster: Cluster) -> list[Object]:
    name, spec = cluster.metadata.name, cluster.spec
    # The other entry of this Secret is the operator's key.
    of_nodes = [{"key": "cluster-secret", "path": names.SECRET_FILE}]
    found = [
        secret_volume("keys", names.keys(name)),
        secret_volume("cluster", names.secrets(name), items=of_nodes),
        # It exists only if a policy has a key.
        secret_volume("compactor-keys", names.compactor_keys(name), optional=True),
        {"name": "tmp", "emptyDir": {}},
        secret_volume("peer-tls", names.peer_tls(name)),
    ]
    if spec.is_tls:
        found.append(secret_volume("tls", names.tls(name)))
    if (postgres := spec.archive.postgres) is not None:
        found.append(pods.archive_volume(postgres))
    return [*found, *embeddings.volumes(cluster), *buckets.node_volumes(spec.files.object_storage)]


def container(cluster: Cluster, image: str) -> Object:
    meta, spec = cluster.metadata, cluster.spec
    host = f"$(POD_NAME).{names.peers(meta.name)}.$(POD_NAMESPACE).svc"
    fields = {"POD_NAME": "metadata.name", "POD_NAMESPACE": "metadata.namespace"}
    environment: list[Object] = [
        {"name": name, "valueFrom": {"fieldRef": {"fieldPath": path}}}
        for name, path in fields.items()
    ]
    environment += [
        {"name": "CONTEXTSTORE_NODE_NAME", "value": "$(POD_NAME)"},
        # The node also advertises this host to clients.
        {"name": "CONTEXTSTORE_PEER_ADDRESS", "value": f"{host}:{names.PEER_PORT}"},
        {
            "name": "CONTEXTSTORE_CLUSTER_ID",
            "valueFrom": {
                "configMapKeyRef": {"name": names.identity(meta.name), "key": "clusterId"}
            },
        },
        {
            "name": "CONTEXTSTORE_CLUSTER_SECRET_FILE",
            "value": f"{names.SECRET_DIR}/{names.SECRET_FILE}",
        },
        {"name": "CONTEXTSTORE_COMPACTOR_KEYS_DIR", "value": names.COMPACTOR_KEYS_DIR},
        {
            "name": "CONTEXTSTORE_MACHINE",
            "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}},
        },
        # The zone of the pod's machine, if the label was copied to the pod (Kubernetes 1.35 does
        # that).
        {
            "name": "CONTEXTSTORE_ZONE",
            "valueFrom": {
                "fieldRef": {"fieldPath": "metadata.labels['topology.kubernetes.io/zone']"}
            },
        },
    ]
    # kubelet connects by address and checks no certificate.
    scheme = {"scheme": "HTTPS"} if spec.is_tls else {}
    environment += settings_environment(cluster)
    if (bucket := spec.files.object_storage) is not None:
        environment += [
            {"name": name, "value": value} for name, value in buckets.environment(bucket).items()
        ]
    ready = {"httpGet": {"path": "/health/ready", "port": "http", **scheme}}
    live = {"httpGet": {"path": "/health/live", "port": "http", **scheme}}
    return {
        "name": names.CONTAINER,
        "image": image,
        "args": ["serve"],
        "env": environment,
        "ports": [
            {"name": "http", "containerPort": names.CLIENT_PORT, "protocol": "TCP"},
            {"name": "peers", "containerPort": names.PEER_PORT, "protocol": "TCP"},
        ],
        "resources": spec.resources or {"requests": {"cpu": "100m", "memory": "256Mi"}},
        # The node first replays its log and waits for a cluster. Half an hour limits both.
        "startupProbe": {**live, "periodSeconds": 2, "failureThreshold": 900},
        "livenessProbe": {**live, "periodSeconds": 10, "timeoutSeconds": 5, "failureThreshold": 6},
        "readinessProbe": {**ready, "periodSeconds": 2, "timeoutSeconds": 2, "failureThreshold": 2},
        "volumeMounts": [
            {"name": names.DATA_VOLUME, "mountPath": names.DATA_DIR},
            {"name": "keys", "mountPath": names.KEYS_DIR, "readOnly": True},
            {"name": "cluster", "mountPath": names.SECRET_DIR, "readOnly": True},
            {
                "name": "compactor-keys",
                "mountPath": names.COMPACTOR_KEYS_DIR,
                "readOnly": True,
            },
            {"name": "tmp", "mountPath": "/tmp"},
            {"name": "peer-tls", "mountPath": names.PEER_TLS_DIR, "readOnly": True},
            *(
                [{"name": "tls", "mountPath": names.TLS_DIR, "readOnly": True}]
                if spec.is_tls
                else []
            ),
            *([pods.ARCHIVE_MOUNT] if spec.archive.postgres is not None else []),
            *embeddings.mounts(cluster),
            *buckets.node_mounts(bucket),
        ],
    }


def during_scale_down(cluster: Cluster, template: Object, size: int) -> Object:
    """Return the pod template to use while a cluster scales down from `size` pods.

    The default scheduling rules prefer a separate machine for each pod. In this template they
    ignore the pods that are about to be removed, so that a restarted pod can take one of their
    machines.
    """
    name, staying = cluster.metadata.name, cluster.spec.replicas
    leaving = {
        "key": "statefulset.kubernetes.io/pod-name",
        "operator": "NotIn",
        "values": [names.pod(name, ordinal) for ordinal in range(staying, size)],
    }
    selector = {"matchLabels": names.selector(name), "matchExpressions": [leaving]}
    annotations = {**template["metadata"]["annotations"], names.STAYING: str(staying)}
    return {
        "metadata": {**template["metadata"], "annotations": annotations},
        "spec": {**template["spec"], **placement(cluster, selector)},
    }


def placement(cluster: Cluster, selector: Object) -> Object:
    """Return the affinity and topology spread rules for the nodes' pods. Where the user has set
    none, the defaults spread the pods that match `selector` over machines and zones."""
    return {
        "topologySpreadConstraints": cluster.spec.topology_spread_constraints or spread(selector),
        "affinity": cluster.spec.affinity or apart(selector),
    }


def apart(selector: Object) -> Object:
    """Build an anti-affinity rule that prefers a separate machine for each pod matching
    `selector`."""
    term = {"topologyKey": "kubernetes.io/hostname", "labelSelector": selector}
    return {
        "podAntiAffinity": {
            "preferredDuringSchedulingIgnoredDuringExecution": [
                {"weight": 100, "podAffinityTerm": term}
            ]
        }
    }
