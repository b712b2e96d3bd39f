"""Builds the parts of a pod template that node, gateway and backup pods have in common."""

from collections.abc import Mapping

from context_operator.resources import names
from context_operator.resources.spec import Cluster, Object, PostgresSpec

GROUP_ID = 10001
"""The group id of the image's user. Pods need it as their `fsGroup` to write to their volumes."""

ARCHIVE_MOUNT: Object = {"name": "archive", "mountPath": names.ARCHIVE_DIR, "readOnly": True}


def template(
    cluster: Cluster,
    container: Object,
    own: Object,
    labels: Mapping[str, str],
    annotations: Mapping[str, str] = {},
    *,
    assigns_user: bool,
) -> Object:
    """Build a pod template that meets the restricted Pod Security Standard, with the user's
    `podTemplate` additions and scheduling rules.

    `container` is the main container, and `own` holds further fields of the pod's spec.
    `assigns_user` is true if the platform chooses the pod's user and group, as OpenShift does.
    """
    name, spec, given = cluster.metadata.name, cluster.spec, cluster.spec.pod_template
    volumes = [*own.get("volumes", ()), *given.volumes]
    is_node = container["name"] == names.CONTAINER
    mountable = {volume["name"] for volume in volumes}

    def fitting(containers: list[Object]) -> list[Object]:
        """Return the user's extra containers that can run in the pod being built.

        For example, a backup pod has no `data` volume, so containers that mount `data` are left
        out.
        """
        return [
            one
            for one in containers
            if is_node or all(mount["name"] in mountable for mount in one.get("volumeMounts", ()))
        ]

    # A Job would wait for the end of a sidecar.
    sidecars = [] if own.get("restartPolicy") == "Never" else fitting(given.containers)
    mounts = [one for one in given.volume_mounts if is_node or one["name"] in mountable]
    machines = (spec.affinity or {}).get("nodeAffinity")
    optional = {
        "imagePullSecrets": spec.image_pull_secrets,
        "nodeSelector": spec.node_selector,
        "tolerations": spec.tolerations,
        "priorityClassName": spec.priority_class_name,
        "affinity": machines and {"nodeAffinity": machines},
        "initContainers": fitting(given.init_containers),
    }
    pod = {
        "serviceAccountName": given.service_account_name or name,
        # Workload identity does not need it: the clouds' webhooks mount a token of their own.
        "automountServiceAccountToken": False,
        # Otherwise Kubernetes adds variables for each Service, which could have the names of ours.
        "enableServiceLinks": False,
        "securityContext": {
            "runAsNonRoot": True,
            **({} if assigns_user else {"fsGroup": GROUP_ID}),
            "fsGroupChangePolicy": "OnRootMismatch",
            "seccompProfile": {"type": "RuntimeDefault"},
            **given.security_context,
        },
        "containers": [_completed(cluster, container, mounts), *sidecars],
        **{field: value for field, value in optional.items() if value},
        **own,
        "volumes": volumes,
    }
    all_labels, all_annotations = {**given.labels, **labels}, {**given.annotations, **annotations}
    return {"metadata": names.inherit(cluster, all_labels, all_annotations), "spec": pod}


def secret_volume(name: str, secret: str, **more: object) -> Object:
    """Build a volume for a Secret. Unlike environment variables, its files are updated in running
    pods."""
    return {"name": name, "secret": {"secretName": secret, **more, "defaultMode": 0o440}}


def archive_volume(postgres: PostgresSpec) -> Object:
    """Build the volume with the archive's URI. A pod also starts without its Secret."""
    items = [{"key": postgres.secret_ref.key, "path": names.ARCHIVE_FILE}]
    return secret_volume("archive", postgres.secret_ref.name, items=items, optional=True)


def spread(selector: Object) -> list[Object]:
    """Build topology spread constraints that distribute the selected pods evenly over zones and
    machines. They are only preferences, because a local volume may tie a pod to its machine."""
    return [
        {
            "maxSkew": 1,
            "topologyKey": key,
            "whenUnsatisfiable": "ScheduleAnyway",
            "labelSelector": selector,
        }
        for key in ("topology.kubernetes.io/zone", "kubernetes.io/hostname")
    ]


def _completed(cluster: Cluster, container: Object, mounts: list[Object]) -> Object:
    spec, environment = cluster.spec, container.get("env", [])
    taken = {variable["name"] for variable in environment}
    return {
        **container,
        **({"imagePullPolicy": spec.image_pull_policy} if spec.image_pull_policy else {}),
        "env": [*environment, *(one for one in spec.pod_template.env if one["name"] not in taken)],
        "volumeMounts": [*container.get("volumeMounts", ()), *mounts],
        "securityContext": {
            "allowPrivilegeEscalation": False,
            "readOnlyRootFilesystem": True,
            "capabilities": {"drop": ["ALL"]},
            **spec.pod_template.container_security_context,
        },
        "terminationMessagePolicy": "FallbackToLogsOnError",
    }
