"""The alerts for Prometheus, the same with and without Kubernetes.

Nodes name their conditions (`NodeCondition`), so most alerts only select one. Each fires in its
condition and not in others: where shards have lost their quorum, the nodes that are unreachable
need no alerts of their own.
"""

from collections.abc import Iterator
from dataclasses import dataclass

from context_node.health import conditions
from context_node.health.conditions import ABSENT, MISSING, RUNBOOK, NodeCondition

Rule = dict[str, object]

READY, DOWN, COMPACTORS = (
    "a-node-does-not-become-ready",
    "no-node-responds",
    "summaries-or-webhooks-fail",
)


@dataclass(frozen=True, slots=True)
class Alert:
    """`after` is the time for which `expression` must be true. `section` is that of the runbook."""

    name: str
    expression: str
    after: str
    severity: str
    summary: str
    section: str


CONDITION_ALERTS = {
    NodeCondition.DATA_LOST: ("NodeDataLost", "5m", "warning", "{} has lost its data."),
    NodeCondition.RESTARTING: ("NodeRestarting", "0m", "warning", "{} keeps restarting."),
    NodeCondition.FAILED: ("NodeFailed", "1m", "warning", "{} has failed."),
    NodeCondition.SECRET_MISMATCH: (
        *("NodeSecretMismatch", "1m", "warning"),
        "{} does not have the cluster's secret.",
    ),
    NodeCondition.STALLED: ("NodeStalled", "2m", "warning", "{} is stalled."),
    NodeCondition.UNREACHABLE: ("NodeUnreachable", "2m", "warning", "{} is unreachable."),
    NodeCondition.PARTITIONED: (
        "NodePartitioned",
        "2m",
        "warning",
        "{} cannot reach all other nodes.",
    ),
    NodeCondition.REPLICA_DIVERGED: (
        *("ReplicaDiverged", "0m", "critical"),
        "A replica on {} differs from the others.",
    ),
    NodeCondition.DATA_CORRUPT: (
        "DataCorrupt",
        "5m",
        "critical",
        "Corrupt data on {} is not repaired.",
    ),
    NodeCondition.REPLICA_STOPPED: (
        *("ReplicaStopped", "1m", "critical"),
        "A replica on {} stopped because of a fault.",
    ),
    NodeCondition.DISK_FULL: ("DiskFull", "1m", "critical", "The disk of {} is full."),
    NodeCondition.DISK_LOW: ("DiskLow", "5m", "warning", "The disk of {} is nearly full."),
    NodeCondition.DISK_SLOW: ("DiskSlow", "10m", "warning", "The disk of {} is slow."),
    NodeCondition.OVERLOADED: ("NodeOverloaded", "5m", "warning", "{} refuses requests."),
    NodeCondition.CLOCK_SKEW: ("ClockSkew", "2m", "warning", "The clock of {} is skewed."),
    NodeCondition.CERTIFICATE_EXPIRING: (
        *("CertificateExpiring", "5m", "warning"),
        "The certificate of {} expires soon or has expired.",
    ),
    NodeCondition.MACHINE_MAJORITY: (
        *("MachineMajority", "15m", "warning"),
        "The machine of {} holds a majority of some shards.",
    ),
}
"""Name, time, severity and summary of the alert for each condition. `COMPACTOR_PAUSED` has one for
all nodes together: they call the same endpoints."""


def alerts(of: str = "", replicas: int | None = None) -> Iterator[Alert]:
    """The alerts for the nodes that the label matchers `of` select: of one cluster, or without
    matchers of all. `replicas` is the wanted number of nodes, if known."""

    def series(metric: str, matchers: str = of) -> str:
        return f"contextstore_{metric}{{{matchers}}}" if matchers else f"contextstore_{metric}"

    # A partitioned node takes all others for dead. Where one node sees a leader, there is one.
    quorum_lost = f"min by (job) ({series('shards_leaderless')}) > 0"
    is_partitioned = f"{series('shards_leaderless')} > 0"
    missing = ",".join([*([of] if of else []), f'condition=~"{"|".join(sorted(MISSING))}"'])
    is_explained = f"max by (job) ({series('node_condition', missing)}) > 0"
    for condition, (name, after, severity, summary) in CONDITION_ALERTS.items():
        only = ",".join([*([of] if of else []), f'condition="{condition}"'])
        seen = series("node_condition", only)
        if condition in ABSENT:
            seen += f" unless on (job, instance) {is_partitioned}"
        expression = f"max by (job, node) ({seen}) > 0"
        text = summary.format("{{ $labels.node }}")
        yield Alert(name, expression, after, severity, text, RUNBOOK[condition])
    yield Alert(
        "Down",
        f"absent({series('ready')})",
        "1m",
        "critical",
        "No node responds.",
        DOWN,
    )
    yield Alert(
        "ShardsLeaderless",
        quorum_lost,
        "1m",
        "critical",
        "{{ $value }} shards take no writes, because most of their replicas are unreachable.",
        conditions.QUORUM_LOST,
    )
    yield Alert(
        "ShardsUnderReplicated",
        f"max by (job) ({series('shards_under_replicated')}) > 0 unless on (job) {is_explained}",
        "15m",
        "warning",
        "{{ $value }} shards are under-replicated, though all nodes are reachable.",
        conditions.UNDER_REPLICATED,
    )
    yield Alert(
        "NodeNotReady",
        f"{series('ready')} == 0 unless on (job) {is_explained}"
        if replicas is None
        # A pod that never started has no series at all.
        else f"(sum({series('ready')}) or vector(0)) < {replicas}",
        "15m",
        "warning",
        "A node does not become ready.",
        READY,
    )
    # Not `increase`: a new pod that finds corruption at its start has never reported 0.
    found = series("corruptions_total")
    yield Alert(
        "CorruptionFound",
        f"{found} > 0 unless {found} == {found} offset 1h",
        "0m",
        "warning",
        "{{ $labels.instance }} has found corrupt data. Its disk may be failing.",
        RUNBOOK[NodeCondition.DATA_CORRUPT],
    )
    yield Alert(
        "ArchiveNotHealthy",
        f"min by (job) ({series('archive_healthy')}) == 0",
        "10m",
        "warning",
        "History is not copied to Postgres and accumulates on the nodes' disks.",
        conditions.ARCHIVE,
    )
    yield Alert(
        "ArchiveLate",
        f"max by (job) ({series('archive_late')}) == 1",
        "1m",
        "critical",
        "More than archive_lag_warn_bytes of history wait for Postgres and fill the disks.",
        conditions.ARCHIVE,
    )
    yield Alert(
        "CompactorPaused",
        f"max by (job) ({series('compactor_endpoints_paused')}) > 0",
        "10m",
        "warning",
        "Summaries or webhooks keep failing: windows lose their oldest turns instead.",
        COMPACTORS,
    )


def rules(runbook: str, of: str = "", replicas: int | None = None) -> list[Rule]:
    """The alerts as rules of Prometheus. `runbook` is the URL of a node's runbook."""
    return [
        {
            "alert": f"ContextStore{alert.name}",
            "expr": alert.expression,
            "for": alert.after,
            "labels": {"severity": alert.severity},
            "annotations": {
                "summary": alert.summary,
                "runbook_url": f"{runbook}#{alert.section}",
            },
        }
        for alert in alerts(of, replicas)
    ]
