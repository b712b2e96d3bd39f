"""Defines how shards and replicas are numbered, and the error raised when a request reaches a node
that is not its shard's leader."""

from typing import Any

from context_node.state.api.errors import Unavailable

SYSTEM_SHARD = 65_535
"""The shard number of the *system group*, the Raft group that stores cluster-wide state such as the
member list. The shards that hold contexts are numbered from 0."""


NOT_LED = "This node does not lead that shard now; try again shortly."

NODE_SHIFT = 40
"""A replica's id is `node_number << NODE_SHIFT | random_bits`, so the id shows which node holds the
replica. Node numbers are never reused, so an id never reappears on another disk."""


def replica_id_on(node: int, random_bytes: bytes) -> int:
    """Build the id for a new replica on `node`, by combining the node's number with five random
    bytes."""
    return node << NODE_SHIFT | max(1, int.from_bytes(random_bytes[:5], "big"))


def host_node(replica_id: int) -> int:
    """The number of the node that holds a replica."""
    return replica_id >> NODE_SHIFT


class NotShardLeader(Unavailable):
    """Raised when a request reaches a node that is not its shard's leader. The request had no
    effect, so it can be retried on another node at once.

    Nodes send each other this error with the code `not_here`. To API clients it looks like any
    other `Unavailable` error.
    """

    def __init__(self, message: str = NOT_LED, *, leader: int = 0, **details: Any) -> None:
        """Create the error. `leader` is the number of the node that is believed to lead the shard,
        or 0 if that is unknown."""
        super().__init__(message, retry_after_s=1, **details)
        self.leader = leader
