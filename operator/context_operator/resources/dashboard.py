"""The Grafana dashboard: health, requests, shards, disks, the archive and the operator.

Pure: builds the JSON for one cluster or, with variables, for all, with and without Kubernetes.
`tools/monitoring_files.py` writes the latter. Queries are PromQL; the layout has Grafana's 24
columns (schemaVersion 39, Grafana 10 and later).
"""

import hashlib
import json
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Any

from context_operator.resources import names
from context_operator.resources.spec import Cluster, Object

LABEL = {"grafana_dashboard": "1"}
"""The label that Grafana's sidecar searches for by default."""

COLUMNS, PANEL_HEIGHT, STAT_HEIGHT = 24, 8, 4
SOURCE = {"type": "prometheus", "uid": "${datasource}"}
OF = "@of@"
"""Stands for the label matchers of the nodes."""

OF_JOB, OF_CLUSTER = 'job="$job"', 'namespace="$namespace",pod=~"$cluster-[0-9]+"'
RATE = "[$__rate_interval]"


@dataclass(frozen=True, slots=True)
class Graph:
    """A panel. `unit` is Grafana's name of the unit; `queries` are pairs of a query and its legend.
    Values from `red_from` on are shown in red, and those below `red_below`."""

    title: str
    description: str
    unit: str
    queries: tuple[tuple[str, str], ...]
    red_from: float | None = None
    red_below: float | None = None
    is_stat: bool = False


def _now(metric: str) -> str:
    return f"contextstore_{metric}{{{OF}}}"


def _rate(metric: str, by: str = "instance", only: str = "") -> str:
    return f"sum by ({by}) (rate(contextstore_{metric}{{{OF}{only}}}{RATE}))"


def _or_zero(query: str) -> str:
    """For metrics that have no value before something happens."""
    return f"{query} or vector(0)"


def _latency(share: str) -> str:
    return f"histogram_quantile({share}, {_rate('http_request_duration_seconds_bucket', 'le')})"


def _stat(
    title: str,
    description: str,
    query: str,
    unit: str = "none",
    red_from: float | None = None,
    red_below: float | None = None,
) -> Graph:
    return Graph(title, description, unit, ((query, ""),), red_from, red_below, is_stat=True)


def _per_node_graph(title: str, description: str, query: str, unit: str = "none") -> Graph:
    return Graph(title, description, unit, ((query, "{{instance}}"),))


HEALTH = (
    _stat(
        "Nodes ready",
        "Nodes that serve requests.",
        _or_zero(f"sum({_now('ready')})"),
        red_below=1,
    ),
    _stat(
        "Nodes unreachable",
        "Members that another node cannot reach.",
        _or_zero(f"max({_now('nodes_unreachable')})"),
        red_from=1,
    ),
    _stat(
        "Shards with quorum lost",
        "They take no writes, because most of their replicas are unreachable.",
        _or_zero(f"min({_now('shards_leaderless')})"),
        red_from=1,
    ),
    _stat(
        "Under-replicated shards",
        "Their missing replicas are unreachable, or are being copied.",
        _or_zero(f"max({_now('shards_under_replicated')})"),
        red_from=1,
    ),
    _stat("Requests", "All nodes.", f"sum({_rate('http_requests_total')})", "reqps"),
    _stat("p99", "Latency of all requests.", _latency("0.99"), "s"),
)

CONDITIONS = (
    Graph(
        "Conditions",
        "1 for each condition of a node, by name. `contextstore cluster status` and /runbook"
        " of each node say what to do.",
        "none",
        (
            (
                _or_zero(f"max by (node, condition) ({_now('node_condition')})"),
                "{{node}} {{condition}}",
            ),
        ),
        red_from=1,
    ),
    Graph(
        "Free disk space",
        "Below the reserve (`disk_reserve_bytes`) a node takes only reads and deletions.",
        "percentunit",
        ((f"{_now('disk_free_bytes')} / {_now('disk_size_bytes')}", "{{instance}}"),),
        red_below=0.15,
    ),
)

REQUESTS = (
    Graph(
        "Requests by route", "", "reqps", ((_rate("http_requests_total", "route"), "{{route}}"),)
    ),
    Graph(
        "Error responses",
        "4xx are errors of clients, 5xx errors of the service or overload.",
        "reqps",
        (
            (
                _or_zero(_rate("http_requests_total", "status", ',status=~"4xx|5xx"')),
                "{{status}}",
            ),
        ),
    ),
    Graph(
        "Latency",
        "All routes.",
        "s",
        tuple((_latency(share), f"p{legend}") for share, legend in (("0.5", "50"), ("0.99", "99"))),
    ),
    Graph(
        "Refused requests",
        "A limit was reached: the nodes are too small, or a client sends too much.",
        "reqps",
        (
            (_rate("http_refused_overload_total"), "{{instance}}"),
            (_rate("http_refused_connections_total"), "{{instance}} connections"),
        ),
    ),
    _per_node_graph("Streams", "Open now.", _now("http_streams")),
    _per_node_graph("Connections", "Open now.", _now("http_connections")),
)

