"""Data types for planning where replicas go: the current state of a cluster, and the possible
changes, such as adding a replica or transferring leadership."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class NodeInfo:
    """The facts about a node that decide whether it may hold replicas and lead shards."""

    number: int
    zone: str = ""
    alive: bool = True
    cordoned: bool = False
    """Whether the node is barred from new replicas and from leadership. Its existing replicas may
    stay."""
    draining: bool = False
    """Whether all replicas must move off the node."""
    name: str = ""
    """The node's name, which the planner uses only in its explanations for users."""
    machine: str = ""
    """The machine that the node runs on. If empty, the node is assumed to have a machine of its
    own."""


@dataclass(frozen=True, slots=True)
class ReplicaInfo:
    """A replica of a shard."""

    replica_id: int
    node: int
    is_voter: bool
    is_caught_up: bool
    """Whether the replica is up to date, so that it may be promoted or become the leader."""
    is_broken: bool = False
    """Whether the replica is missing from its node, or corrupt."""


@dataclass(frozen=True, slots=True)
class ShardInfo:
    """A shard and its replicas."""

    shard: int
    leader: int | None
    """The number of the node that leads the shard, or None if it has no leader."""
    replicas: tuple[ReplicaInfo, ...]
    is_joint: bool = False
    """Whether the shard is in joint consensus, in the middle of a membership change."""


@dataclass(frozen=True, slots=True)
class ClusterInfo:
    """A cluster's nodes and shards, as the input for planning where replicas and leaders go."""

    nodes: tuple[NodeInfo, ...]
    """The cluster's nodes. The planner treats any unlisted node as dead, and moves its replicas
    elsewhere."""
    shards: tuple[ShardInfo, ...]
    replication_factor: int
    system_shard: int
    """The id of the special shard that stores the member list and the named policies. Every node
    has a replica of it, but only a few of them vote."""


@dataclass(frozen=True, slots=True)
class AddLearner:
    """A planned change that adds a non-voting replica (a learner) of a shard on a node."""

    shard: int
    node: int


@dataclass(frozen=True, slots=True)
class Promote:
    """A planned change to which replicas of a shard vote in Raft. It can turn non-voting replicas
    into voters, remove voters, or both."""

    shard: int
    replica_ids: tuple[int, ...]
    """The ids of the non-voting replicas that become voters in this change."""
    removes: tuple[int, ...]
    """The ids of the voting replicas that this Raft membership change removes from the shard."""


@dataclass(frozen=True, slots=True)
class Remove:
    """A planned step that removes a non-voting replica from a shard. For voting replicas, see
    `Promote`, which both adds and removes voters."""

    shard: int
    replica_id: int


@dataclass(frozen=True, slots=True)
class TransferLeader:
    """A planned change that makes the node `to_node` the leader of a shard."""

    shard: int
    to_node: int


Step = AddLearner | Promote | Remove | TransferLeader


@dataclass(frozen=True, slots=True)
class PlacementPlan:
    """The next changes to make to a cluster's replicas and leaders, and the work that remains."""

    steps: tuple[Step, ...]
    """The changes to replicas and leaders that are safe now. The caller may make all or some of
    them, in any order."""
    moves_left: int
    """How many replicas still have to be created or promoted to voters before the cluster is
    balanced. This includes moves that are under way, but not transfers of leadership."""
    blocked: tuple[str, ...]
    """Messages for users that explain why some replicas cannot be added or moved now."""
