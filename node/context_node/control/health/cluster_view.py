"""The responses of the admin API that describe a cluster: `GET /v1/cluster` and the routes below
it.

Nodes and administrators may have different versions. So a new field needs a default, and readers
ignore unknown fields. The docstrings are the descriptions in the OpenAPI document.

A view also decides when the replicas of unreachable nodes are copied to other nodes. A lost node is
planned as if it were draining. Nothing is stored, so a node that returns gets replicas again like a
new one.
"""

import hashlib

import msgspec
from msgspec.structs import replace

from context_node.control.health.conditions import NodeCondition
from context_node.control.health.services import ServiceView
from context_node.control.placement.machines import can_replace
from context_node.control.placement.model import ClusterInfo, NodeInfo, ReplicaInfo, ShardInfo


class ReplicaView(msgspec.Struct, frozen=True):
    """One replica of a shard, as the shard's leader sees it. Without a leader, `match_index` is 0
    and `is_caught_up` is false. `is_missing`: its node is ready but does not have the replica.
    `is_corrupt`: its database is damaged. Both kinds are replaced."""

    replica_id: int
    node: int
    is_voter: bool
    is_caught_up: bool
    match_index: int
    is_missing: bool = False
    is_corrupt: bool = False

    @property
    def is_broken(self) -> bool:
        """Whether the replica is missing or corrupt, and so must be replaced."""
        return self.is_missing or self.is_corrupt


class ShardView(msgspec.Struct, frozen=True):
    """One shard. `leader` is the number of the node that leads it, or null. `lag` is the number of
    log entries that the slowest voter is behind."""

    shard: int
    is_system: bool
    leader: int | None
    term: int
    applied: int
    is_joint: bool
    lag: int
    replicas: list[ReplicaView]


class ArchiveView(msgspec.Struct, frozen=True):
    """The lag of the archive, of one node or of all nodes together: pending messages, their bytes
    and the age of the oldest in seconds, for the shards that the node leads. `is_late`: more than
    `archive_lag_warn_bytes` are pending."""

    is_late: bool
    lag_messages: int
    lag_bytes: int
    lag_s: float


class BackupView(msgspec.Struct, frozen=True):
    """A complete backup. It has all writes that were acknowledged before `started_at`. `bytes` is
    its size in the destination."""

    name: str
    started_at: str
    finished_at: str
    contexts: int
    messages: int
    bytes: int


class NodeView(msgspec.Struct, frozen=True):
    """One node. `is_alive`: it responded to this request. `revision`: the newest revision of
    commands that it understands. `has_slow_disk`: it hands over its leaderships and gets no new
    ones. `archive` is null if the node has none or does not report it. `secrets`: the names of the
    cluster secrets that it accepts, the newest first; two while the secret is being changed.
    `conditions`: what is wrong with it, by name (docs/operating/troubleshooting.md). `reason`: why
    it is not ready or cannot be reached. `certificate_expires_at`: when the first of its
    certificates expires. `machine`: its setting of that name. `unreachable_s`: for how long no node
    has reached it, without the time in which the system group had no leader. `services`: the
    outside services that it has, of `files`, `archive`, `embeddings` and `summaries`."""

    number: int
    name: str
    zone: str
    peer_address: str
    client_url: str
    is_alive: bool
    is_ready: bool
    version: str
    revision: int
    has_slow_disk: bool
    cordoned: bool
    draining: bool
    replicas: int
    leaders: int
    archive: ArchiveView | None = None
    secrets: tuple[str, ...] = ()
    conditions: tuple[str, ...] = ()
    reason: str = ""
    disk_free_bytes: int | None = None
    disk_size_bytes: int | None = None
    certificate_expires_at: str | None = None
    machine: str = ""
    unreachable_s: float = 0.0
    services: dict[str, ServiceView] = {}


class ClusterView(msgspec.Struct, frozen=True):
    """The whole cluster. `node` is the number of the node that responded. `feature_level` is the
    newest revision of commands that the cluster uses. `archive` covers all nodes together.
    `headline` says whether the cluster serves, and what is wrong. `runbook`: the sections of the
    page `/runbook` that help, the worst condition first. `last_backup` is null if there was
    none. `is_restoring`: the restore of a backup has begun and is not complete, so requests for
    contexts get 503. `services` has the worst state that a node reports of each outside service."""

    cluster_id: str
    node: int
    epoch: int
    feature_level: int
    replication_factor: int
    shards_total: int
    shards_healthy: int
    shards_leaderless: int
    shards_under_replicated: int
    nodes: list[NodeView]
    shards: list[ShardView]
    archive: ArchiveView | None = None
    headline: str = ""
    runbook: tuple[str, ...] = ()
    last_backup: BackupView | None = None
    is_restoring: bool = False
    services: dict[str, ServiceView] = {}

    def node_name(self, number: int) -> str:
        """Return a node's name, or `node NUMBER` if it has left the cluster."""
        return next((node.name for node in self.nodes if node.number == number), f"node {number}")