SHARDS = (
    _per_node_graph(
        "Leaders by node", "Equal, except on drained or slow nodes.", _now("shards_led")
    ),
    _per_node_graph("Replicas by node", "", _now("shards")),
    _per_node_graph("Applied entries", "", _rate("entries_applied_total"), "ops"),
    Graph(
        "Lost leaderships",
        "`handed_over` is intended. Otherwise a node died, paused or was isolated.",
        "ops",
        (
            (_rate("leaderships_lost_total", "reason"), "{{reason}}"),
            (_rate("pauses_total"), "{{instance}} paused"),
        ),
    ),
    _per_node_graph(
        "Received snapshots",
        "For new replicas, and those that are far behind.",
        _rate("snapshot_received_bytes_total"),
        "Bps",
    ),
)

DISK_AND_MEMORY = (
    _per_node_graph("fsyncs", "Commits of the log.", _rate("log_commits_total"), "ops"),
    _per_node_graph(
        "Records per fsync", "", f"{_rate('log_records_total')} / {_rate('log_commits_total')}"
    ),
    _per_node_graph("Duration of an fsync", "Running mean.", _now("commit_mean_seconds"), "s"),
    Graph(
        "Data to replay after a restart",
        "",
        "bytes",
        (
            (_now("log_memory_bytes"), "{{instance}} log"),
            (_now("dirty_bytes"), "{{instance}} dirty"),
        ),
    ),
    _per_node_graph("Windows in memory", "", _now("hot_bytes"), "bytes"),
    _per_node_graph(
        "Windows evicted from memory",
        "If there are many, the memory limit is too low for the contexts in use.",
        _rate("contexts_evicted_total"),
        "ops",
    ),
    _per_node_graph(
        "Windows converted whole",
        "Normal after a compaction. If most reads are, the memory limit is too low.",
        _rate("window_writes_from_nothing_total"),
        "ops",
    ),
)

ARCHIVE = (
    _per_node_graph(
        "Backlog",
        "Messages that wait for Postgres, on the leader of their shard. Every replica stores them.",
        _now("archive_lag_bytes"),
        "bytes",
    ),
    _per_node_graph(
        "Age of the oldest pending message",
        "A few seconds in normal operation.",
        _now("archive_lag_seconds"),
        "s",
    ),
    _per_node_graph("Copied messages", "", _rate("archive_messages_total"), "ops"),
    Graph(
        "Failed writes",
        "By cause.",
        "ops",
        ((_or_zero(_rate("archive_failures_total", "cause")), "{{cause}}"),),
    ),
)

COMPACTORS = (
    _per_node_graph(
        "Waiting contexts",
        "Windows that wait for a model, webhook, plugin or worker.",
        _now("compactions_due"),
        "short",
    ),
    _per_node_graph("Shortened windows", "", _rate("compactions_done_total"), "ops"),
    Graph(
        "Failed runs",
        "By cause. The store then removes the oldest turns itself.",
        "ops",
        ((_or_zero(_rate("compactions_failed_total", "cause")), "{{cause}}"),),
    ),
    _per_node_graph(
        "Paused endpoints",
        "They keep failing, and are tried again within 5 minutes.",
        _now("compactor_endpoints_paused"),
        "short",
    ),
)

OPERATOR = (
    Graph(
        "Reconciles",
        "All clusters.",
        "ops",
        (
            (
                f"sum by (outcome) (rate(contextstore_operator_reconciles_total{RATE}))",
                "{{outcome}}",
            ),
        ),
    ),
    Graph(
        "Oldest reconcile",
        "Above 300 s the liveness probe fails.",
        "s",
        (("max(contextstore_operator_oldest_reconcile_seconds)", ""),),
        red_from=300,
    ),
)

ROWS: tuple[tuple[str, tuple[Graph, ...]], ...] = (
    ("Health", HEALTH),
    ("Conditions", CONDITIONS),
    ("Requests", REQUESTS),
    ("Shards", SHARDS),
    ("Disk and memory", DISK_AND_MEMORY),
    ("Archive", ARCHIVE),
    ("Summaries and webhooks", COMPACTORS),
)
ROWS_OF_OPERATOR = (*ROWS, ("Operator", OPERATOR))


def config_map(cluster: Cluster) -> Object:
    """ConfigMap NAME-dashboard with the dashboard of one cluster."""
    meta = cluster.metadata
    body = names.metadata(cluster, names.dashboard(meta.name))
    body["labels"] = {**body["labels"], **LABEL}
    shown = dashboard(meta.namespace, meta.name)
    return {
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": body,
        "data": {
            f"contextstore-{meta.namespace}-{meta.name}.json": json.dumps(shown, sort_keys=True)
        },
    }


