"""The Jobs that run `contextstore backup` for a cluster, and the CronJob of its schedule.

A command's result goes to the termination message of its container, so the operator needs no access
to logs. `planning/job_state.py` reads it.
"""

from context_operator.resources import buckets, identity, names
from context_operator.resources.spec import (
    BackupSpec,
    Cluster,
    Destination,
    Object,
    Retention,
    parse_duration_s,
)
from context_operator.resources.statefulset import GROUP_ID

CONTAINER = "backup"
FOLDER = "/backups"
"""Where a volume claim is mounted as the destination."""

RETRIES_MAX = 6
"""Kubernetes pauses for 10 s before the first retry and doubles that: ten minutes in all."""

KEPT_S = 24 * 3600
"""Time for which the Job of a failed backup or a complete restore stays, with its logs."""

# The arguments of the script are the options of `prune`. Its failure leaves the backup complete. A
# termination message has at most 4096 bytes. Exit code 3 is that of a stored backup that lacks
# corrupt files: a retry would not help, and the result says so.
BACKUP = """\
contextstore backup create "$DESTINATION" --name "$NAME" --exists-ok --json \\
  > /dev/termination-log || { code=$?; [ $code = 3 ] || exit $code; }
[ $# = 0 ] && exit
contextstore backup prune "$DESTINATION" "$@" --json 2>&1 | tee /tmp/pruned
tail -n 1 /tmp/pruned | tail -c 3000 >> /dev/termination-log
"""
RESTORE = """\
exec contextstore backup restore "$DESTINATION" ${NAME:+--name "$NAME"} --json \\
  > /dev/termination-log
"""


def schedule(cluster: Cluster, image: str, *, assigns_user: bool) -> Object:
    """CronJob NAME-backup. Its Jobs are suspended and never run: the operator replaces each by a
    ContextBackup, which then waits in one queue with those of the user."""
    name, wished = cluster.metadata.name, cluster.spec.backup
    container = {"name": CONTAINER, "image": image, "args": ["--version"]}
    template = _template(cluster, container, {}, {}, assigns_user=assigns_user)
    timing = (
        {}
        if wished is None
        else {"schedule": wished.schedule, "timeZone": wished.time_zone, "suspend": wished.suspend}
    )
    return {
        "apiVersion": "batch/v1",
        "kind": "CronJob",
        "metadata": names.metadata(cluster, names.backup_schedule(name)),
        "spec": {
            **timing,
            "concurrencyPolicy": "Forbid",
            "jobTemplate": {
                "metadata": {"labels": {**names.job_selector(name), names.SCHEDULED: "true"}},
                "spec": {"suspend": True, "template": template},
            },
        },
    }


def backup(
    cluster: Cluster,
    wished: BackupSpec,
    name: str,
    image: str,
    cluster_id: str,
    *,
    is_tls: bool,
    assigns_user: bool,
) -> Object:
    """The `spec` of a Job that stores the backup `name`, and then applies the retention to the
    backups of `cluster_id`. Other clusters may use the same destination. `is_tls`: as the pods
    serve now."""
    meta = cluster.metadata
    container = _container(
        cluster,
        wished.destination,
        f"{meta.name}.{meta.namespace}.svc",
        name,
        [BACKUP, *_prune_options(wished.retention, cluster_id)],
        is_tls=is_tls,
    )
    container.update(image=image, **({"resources": wished.resources} if wished.resources else {}))
    return {
        **_job_spec(cluster, wished.destination, container, assigns_user, is_read_only=False),
        "activeDeadlineSeconds": parse_duration_s(wished.timeout),
        "ttlSecondsAfterFinished": KEPT_S,
    }


def restore(
    cluster: Cluster, source: Destination, name: str, image: str, *, assigns_user: bool
) -> Object:
    """The `spec` of a Job that restores the backup `name`, or the newest if that is empty."""
    meta, wished = cluster.metadata, cluster.spec.bootstrap.from_backup
    # The clients' Service has no pods yet, and certificates lack the name of the headless one.
    host = names.host(meta.name, meta.namespace, 0)
    container = _container(cluster, source, host, name, [RESTORE], is_tls=cluster.spec.is_tls)
    resources = None if wished is None else wished.resources
    container.update(image=image, **({"resources": resources} if resources else {}))
    return _job_spec(cluster, source, container, assigns_user, is_read_only=True)


def job(cluster: Cluster, name: str, spec: Object, owner: Object) -> Object:
    """A Job that is deleted with `owner`."""
    labels = {**names.labels(cluster.metadata.name), **names.job_selector(cluster.metadata.name)}
    metadata = {**names.metadata(cluster, name), "labels": labels, "ownerReferences": [owner]}
    return {"apiVersion": "batch/v1", "kind": "Job", "metadata": metadata, "spec": spec}


