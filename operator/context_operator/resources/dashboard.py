"""Builds the Grafana dashboard of one cluster.

`dashboard.json`, which is generated from `tools/dashboard/`, lets the viewer select a cluster. This
module replaces those variables with one cluster's values.
"""

import hashlib
import json
from functools import cache, lru_cache
from importlib.resources import files

from context_operator.resources import alerts, monitors, names
from context_operator.resources.spec import Cluster, Object

LABEL = {"grafana_dashboard": "1"}
"""The label that Grafana's sidecar searches for by default."""

CHOSEN = 'job="$job",namespace="$namespace"'
"""The label matchers with which the queries in `dashboard.json` select the nodes."""

GATEWAYS = 'context_cluster="$context_cluster",namespace="$namespace"'
OPERATOR = 'cluster_namespace="$namespace",context_cluster="$context_cluster"'
"""The PromQL label matchers in `dashboard.json` that select the operator's metrics about a cluster.
They are replaced with fixed values in each cluster's own dashboard."""

HAS_GATEWAY = (
    f"group(present_over_time(contextstore_gateway_store_up{{{GATEWAYS}}}[1d])"
    f' or up{{{GATEWAYS},contextstore="gateway"}}'
    f' or ALERTS{{{GATEWAYS},alertname="ContextStoreGatewayDown"}})'
)
"""The subquery in `dashboard.json` that returns a result if the cluster should have a gateway."""

BACKUP_AGE_MAX = (
    f"(max({alerts.BACKUP_AGE_MAX}{{{CHOSEN}}}) or vector({alerts.BACKUP_AGE_S_DEFAULT}))"
)
"""The subquery in `dashboard.json` for the age at which the last backup is overdue."""


def config_map(cluster: Cluster) -> Object:
    """Build the ConfigMap with the cluster's Grafana dashboard."""
    meta = cluster.metadata
    labels = {**LABEL, **cluster.spec.monitoring.labels}
    body = names.metadata(cluster, names.dashboard(meta.name), more_labels=labels)
    target = monitors.target(cluster)
    age_max_s = target.backup_age_s_max or alerts.BACKUP_AGE_S_DEFAULT
    choices = (
        (BACKUP_AGE_MAX, f"vector({age_max_s})"),
        (HAS_GATEWAY, f"(vector({target.has_gateway:d}) == 1)"),
        (CHOSEN, target.matchers),
        (GATEWAYS, target.gateway_matchers),
        (OPERATOR, target.operator_matchers),
    )
    text = _shown(f"{target.namespace}/{target.name}", choices)
    return {
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": body,
        "data": {f"contextstore-{meta.namespace}-{meta.name}.json": text},
    }


@lru_cache(maxsize=32)
def _shown(name: str, choices: tuple[tuple[str, str], ...]) -> str:
    """Render one cluster's dashboard as JSON, applying the text replacements in `choices`. Cached,
    because every reconcile needs it."""
    text = _generated()
    for general, own in choices:
        text = text.replace(_escaped(general), _escaped(own))
    shown = json.loads(text)
    variables = [one for one in shown["templating"]["list"] if one["type"] == "datasource"]
    shown |= {
        "uid": f"contextstore-{hashlib.sha256(name.encode()).hexdigest()[:12]}",
        "title": f"Context Store {name}",
        "templating": {"list": variables},
    }
    return json.dumps(shown)


@cache
def _generated() -> str:
    return files("context_operator.resources").joinpath("dashboard.json").read_text("utf-8")


def _escaped(text: str) -> str:
    """Escape text for use inside a JSON string."""
    return json.dumps(text)[1:-1]
