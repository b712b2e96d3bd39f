"""The bodies of the admin API."""

from typing import Annotated

import msgspec
from msgspec import Meta

from context_node.health.cluster_view import NodePolicies

Epoch = Annotated[
    int, Meta(ge=0, le=2**62, description="Epoch of the administrator; 0 disables the check.")
]
NodeNumber = Annotated[int, Meta(ge=1, le=2**22)]
ReplicaId = Annotated[int, Meta(ge=1, le=2**62)]
Count = Annotated[int, Meta(ge=0, le=2**53)]
Time = Annotated[int, Meta(ge=0, le=2**45)]


class BeginBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The id of the new cluster: 32 hexadecimal digits, unique for each cluster."""

    cluster_id: Annotated[str, Meta(pattern="^[0-9a-f]{32}$")]


class BackupBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A complete backup. Times are Unix milliseconds."""

    name: Annotated[str, Meta(pattern="^[A-Za-z0-9._-]{1,256}$")]
    started_at_ms: Time
    finished_at_ms: Time
    contexts: Count
    messages: Count
    bytes: Count


class NodePoliciesResponse(msgspec.Struct, frozen=True):
    """For each node, the generation of each named policy that its replicas apply."""

    nodes: list[NodePolicies]


class ClusterBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Changes to the cluster. Omitted fields keep their values. `replication_factor` is odd.
    `feature_level` can only increase, and every node must support it."""

    replication_factor: Annotated[int, Meta(ge=1, le=9)] | None = None
    feature_level: Annotated[int, Meta(ge=1, le=1_000_000)] | None = None
    epoch: Epoch = 0


class NodeBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Changes to a node. Omitted fields keep their values. A removed node cannot return with the
    same number."""

    cordoned: bool | None = None
    draining: bool | None = None
    removed: bool | None = None
    epoch: Epoch = 0


class LearnerBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    node: NodeNumber
    epoch: Epoch = 0


class MembersBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Replica ids: `promote` turns learners into voters, `remove` removes replicas."""

    promote: Annotated[list[ReplicaId], Meta(max_length=9)] = []
    remove: Annotated[list[ReplicaId], Meta(max_length=9)] = []
    epoch: Epoch = 0


class LeaderBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    node: NodeNumber
    epoch: Epoch = 0
