"""Builds a temporary pod that tests whether Kubernetes has a spare machine for a node. The pod has
a node's scheduling requirements, mounts nothing, and exits at once."""

from context_operator.resources import names
from context_operator.resources.spec import Cluster, Object

REQUIRED = "requiredDuringSchedulingIgnoredDuringExecution"
CONTAINER_FIELDS = ("image", "imagePullPolicy", "resources", "securityContext")
NO_SCALE_UP = {"cluster-autoscaler.kubernetes.io/pod-scale-up-delay": "3600s"}
"""The cluster autoscaler may have just removed a machine, and must not add it again for a probe."""
LABELS = {
    "app.kubernetes.io/name": "contextstore-probe",
    "app.kubernetes.io/managed-by": names.MANAGER,
}


def probe_pod(cluster: Cluster, template: Object, claim: str = "") -> Object:
    """Build a throwaway pod that tests whether Kubernetes has a free machine for one more Context
    Store node.

    The pod copies its scheduling requirements from `template`, and may not share a machine with any
    of this cluster's nodes. Its labels differ from theirs, so it receives no traffic.
    With a `claim`, the scheduler accepts only machines to which that volume can move.
    """
    name, pod = cluster.metadata.name, template["spec"]
    node = pod["containers"][0]
    container = {field: node[field] for field in CONTAINER_FIELDS if field in node}
    affinity = pod.get("affinity") or {}
    apart = affinity.get("podAntiAffinity") or {}
    alone = {
        "topologyKey": "kubernetes.io/hostname",
        "labelSelector": {"matchLabels": names.selector(name)},
    }
    # A probe that only looks around must not preempt the pods of others.
    left_out = "volumes", "initContainers", "priorityClassName" if claim else ""
    source = {"claimName": claim, "readOnly": True}
    volumes = {"volumes": [{"name": names.DATA_VOLUME, "persistentVolumeClaim": source}]}
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {
            **names.metadata(cluster, names.probe(name)),
            "labels": names.inherit(cluster, {**cluster.spec.pod_template.labels, **LABELS})[
                "labels"
            ],
            "annotations": template["metadata"]["annotations"] | (NO_SCALE_UP if claim else {}),
        },
        "spec": {
            **{key: value for key, value in pod.items() if key not in left_out},
            "containers": [{"name": "probe", "args": ["--version"], **container}],
            **(volumes if claim else {}),
            "restartPolicy": "Never",
            "affinity": {
                **affinity,
                "podAntiAffinity": {**apart, REQUIRED: [*apart.get(REQUIRED, []), alone]},
            },
        },
    }
