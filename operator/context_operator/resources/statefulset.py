"""The StatefulSet of a cluster. The operator restarts its pods, not Kubernetes' rolling update."""

import hashlib
import json
from dataclasses import dataclass

import msgspec

from context_operator.resources import buckets, embeddings, names
from context_operator.resources.settings import environment as settings_environment
from context_operator.resources.settings import settings
from context_operator.resources.spec import Cluster, Object, PodTemplate

GROUP_ID = 10001
"""Group of the image's user. Without it, the user could not write to the volumes."""

RETENTION = "persistentVolumeClaimRetentionPolicy"


@dataclass(frozen=True, slots=True)
class Chosen:
    """Decisions that are not in the custom resource: the present number of pods, their image, and
    whether Kubernetes assigns their user and group, as OpenShift does."""

    replicas: int
    image: str
    assigns_user: bool = False


def stateful_set(cluster: Cluster, chosen: Chosen) -> Object:
    """StatefulSet NAME. With `OnDelete`, a changed template affects a pod only after the operator
    deletes the pod."""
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
    return {
        "apiVersion": "apps/v1",
        "kind": "StatefulSet",
        "metadata": names.metadata(cluster, meta.name),
        "spec": {
            "replicas": chosen.replicas,
            "serviceName": names.peers(meta.name),
            "podManagementPolicy": "Parallel",
            "updateStrategy": {"type": "OnDelete"},
            RETENTION: {
                "whenDeleted": retention.when_deleted,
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
    """The number of pods of an existing StatefulSet; during hibernation, the number before."""
    recorded = (found["metadata"].get("annotations") or {}).get(names.HIBERNATED, "")
    return found["spec"].get("replicas", 1) or (int(recorded) if recorded.isdecimal() else 0)


def claim_of(found: Object, ordinal: int) -> Object:
    """The claim that Kubernetes creates for a pod of an existing StatefulSet."""
    meta, template = found["metadata"], found["spec"]["volumeClaimTemplates"][0]
    at = {"name": names.claim(meta["name"], ordinal), "namespace": meta["namespace"]}
    return {
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": {**template["metadata"], **at},
        "spec": template["spec"],
    }


def pod_of(found: Object, ordinal: int) -> Object:
    """The pod that Kubernetes creates for an existing StatefulSet, as far as admission cares."""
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
    """The restart hash that an existing StatefulSet gives new pods."""
    meta = (found["spec"].get("template") or {}).get("metadata") or {}
    return str((meta.get("annotations") or {}).get(names.RESTART_HASH, ""))


def restart_hash(cluster: Cluster, image: str) -> str:
    """The hash of the user's settings for pods. It excludes parts that only this version of the
    operator adds, so a newer operator restarts nothing."""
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
        "restarted_at": cluster.metadata.annotations.get(names.RESTARTED_AT),
        **additions,
    }
    return hashlib.sha256(json.dumps(chosen, sort_keys=True).encode()).hexdigest()[:16]


def pod_template(cluster: Cluster, image: str, *, assigns_user: bool = False) -> Object:
    """The template of the pods. It meets the restricted Pod Security Standard. `assigns_user` as in
    `Chosen`."""
    meta, spec = cluster.metadata, cluster.spec
    template = spec.pod_template
    pod: Object = {
        "serviceAccountName": template.service_account_name or meta.name,
        "automountServiceAccountToken": False,
        # Otherwise Kubernetes adds variables for each Service, which could have the names of ours.
        "enableServiceLinks": False,
        "terminationGracePeriodSeconds": template.termination_grace_period_seconds,
        "securityContext": {
            "runAsNonRoot": True,
            **({} if assigns_user else {"fsGroup": GROUP_ID}),
            "fsGroupChangePolicy": "OnRootMismatch",
            "seccompProfile": {"type": "RuntimeDefault"},
            **template.security_context,
        },
        "containers": [container(cluster, image), *template.containers],
        "volumes": [
            {"name": "keys", "secret": {"secretName": names.keys(meta.name), "defaultMode": 0o440}},
            {"name": "cluster", "secret": secret_source(meta.name)},
            {
                "name": "compactor-keys",
                "secret": {
                    "secretName": names.compactor_keys(meta.name),
                    "optional": True,  # it exists only if a policy has a key
                    "defaultMode": 0o440,
                },
            },
            {"name": "tmp", "emptyDir": {}},
            {
                "name": "peer-tls",
                "secret": {"secretName": names.peer_tls(meta.name), "defaultMode": 0o440},
            },
            *(
                [
                    {
                        "name": "tls",
                        "secret": {"secretName": names.tls(meta.name), "defaultMode": 0o440},
                    }
                ]
                if spec.is_tls
                else []
            ),
            *archive_volume(cluster),
            *embeddings.volumes(cluster),
            *buckets.node_volumes(spec.files.object_storage),
            *template.volumes,
        ],
        **placement(cluster, {"matchLabels": names.selector(meta.name)}),
    }
    optional = {
        "imagePullSecrets": spec.image_pull_secrets,
        "nodeSelector": spec.node_selector,
        "tolerations": spec.tolerations,
        "priorityClassName": spec.priority_class_name,
        "initContainers": template.init_containers,
    }
    pod.update({name: value for name, value in optional.items() if value})
    labels = {**template.labels, **names.labels(meta.name)}
    annotations = {
        **template.annotations,
        names.SCHEME: "https" if spec.is_tls else "http",
        names.RESTART_HASH: restart_hash(cluster, image),
    }
    return {"metadata": names.inherit(cluster, labels, annotations), "spec": pod}


def secret_source(cluster: str) -> Object:
    """The nodes' secret as a file, so that running pods get a new one. The Secret's other entry,
    the operator's key, is not mounted."""
    items = [{"key": "cluster-secret", "path": names.SECRET_FILE}]
    return {"secretName": names.secrets(cluster), "items": items, "defaultMode": 0o440}


def archive_volume(cluster: Cluster) -> list[Object]:
    """The archive's URI as a file, so that running pods get a new one. Pods start even if the
    Secret is missing."""
    postgres = cluster.spec.archive.postgres
    if postgres is None:
        return []
    items = [{"key": postgres.secret_ref.key, "path": names.ARCHIVE_FILE}]
    return [
        {
            "name": "archive",
            "secret": {
                "secretName": postgres.secret_ref.name,
                "items": items,
                "optional": True,
                "defaultMode": 0o440,
            },
        }
    ]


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
        **({"imagePullPolicy": spec.image_pull_policy} if spec.image_pull_policy else {}),
        "args": ["serve"],
        "env": [*environment, *spec.pod_template.env],
        "ports": [
            {"name": "http", "containerPort": names.CLIENT_PORT, "protocol": "TCP"},
            {"name": "peers", "containerPort": names.PEER_PORT, "protocol": "TCP"},
        ],
        "resources": spec.resources or {"requests": {"cpu": "100m", "memory": "256Mi"}},
        # The node first replays its log and waits for a cluster. Half an hour limits both.
        "startupProbe": {**live, "periodSeconds": 2, "failureThreshold": 900},
        "livenessProbe": {**live, "periodSeconds": 10, "timeoutSeconds": 5, "failureThreshold": 6},
        "readinessProbe": {**ready, "periodSeconds": 2, "timeoutSeconds": 2, "failureThreshold": 2},
        "securityContext": {
            "allowPrivilegeEscalation": False,
            "readOnlyRootFilesystem": True,
            "capabilities": {"drop": ["ALL"]},
            **spec.pod_template.container_security_context,
        },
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
            *(
                [{"name": "archive", "mountPath": names.ARCHIVE_DIR, "readOnly": True}]
                if spec.archive.postgres is not None
                else []
            ),
            *embeddings.mounts(cluster),
            *buckets.node_mounts(bucket),
            *spec.pod_template.volume_mounts,
        ],
        "terminationMessagePolicy": "FallbackToLogsOnError",
    }


def during_scale_down(cluster: Cluster, template: Object, size: int) -> Object:
    """The template while the set still has `size` pods. The scheduler ignores those that leave, so
    a pod that restarts can take the machine of one."""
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
    """The user's rules for the scheduler. By default a pod avoids the pods of `selector`."""
    return {
        "topologySpreadConstraints": cluster.spec.topology_spread_constraints or spread(selector),
        "affinity": cluster.spec.affinity or apart(selector),
    }


def spread(selector: Object) -> list[Object]:
    """Spread pods evenly over zones and machines if possible. It is only a preference, because a
    volume may bind a pod to its machine."""
    return [
        {
            "maxSkew": 1,
            "topologyKey": key,
            "whenUnsatisfiable": "ScheduleAnyway",
            "labelSelector": selector,
        }
        for key in ("topology.kubernetes.io/zone", "kubernetes.io/hostname")
    ]


def apart(selector: Object) -> Object:
    """Prefer different machines for the pods."""
    term = {"topologyKey": "kubernetes.io/hostname", "labelSelector": selector}
    return {
        "podAntiAffinity": {
            "preferredDuringSchedulingIgnoredDuringExecution": [
                {"weight": 100, "podAffinityTerm": term}
            ]
        }
    }
