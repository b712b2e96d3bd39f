"""Objects of the Prometheus operator: scraping and alerts."""

from context_operator.resources import alerts, backup_jobs, names
from context_operator.resources.schedules import backup_age_s_max
from context_operator.resources.spec import Cluster, Object


def pod_monitor(cluster: Cluster, *, has_tls_pods: bool = False) -> Object:
    """PodMonitor NAME. Each pod is scraped with its own scheme."""
    name = cluster.metadata.name
    trusts = {
        "ca": {"configMap": {"name": names.authority(name), "key": "ca.crt"}},
        "serverName": f"{name}.{cluster.metadata.namespace}.svc",
    }
    tls: Object = {"scheme": "https", "tlsConfig": trusts}
    return {
        "apiVersion": "monitoring.coreos.com/v1",
        "kind": "PodMonitor",
        "metadata": _metadata(cluster),
        "spec": {
            "selector": {"matchLabels": names.selector(name)},
            "podMetricsEndpoints": [
                {
                    "port": "http",
                    "path": "/metrics",
                    "interval": cluster.spec.monitoring.interval,
                    # The name of the pod is also that of the node. By default, it would be the
                    # pod's address, which changes with every restart.
                    "relabelings": [
                        {
                            "sourceLabels": ["__meta_kubernetes_pod_name"],
                            "targetLabel": "instance",
                        },
                        {
                            "sourceLabels": [
                                "__meta_kubernetes_pod_annotation_contextstore_dev_scheme"
                            ],
                            "regex": "(https?)",
                            "targetLabel": "__scheme__",
                        },
                    ],
                    **(tls if cluster.spec.is_tls or has_tls_pods else {}),
                }
            ],
            "podTargetLabels": ["app.kubernetes.io/instance"],
        },
    }


def gateway_monitor(cluster: Cluster) -> Object:
    """PodMonitor NAME-gateway."""
    monitoring = cluster.spec.monitoring
    return {
        "apiVersion": "monitoring.coreos.com/v1",
        "kind": "PodMonitor",
        "metadata": names.gateway_metadata(cluster, monitoring.labels),
        "spec": {
            "selector": {"matchLabels": names.gateway_selector(cluster.metadata.name)},
            "podMetricsEndpoints": [{"port": "http", "interval": monitoring.interval}],
        },
    }


def rules(cluster: Cluster) -> Object:
    """PrometheusRule NAME: the alerts. They link to the runbook that the nodes serve."""
    meta, spec = cluster.metadata, cluster.spec
    host = f"{meta.name}.{meta.namespace}.svc:{names.CLIENT_PORT}"
    runbook = f"{'https' if spec.is_tls else 'http'}://{host}/runbook"
    return {
        "apiVersion": "monitoring.coreos.com/v1",
        "kind": "PrometheusRule",
        "metadata": _metadata(cluster),
        "spec": {
            "groups": [
                {
                    "name": f"contextstore-{meta.name}",
                    "rules": alerts.rules(runbook, target(cluster)),
                }
            ]
        },
    }


def target(cluster: Cluster) -> alerts.Target:
    """What the alerts and the dashboard need to know of a cluster."""
    meta, spec = cluster.metadata, cluster.spec
    # Also while it is suspended, which is easily forgotten.
    schedule = spec.backup and spec.backup.schedule
    age_s_max = backup_age_s_max(schedule) if schedule else None
    labels = spec.monitoring.alert_labels
    return alerts.Target(
        meta.namespace, meta.name, spec.replicas, age_s_max, labels, problems=_problems(cluster)
    )


def _problems(cluster: Cluster) -> tuple[str, ...]:
    """Those of `alerts.STATUS_ALERTS` that the status has."""
    phase = (cluster.status.get("restore") or {}).get("phase")
    found = backup_jobs.problems(cluster, cluster.status.get("backup") or {})
    if phase in ("Pending", "Running", "Failed"):
        found.append(alerts.RESTORE_FAILED if phase == "Failed" else alerts.RESTORE_SLOW)
    return tuple(name for name in alerts.STATUS_ALERTS if name in found)


def _metadata(cluster: Cluster) -> Object:
    labels = cluster.spec.monitoring.labels
    return names.metadata(cluster, cluster.metadata.name, more_labels=labels)
