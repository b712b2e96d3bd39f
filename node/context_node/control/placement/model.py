"""The planner's input and output: the state of a cluster, and the steps that change it."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class NodeInfo:
    """A node as the planner sees it."""

    number: int
    zone: str = ""
    alive: bool = True
    cordoned: bool = False
    """It gets no new replicas and no leaders; its replicas may stay."""
    draining: bool = False
    """All its replicas must move away."""
    name: str = ""
    """For people."""
    machine: str = ""
    """The machine that it runs on; empty if it shares it with no other node."""


@dataclass(frozen=True, slots=True)
class ReplicaInfo:
    """A replica of a shard."""

    replica_id: int
    node: int
    is_voter: bool
    is_caught_up: bool
    """Whether a learner may be promoted and a voter may lead."""
    is_broken: bool = False
    """Whether its node has lost it or found it corrupt."""


@dataclass(frozen=True, slots=True)
class ShardInfo:
    """A shard and its replicas."""

    shard: int
    leader: int | None
    """The number of the node that leads."""
    replicas: tuple[ReplicaInfo, ...]
    is_joint: bool = False
    """Whether a change of its members is under way."""


@dataclass(frozen=True, slots=True)
class ClusterInfo:
    """The state of a cluster."""

    nodes: tuple[NodeInfo, ...]
    """A replica on a node that is not listed counts as dead and draining."""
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
    """Number of replicas that still have to be added or promoted, including those under way.
    Without leaders."""
    blocked: tuple[str, ...]
    """The moves that are not possible, and why: sentences for users."""
