"""The names of the health problems (conditions) that a node can have, such as `disk_full`.

The names appear in `contextstore cluster status --json`, in the log events `condition_began` and
`condition_ended`, and in the metric `contextstore_node_condition`, on which the alerts depend.
"""

from enum import StrEnum
from typing import NamedTuple


class NodeCondition(StrEnum):
    """The health problems that a node can have, listed from most to least severe."""

    DATA_LOST = "data_lost"
    """The node has lost its data: a node with the same name but an empty data directory has joined
    in its place."""
    RESTARTING = "restarting"
    """The node has crashed several times within minutes."""
    FAILED = "failed"
    """The node reported a fatal error to the other nodes and exited."""
    SECRET_MISMATCH = "secret_mismatch"
    """The node does not have the cluster's secret."""
    STALLED = "stalled"
    """The node does not respond although its machine does, or it freezes repeatedly."""
    UNREACHABLE = "unreachable"
    """The node cannot be reached."""
    PARTITIONED = "partitioned"
    """The node cannot reach a peer that other nodes can reach."""
    REPLICA_DIVERGED = "replica_diverged"
    """The state of a replica on this node differs from the shard's other replicas."""
    DATA_CORRUPT = "data_corrupt"
    """One of the node's replicas has damaged files, and has not been replaced yet."""
    REPLICA_STOPPED = "replica_stopped"
    """One of the node's replicas has stopped running because of an error."""
    FILE_CORRUPT = "file_corrupt"
    """The node has found that a file attached to a message is corrupt or lost, and has no other
    copy."""
    DISK_FULL = "disk_full"
    DISK_LOW = "disk_low"
    """The node's disk is nearly full."""
    DISK_SLOW = "disk_slow"
    OVERLOADED = "overloaded"
    """The node rejects requests because it has reached a limit."""
    CLOCK_SKEW = "clock_skew"
    """The node's clock differs from the clocks of most other nodes."""
    FUTURE_TIMESTAMPS = "future_timestamps"
    """A shard on this node holds a timestamp that lies in the future, according to the node's
    clock."""
    CERTIFICATE_EXPIRING = "certificate_expiring"
    """The node's certificate expires soon or has expired."""
    MACHINE_MAJORITY = "machine_majority"
    """The node's machine holds a majority of a shard's replicas, so losing the machine would stop
    that shard."""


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
"""The health problems that may keep a node from responding at all."""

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
"""The health problems of a node that can leave shards with too few working replicas."""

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
"""Maps each health problem of a node to its section in the troubleshooting guide, which every node
serves at `/runbook`."""

QUORUM_LOST, RESTORING, UNDER_REPLICATED = (
    "shards-have-lost-their-quorum",
    "a-restore-is-not-complete",
    "shards-are-under-replicated",
)
"""The anchors of the troubleshooting guide's sections on problems that affect the whole cluster
rather than one node."""


class Readiness(NamedTuple):
    """Whether a node is ready to serve requests and, if it is not, a sentence that says why."""

    is_ready: bool
    reason: str
