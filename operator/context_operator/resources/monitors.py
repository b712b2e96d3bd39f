"""Builds the PodMonitors and the PrometheusRule with which Prometheus scrapes a cluster and alerts
on it."""

from context_node.base.durations import parse_duration_s
from context_operator.resources import alerts, backup_jobs, names
from context_operator.resources.schedules import backup_age_s_max
from context_operator.resources.spec import Cluster, Object


def pod_monitor(cluster: Cluster, *, has_tls_pods: bool = False) -> Object:
    """Build the nodes' PodMonitor. Each pod is scraped over HTTP or HTTPS, whichever it currently
    serves."""
    name = cluster.metadata.name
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
                    "interval": _interval(cluster),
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
                        _cluster_label(cluster),
                    ],
                    **(_over_tls(cluster) if cluster.spec.is_tls or has_tls_pods else {}),
                }
            ],
            "podTargetLabels": ["app.kubernetes.io/instance"],
        },
    }


def gateway_monitor(cluster: Cluster, *, is_tls: bool) -> Object:
    """Build the gateway's PodMonitor."""
    monitoring, tls = cluster.spec.monitoring, _over_tls(cluster) if is_tls else {}
    endpoint = {"port": "http", "interval": _interval(cluster), **tls}
    return {
        "apiVersion": "monitoring.coreos.com/v1",
        "kind": "PodMonitor",
        "metadata": names.gateway_metadata(cluster, monitoring.labels),
        "spec": {
            "selector": {"matchLabels": names.gateway_selector(cluster.metadata.name)},
            "podMetricsEndpoints": [{**endpoint, "relabelings": [_cluster_label(cluster)]}],
        },
    }


def rules(cluster: Cluster) -> Object:
    """Build the PrometheusRule with the cluster's alerts. They link to the runbook that the nodes
    serve."""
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
    """Collect the facts about a cluster that its alerts and dashboard depend on."""
    meta, spec = cluster.metadata, cluster.spec
    # A suspended schedule still alerts, because it is easy to forget to resume it.
    age_s_max = None
    if spec.backup is not None and spec.backup.schedule:
        age_s_max = backup_age_s_max(spec.backup.schedule, spec.backup.time_zone)
    labels = spec.monitoring.alert_labels
    has_gateway = spec.gateway is not None and spec.gateway.replicas != 0
    return alerts.Target(
        meta.namespace, meta.name, spec.replicas, age_s_max, labels, _problems(cluster), has_gateway
    )


def _cluster_label(cluster: Cluster) -> Object:
    """Build the Prometheus rule that labels metrics with the cluster's name. The dashboard uses the
    label to tell which gateways and nodes belong together."""
    return {"targetLabel": "context_cluster", "replacement": cluster.metadata.name}


def _over_tls(cluster: Cluster) -> Object:
    """Build the PodMonitor settings for scraping a cluster's nodes or gateway over HTTPS. Both use
    the same certificate."""
    meta = cluster.metadata
    authority = {"configMap": {"name": names.authority(meta.name), "key": "ca.crt"}}
    trusts = {"ca": authority, "serverName": f"{meta.name}.{meta.namespace}.svc"}
    return {"scheme": "https", "tlsConfig": trusts}


def _problems(cluster: Cluster) -> tuple[str, ...]:
    """Check the cluster's status for backup and restore problems, and return the names of the
    matching Prometheus alerts."""
    phase = (cluster.status.get("restore") or {}).get("phase")
    found = backup_jobs.problems(cluster, cluster.status.get("backup") or {})
    if phase in ("Pending", "Running", "Failed"):
        found.append(alerts.RESTORE_FAILED if phase == "Failed" else alerts.RESTORE_SLOW)
    return tuple(name for name in alerts.STATUS_ALERTS if name in found)


def _metadata(cluster: Cluster) -> Object:
    labels = cluster.spec.monitoring.labels
    return names.metadata(cluster, cluster.metadata.name, more_labels=labels)


def _interval(cluster: Cluster) -> str:
    """Return the cluster's scrape interval in seconds, such as `60s`. The spec also allows units
    such as `min`, which Prometheus would reject."""
    return f"{parse_duration_s(cluster.spec.monitoring.interval)}s"