def location(destination: Destination) -> str:
    """The destination for people."""
    claim = destination.persistent_volume_claim
    if claim is None:
        return destination.url or ""
    return f"volume claim {claim.claim_name}/{claim.path}".rstrip("/")


def _prune_options(retention: Retention, cluster_id: str) -> list[str]:
    given = {"--keep-last": retention.keep_last, "--keep-for": retention.keep_for}
    rules = [f"{option}={value}" for option, value in given.items() if value is not None]
    return [f"--cluster={cluster_id}", *rules] if rules else []


def _container(
    cluster: Cluster,
    destination: Destination,
    host: str,
    name: str,
    words: list[str],
    *,
    is_tls: bool,
) -> Object:
    """`words`: the script and its arguments."""
    claim = destination.persistent_volume_claim
    scheme = "https" if is_tls else "http"
    values = {
        "DESTINATION": destination.url if claim is None else f"{FOLDER}/{claim.path}",
        "NAME": name,
        "CONTEXTSTORE_URL": f"{scheme}://{host}:{names.CLIENT_PORT}",
        **buckets.environment(destination),
    }
    key = {"name": names.backup_key(cluster.metadata.name), "key": identity.API_KEY_ENTRY}
    sources = {"CONTEXTSTORE_API_KEY": {"secretKeyRef": key}}
    if is_tls:
        authority = {"name": names.authority(cluster.metadata.name), "key": "ca.crt"}
        sources["CONTEXTSTORE_CA_CERT"] = {"configMapKeyRef": authority}
    return {
        "name": CONTAINER,
        "command": ["sh", "-c", words[0], "sh", *words[1:]],
        "env": [
            *cluster.spec.pod_template.env,  # such as HTTPS_PROXY
            *({"name": variable, "value": value} for variable, value in values.items()),
            *({"name": variable, "valueFrom": source} for variable, source in sources.items()),
        ],
        "envFrom": buckets.credentials(destination),
        "resources": {"requests": {"cpu": "100m", "memory": "256Mi"}},
        "terminationMessagePolicy": "FallbackToLogsOnError",
    }


def _job_spec(
    cluster: Cluster,
    destination: Destination,
    container: Object,
    assigns_user: bool,
    *,
    is_read_only: bool,
) -> Object:
    volumes: list[Object] = [{"name": "tmp", "emptyDir": {}}]
    mounts: list[Object] = [{"name": "tmp", "mountPath": "/tmp"}]
    volumes += buckets.volumes(destination)
    mounts += buckets.mounts(destination)
    if (claim := destination.persistent_volume_claim) is not None:
        source = {"claimName": claim.claim_name}
        volumes.append({"name": "backups", "persistentVolumeClaim": source})
        mounts.append({"name": "backups", "mountPath": FOLDER, "readOnly": is_read_only})
    account = destination.service_account_name
    template = _template(
        cluster,
        {**container, "volumeMounts": mounts},
        {"volumes": volumes, **({"serviceAccountName": account} if account else {})},
        destination.pod_labels,
        assigns_user=assigns_user,
    )
    # No podFailurePolicy: with one, Kubernetes never replaces the pod of a dead machine.
    return {"backoffLimit": RETRIES_MAX, "template": template}


def _template(
    cluster: Cluster, container: Object, more: Object, labels: dict[str, str], *, assigns_user: bool
) -> Object:
    """A pod that meets the restricted Pod Security Standard, and may run where the nodes may."""
    name, spec = cluster.metadata.name, cluster.spec
    given = spec.pod_template
    container = {
        **container,
        **({"imagePullPolicy": spec.image_pull_policy} if spec.image_pull_policy else {}),
        "securityContext": {
            "allowPrivilegeEscalation": False,
            "readOnlyRootFilesystem": True,
            "capabilities": {"drop": ["ALL"]},
            **given.container_security_context,
        },
    }
    optional = {
        "imagePullSecrets": spec.image_pull_secrets,
        "nodeSelector": spec.node_selector,
        "tolerations": spec.tolerations,
        "priorityClassName": spec.priority_class_name,
    }
    pod = {
        "restartPolicy": "Never",
        "serviceAccountName": given.service_account_name or name,
        # Workload identity does not need it: the clouds' webhooks mount a token of their own.
        "automountServiceAccountToken": False,
        "enableServiceLinks": False,
        "terminationGracePeriodSeconds": 2,  # the commands may be killed at any time
        "securityContext": {
            "runAsNonRoot": True,
            **({} if assigns_user else {"fsGroup": GROUP_ID}),
            "fsGroupChangePolicy": "OnRootMismatch",
            "seccompProfile": {"type": "RuntimeDefault"},
            **given.security_context,
        },
        "containers": [container],
        **{field: value for field, value in optional.items() if value},
        **more,
    }
    labels = {**given.labels, **labels, **names.labels(name), **names.job_selector(name)}
    return {"metadata": {"labels": labels, "annotations": given.annotations}, "spec": pod}
