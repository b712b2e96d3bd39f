"""The conditions of a node, by name.

The same names are in `contextstore cluster status --json`, in the log events `condition_began` and
`condition_ended`, and in the label `condition` of the metric `contextstore_node_condition`, on
which the alerts depend.
"""

from enum import StrEnum
from typing import NamedTuple


class NodeCondition(StrEnum):
    """What is wrong with a node, the worst first."""

    DATA_LOST = "data_lost"
    """A node of this name has joined with an empty data directory. The old member is gone."""
    RESTARTING = "restarting"
    """It has ended several times within minutes without being stopped."""
    FAILED = "failed"
    """It has ended because of an error that it could still report."""
    SECRET_MISMATCH = "secret_mismatch"
    """It does not have the cluster's secret."""
    STALLED = "stalled"
    """It does not respond although its machine does, or it stands still again and again."""
    UNREACHABLE = "unreachable"
    """It cannot be reached."""
    PARTITIONED = "partitioned"
    """It cannot reach a node that others reach."""
    REPLICA_DIVERGED = "replica_diverged"
    """A replica has another state than those on the other nodes."""
    DATA_CORRUPT = "data_corrupt"
    """Files of a replica are damaged, and it has not been replaced yet."""
    REPLICA_STOPPED = "replica_stopped"
    """A replica has stopped because of a fault."""
    FILE_CORRUPT = "file_corrupt"
    """It has found that the content of a message's file is wrong or lost, and has no other copy."""
    DISK_FULL = "disk_full"
    DISK_LOW = "disk_low"
    """Its disk is nearly full."""
    DISK_SLOW = "disk_slow"
    OVERLOADED = "overloaded"
    """It refuses requests because a limit was reached."""
    CLOCK_SKEW = "clock_skew"
    """Its clock differs from those of most nodes."""
    FUTURE_TIMESTAMPS = "future_timestamps"
    """A shard has a time that its clock has not reached yet."""
    CERTIFICATE_EXPIRING = "certificate_expiring"
    """Its certificate expires soon or has expired."""
    MACHINE_MAJORITY = "machine_majority"
    """With other nodes of its machine, it holds a majority of a shard's replicas."""


ABSENT = frozenset(
    (
        NodeCondition.DATA_LOST,
        NodeCondition.RESTARTING,
        NodeCondition.FAILED,
        NodeCondition.SECRET_MISMATCH,
        NodeCondition.STALLED,
        NodeCondition.UNREACHABLE,
    )
)
"""Conditions of a node that may not respond."""

MISSING = frozenset(
    (
        *ABSENT,
        NodeCondition.PARTITIONED,
        NodeCondition.REPLICA_DIVERGED,
        NodeCondition.DATA_CORRUPT,
        NodeCondition.REPLICA_STOPPED,
        NodeCondition.DISK_FULL,
    )
)
"""Conditions that explain why shards are under-replicated."""

RUNBOOK = {
    NodeCondition.DATA_LOST: "a-node-has-lost-its-data",
    NodeCondition.RESTARTING: "a-node-keeps-restarting",
    NodeCondition.FAILED: "a-node-has-failed",
    NodeCondition.SECRET_MISMATCH: "a-node-has-another-secret",
    NodeCondition.STALLED: "a-node-is-stalled",
    NodeCondition.UNREACHABLE: "a-node-is-unreachable",
    NodeCondition.PARTITIONED: "nodes-cannot-reach-each-other",
    NodeCondition.REPLICA_DIVERGED: "replicas-have-diverged",
    NodeCondition.DATA_CORRUPT: "data-is-corrupt",
    NodeCondition.REPLICA_STOPPED: "a-replica-has-stopped",
    NodeCondition.FILE_CORRUPT: "a-file-is-corrupt",
    NodeCondition.DISK_FULL: "a-disk-is-full",
    NodeCondition.DISK_LOW: "a-disk-is-nearly-full",
    NodeCondition.DISK_SLOW: "a-disk-is-slow",
    NodeCondition.OVERLOADED: "a-node-is-overloaded",
    NodeCondition.CLOCK_SKEW: "a-clock-is-skewed",
    NodeCondition.FUTURE_TIMESTAMPS: "timestamps-are-in-the-future",
    NodeCondition.CERTIFICATE_EXPIRING: "a-certificate-expires-soon",
    NodeCondition.MACHINE_MAJORITY: "one-machine-holds-a-majority",
}
"""The section of the runbook for each condition. Every node serves the page at `/runbook`."""

QUORUM_LOST, RESTORING, UNDER_REPLICATED = (
    "shards-have-lost-their-quorum",
    "a-restore-is-not-complete",
    "shards-are-under-replicated",
)
"""Sections for conditions that belong to no single node."""


class Readiness(NamedTuple):
    """Whether a node serves, and the reason as a sentence if it does not."""

    is_ready: bool
    reason: str