class SelfView(msgspec.Struct, frozen=True):
    """The node that responded. `state` is `starting`, `waiting` (it waits to join or start a
    cluster) or `member`. Without a cluster, `number` is 0 and `cluster_id` is empty. `reason` says
    why the node is not ready. `configured_cluster_id` is its setting `cluster_id`, or empty."""

    name: str
    number: int
    store: str
    cluster_id: str
    state: str
    replicas: int
    is_ready: bool
    reason: str
    version: str
    configured_cluster_id: str = ""
    archive: ArchiveView | None = None
    services: dict[str, ServiceView] = {}


class NodePolicies(msgspec.Struct, frozen=True):
    """The named policies that the replicas of a node have. `policies` maps each name to the lowest
    generation among the node's shards; 0 if a shard lacks the policy. `is_alive`: the node
    responded."""

    node: int
    name: str
    is_alive: bool
    replicas: int
    policies: dict[str, int]
    errors: dict[str, str] = {}
    """The error of each policy whose last model or webhook call on this node failed, by policy
    name."""


class ReplicaDigest(msgspec.Struct, frozen=True):
    """The hash of one replica's state as 64 hexadecimal digits; null if the node did not respond in
    time."""

    node: int
    digest: str | None


class ShardComparison(msgspec.Struct, frozen=True):
    """The replicas of a shard, compared at log index `index`. `is_equal`: all replicas that
    responded have the same state."""

    shard: int
    index: int
    is_equal: bool
    replicas: list[ReplicaDigest]


def cluster_info(view: ClusterView) -> ClusterInfo:
    """Convert a view of the cluster to the placement planner's input. A node with a slow or full
    disk, or a skewed clock, counts as cordoned."""
    unfit = {NodeCondition.DISK_FULL, NodeCondition.CLOCK_SKEW}
    return ClusterInfo(
        nodes=tuple(
            NodeInfo(
                node.number,
                node.zone,
                node.is_alive,
                node.cordoned or node.has_slow_disk or not unfit.isdisjoint(node.conditions),
                node.draining,
                node.name,
                node.machine,
            )
            for node in view.nodes
        ),
        shards=tuple(
            ShardInfo(
                shard.shard,
                shard.leader,
                tuple(
                    ReplicaInfo(
                        one.replica_id, one.node, one.is_voter, one.is_caught_up, one.is_broken
                    )
                    for one in shard.replicas
                ),
                shard.is_joint,
            )
            for shard in view.shards
        ),
        replication_factor=view.replication_factor,
        system_shard=next((shard.shard for shard in view.shards if shard.is_system), -1),
    )


def secret_name(secret: str) -> str:
    """Return a fingerprint of 8 hexadecimal digits that identifies a cluster secret without
    revealing it."""
    return hashlib.blake2b(secret.encode(), digest_size=32, person=b"ctxp name").hexdigest()[:8]


def bytes_text(number: float) -> str:
    """Format a number of bytes for people, such as `1.5 GiB`."""
    for unit in ("B", "KiB", "MiB", "GiB"):
        if number < 1024:
            return f"{number:.1f} {unit}" if unit != "B" and number < 10 else f"{number:.0f} {unit}"
        number /= 1024
    return f"{number:.1f} TiB"


def lost_nodes(view: ClusterView, after_s: float) -> set[int]:
    """Return the numbers of the nodes that have been unreachable for at least `after_s`. If
    `after_s` is 0, no node counts as lost."""
    return {
        node.number
        for node in view.nodes
        if not node.is_alive and 0 < after_s <= node.unreachable_s
    }


def repaired_nodes(view: ClusterView, after_s: float) -> set[int]:
    """Return the nodes whose replicas should be replaced: those unreachable for `after_s`, provided
    that the live nodes can take all their replicas."""
    lost = lost_nodes(view, after_s)
    return lost if lost and can_replace(cluster_info(view), lost) else set()


def with_repairs(view: ClusterView, after_s: float) -> ClusterView:
    """Return the view with replaceable lost nodes marked as draining, so that the planner moves
    their replicas elsewhere."""
    lost = repaired_nodes(view, after_s)
    nodes = [replace(node, draining=True) if node.number in lost else node for node in view.nodes]
    return replace(view, nodes=nodes)