def dashboard(namespace: str = "", cluster: str = "", *, has_operator: bool = True) -> Object:
    """The dashboard of one cluster. Without names, the cluster can be chosen in the dashboard, by
    its Prometheus job. `has_operator`: whether the cluster runs on Kubernetes."""
    of_one = bool(cluster)
    digest = hashlib.sha256(f"{namespace}/{cluster}".encode()).hexdigest()[:12]
    rows = ROWS_OF_OPERATOR if has_operator else ROWS
    return {
        "uid": f"contextstore-{digest if of_one else 'overview'}",
        "title": f"Context Store {namespace}/{cluster}" if of_one else "Context Store",
        "tags": ["contextstore"],
        "schemaVersion": 39,
        "editable": True,
        "graphTooltip": 1,
        "refresh": "30s",
        "time": {"from": "now-1h", "to": "now"},
        "templating": {"list": _variables(namespace, cluster)},
        "panels": list(_panels(rows, OF_CLUSTER if of_one else OF_JOB)),
    }


def _variables(namespace: str, cluster: str) -> list[Object]:
    source = {
        "name": "datasource",
        "label": "Data source",
        "type": "datasource",
        "query": "prometheus",
    }
    if not cluster:
        return [source, _choice("job", "Cluster", "label_values(contextstore_ready, job)")]
    fixed = (("namespace", namespace), ("cluster", cluster))
    return [
        source,
        *({"name": name, "type": "constant", "query": value, "hide": 2} for name, value in fixed),
    ]


def _choice(name: str, label: str, query: str) -> Object:
    return {
        "name": name, "label": label, "type": "query", "datasource": SOURCE,
        "query": {"query": query, "refId": name},
        "refresh": 2, "sort": 1,
    }  # fmt: skip


def _panels(rows: Sequence[tuple[str, tuple[Graph, ...]]], of: str) -> Iterator[Object]:
    number, top = 0, 0
    for title, graphs in rows:
        number += 1
        yield {
            "id": number,
            "type": "row",
            "title": title,
            "collapsed": False,
            "panels": [],
            "gridPos": _grid_position(top, 0, COLUMNS, 1),
        }
        top += 1
        for at, width, height, graph in _arranged(graphs):
            number += 1
            yield {
                **_panel(graph, of),
                "id": number,
                "gridPos": _grid_position(top + at[1], at[0], width, height),
            }
        top += sum(1 for _ in range(0, len(graphs), _in_a_row(graphs))) * (
            STAT_HEIGHT if graphs[0].is_stat else PANEL_HEIGHT
        )


def _in_a_row(graphs: Sequence[Graph]) -> int:
    return len(graphs) if graphs[0].is_stat else 2


def _arranged(graphs: Sequence[Graph]) -> Iterator[tuple[tuple[int, int], int, int, Graph]]:
    many = _in_a_row(graphs)
    width, height = COLUMNS // many, STAT_HEIGHT if graphs[0].is_stat else PANEL_HEIGHT
    for index, graph in enumerate(graphs):
        yield ((index % many) * width, (index // many) * height), width, height, graph


def _grid_position(top: int, left: int, width: int, height: int) -> Object:
    return {"x": left, "y": top, "w": width, "h": height}


def _panel(graph: Graph, of: str) -> Object:
    targets = [
        {
            "refId": chr(ord("A") + index),
            "datasource": SOURCE,
            "expr": expression.replace(OF, of),
            "legendFormat": legend or "__auto",
        }
        for index, (expression, legend) in enumerate(graph.queries)
    ]
    # In Grafana, a threshold includes its value.
    steps: list[dict[str, Any]] = [{"color": "green", "value": None}]
    if graph.red_from is not None:
        steps.append({"color": "red", "value": graph.red_from})
    if graph.red_below is not None:
        steps = [{"color": "red", "value": None}, {"color": "green", "value": graph.red_below}]
    is_marked = graph.red_from is not None or graph.red_below is not None
    return {
        "type": "stat" if graph.is_stat else "timeseries",
        **(
            {"options": {"colorMode": "background" if is_marked else "none"}}
            if graph.is_stat
            else {}
        ),
        "title": graph.title,
        "description": graph.description,
        "datasource": SOURCE,
        "targets": targets,
        "fieldConfig": {
            "defaults": {
                "unit": graph.unit,
                "min": 0,
                "thresholds": {"mode": "absolute", "steps": steps},
                **_colors(graph, is_marked),
            },
            "overrides": [],
        },
    }


def _colors(graph: Graph, is_marked: bool) -> Object:
    """A stat gets a colored background, a graph a colored area, where values can be bad."""
    if not is_marked:
        return {}
    if graph.is_stat:
        return {"color": {"mode": "thresholds"}}
    return {"custom": {"thresholdsStyle": {"mode": "area"}}}
