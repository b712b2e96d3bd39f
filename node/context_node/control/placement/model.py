"""The planner's input and output: the state of a cluster, and the steps that change it."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class NodeInfo:
    """A node as the planner sees it."""

    number: int
    zone: str = ""
    alive: bool = True
    cordoned: bool = False
    """Whether the node is barred from new replicas and from leadership. Its existing replicas may
    stay."""
    draining: bool = False
    """Whether all replicas must move off the node."""
    name: str = ""
    """The node's name, which is used only in messages."""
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
    """The number of the node that leads."""
    replicas: tuple[ReplicaInfo, ...]
    is_joint: bool = False
    """Whether the shard is in joint consensus, in the middle of a membership change."""


@dataclass(frozen=True, slots=True)
class ClusterInfo:
    """The state of a cluster."""

    nodes: tuple[NodeInfo, ...]
    """The cluster's nodes. A node that holds a replica but is not listed here counts as dead and
    draining."""
    shards: tuple[ShardInfo, ...]
    replication_factor: int
    system_shard: int
    """The shard that every node has: voters on a few nodes, learners on all others."""


@dataclass(frozen=True, slots=True)
class AddLearner:
    """Add a learner on a node."""

    shard: int
    node: int


@dataclass(frozen=True, slots=True)
class Promote:
    """Make learners voters and remove voters, in one joint change. One of the two may be empty."""

    shard: int
    replica_ids: tuple[int, ...]
    """The learners to promote."""
    removes: tuple[int, ...]
    """The voters to remove."""


@dataclass(frozen=True, slots=True)
class Remove:
    """Remove a learner. Only `Promote` removes voters."""

    shard: int
    replica_id: int


@dataclass(frozen=True, slots=True)
class TransferLeader:
    """Transfer the shard's leadership to its voter on a node."""

    shard: int
    to_node: int


Step = AddLearner | Promote | Remove | TransferLeader


@dataclass(frozen=True, slots=True)
class PlacementPlan:
    """The result of the planner."""

    steps: tuple[Step, ...]
    """Steps that may be taken now, all or some, in any order."""
    moves_left: int
    """How many replicas still have to be added or promoted, including those under way. Leadership
    transfers are not counted."""
    blocked: tuple[str, ...]
    """The moves that are not possible, and why: sentences for users."""
