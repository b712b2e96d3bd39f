"""Ids of shards and replicas, and the error of a node that does not lead a shard."""

from typing import Any

from context_node.state.api.errors import Unavailable

SYSTEM_SHARD = 65_535
"""The shard number of the *system group*, the Raft group that stores cluster-wide state such as the
member list. The shards that hold contexts are numbered from 0."""


NOT_LED = "This node does not lead that shard now; try again shortly."

NODE_SHIFT = 40
"""Bit position of the node number in a replica id; the lower bits are random. Node numbers are
never reused, so an id shows where its replica is and never reappears on another disk."""


def replica_id_on(node: int, random_bytes: bytes) -> int:
    """Create a replica id for a node from the first five of `random_bytes`."""
    return node << NODE_SHIFT | max(1, int.from_bytes(random_bytes[:5], "big"))


def host_node(replica_id: int) -> int:
    """The number of the node that holds a replica."""
    return replica_id >> NODE_SHIFT


class NotShardLeader(Unavailable):
    """The node does not lead the shard. It did nothing, so another node may be asked at once.

    Between nodes the error is called `not_here` (`rpc`). Clients see the code of `Unavailable`.
    """

    def __init__(self, message: str = NOT_LED, *, leader: int = 0, **details: Any) -> None:
        """`leader`: the number of the shard's leader, as far as this node knows; otherwise 0."""
        super().__init__(message, retry_after_s=1, **details)
        self.leader = leader
