"""Each alert for Prometheus fires for its condition, and no other alert does."""

import subprocess
from pathlib import Path
from typing import Any

import yaml  # type: ignore[import-untyped]

from context_node.health.conditions import NodeCondition
from support.nodes.prometheus import ALERTS, program, rules

WELL = {
    "ready": 1,
    "corruptions_total": 0,
    "nodes_unreachable": 0,
    "shards_leaderless": 0,
    "shards_under_replicated": 0,
    "archive_healthy": 1,
    "archive_late": 0,
    "compactor_endpoints_paused": 0,
}
"""Metrics of a node without conditions."""

UNREACHABLE = {"nodes_unreachable": 1, "shards_under_replicated": 32}

CONDITIONS: dict[str, tuple[dict[str, int], tuple[str, ...]]] = {
    "": ({}, ()),
    "NodeDataLost": (UNREACHABLE, (NodeCondition.DATA_LOST,)),
    "NodeRestarting": ({}, (NodeCondition.RESTARTING,)),
    "NodeFailed": (UNREACHABLE, (NodeCondition.FAILED,)),
    "NodeSecretMismatch": (UNREACHABLE, (NodeCondition.SECRET_MISMATCH,)),
    "NodeStalled": (UNREACHABLE, (NodeCondition.STALLED,)),
    "NodeUnreachable": (UNREACHABLE, (NodeCondition.UNREACHABLE,)),
    "NodePartitioned": ({"shards_under_replicated": 3}, (NodeCondition.PARTITIONED,)),
    "ReplicaStopped": ({"shards_under_replicated": 1}, (NodeCondition.REPLICA_STOPPED,)),
    "ReplicaDiverged": ({"shards_under_replicated": 1}, (NodeCondition.REPLICA_DIVERGED,)),
    "DataCorrupt": ({"shards_under_replicated": 1}, (NodeCondition.DATA_CORRUPT,)),
    "CorruptionFound": ({"corruptions_total": 1}, ()),
    "DiskFull": ({}, (NodeCondition.DISK_FULL,)),
    "DiskLow": ({}, (NodeCondition.DISK_LOW,)),
    "DiskSlow": ({}, (NodeCondition.DISK_SLOW,)),
    "NodeOverloaded": ({}, (NodeCondition.OVERLOADED,)),
    "MachineMajority": ({}, (NodeCondition.MACHINE_MAJORITY,)),
    "ClockSkew": ({}, (NodeCondition.CLOCK_SKEW,)),
    "CertificateExpiring": ({}, (NodeCondition.CERTIFICATE_EXPIRING,)),
    "ShardsLeaderless": ({"shards_leaderless": 32, **UNREACHABLE}, (NodeCondition.UNREACHABLE,)),
    "ShardsUnderReplicated": ({"shards_under_replicated": 3}, (NodeCondition.COMPACTOR_PAUSED,)),
    "NodeNotReady": ({"ready": 0}, ()),
    "ArchiveNotHealthy": ({"archive_healthy": 0}, ()),
    "ArchiveLate": ({"archive_late": 1}, ()),
    "CompactorPaused": ({"compactor_endpoints_paused": 2}, ()),
}
"""By alert: the metrics of node n1 that differ from `WELL`, and the conditions of n2 that n1
sees."""


def story(alert: str, changes: dict[str, int], seen: tuple[str, ...]) -> dict[str, Any]:
    """Half an hour with a condition, for `promtool test rules`."""
    of = 'job="contextstore",instance="n1:4000"'
    series = {f"contextstore_{name}{{{of}}}": value for name, value in {**WELL, **changes}.items()}
    for condition in seen:
        series[f'contextstore_node_condition{{{of},node="n2",condition="{condition}"}}'] = 1
    return {
        "name": alert or "everything is well",
        "interval": "1m",
        "input_series": [
            {"series": name, "values": f"{value}x40"} for name, value in series.items()
        ],
        "alert_rule_test": [
            {
                "eval_time": "30m",
                "alertname": rule["alert"],
                "exp_alerts": [expected(rule, changes, bool(seen))]
                if rule["alert"] == f"ContextStore{alert}"
                else [],
            }
            for rule in rules()
        ],
    }


def isolated() -> dict[str, Any]:
    """As if n2 were unreachable, but it runs and takes all others for dead."""
    of = 'job="contextstore",instance="n2:4000"'
    seen = {
        f"contextstore_shards_leaderless{{{of}}}": 32,
        f'contextstore_node_condition{{{of},node="n1",condition="unreachable"}}': 1,
        f'contextstore_node_condition{{{of},node="n3",condition="unreachable"}}': 1,
    }
    made = story("NodeUnreachable", *CONDITIONS["NodeUnreachable"])
    more = [{"series": name, "values": f"{value}x40"} for name, value in seen.items()]
    return {**made, "name": "n2 is isolated", "input_series": [*made["input_series"], *more]}


def expected(rule: dict[str, Any], changes: dict[str, int], has_node: bool) -> dict[str, Any]:
    labels = {**rule["labels"], "job": "contextstore"}
    if "$labels.node" in rule["annotations"]["summary"]:
        labels["node"] = "n2"
    if rule["alert"] in ("ContextStoreNodeNotReady", "ContextStoreCorruptionFound"):
        labels["instance"] = "n1:4000"
    summary = rule["annotations"]["summary"].replace("{{ $labels.node }}", "n2")
    summary = summary.replace("{{ $labels.instance }}", "n1:4000")
    summary = summary.replace("{{ $value }}", str(next(iter(changes.values()), "")))
    return {"exp_labels": labels, "exp_annotations": {**rule["annotations"], "summary": summary}}


def test_each_alert_fires_in_its_condition_and_only_there(tmp_path: Path) -> None:
    known = {rule["alert"].removeprefix("ContextStore") for rule in rules()}
    assert known == {*CONDITIONS} - {""} | {"Down"}
    down = {
        "name": "no node responds",
        "interval": "1m",
        "alert_rule_test": [
            {
                "eval_time": "30m",
                "alertname": rule["alert"],
                "exp_alerts": [
                    {"exp_labels": rule["labels"], "exp_annotations": rule["annotations"]}
                ]
                if rule["alert"] == "ContextStoreDown"
                else [],
            }
            for rule in rules()
        ],
    }
    stories = [*(story(alert, *case) for alert, case in CONDITIONS.items()), isolated()]
    file = tmp_path / "tests.yml"
    file.write_text(
        yaml.safe_dump(
            {"rule_files": [str(ALERTS)], "evaluation_interval": "1m", "tests": [*stories, down]}
        )
    )
    done = subprocess.run(
        [program("promtool"), "test", "rules", str(file)],
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr
