"""Checks whether shards survive the loss of a machine, which takes down all nodes that run on it.

Each machine is in one availability zone. A node without the setting `machine` is assumed to run
alone on its machine.
"""

from collections import Counter
from collections.abc import Collection, Iterable, Sequence

from context_node.control.placement.model import ClusterInfo, NodeInfo

TOLERANT_VOTERS_MIN = 3
"""The fewest voting replicas with which a shard keeps its quorum when one of them fails."""


def machine_of(node: NodeInfo) -> str:
    """Return a string that is equal for nodes on the same machine. A node whose machine is unknown
    gets a unique string."""
    return f"machine {node.machine}" if node.machine else f"node {node.number}"


def zones_of(nodes: Collection[NodeInfo]) -> dict[int, str]:
    """Map each node's number to its availability zone. Nodes on the same machine always get the
    same zone."""
    # Nodes report different zones if their machine was relabelled between their starts. Sorting
    # makes the choice deterministic.
    zones = {machine_of(node): node.zone for node in sorted(nodes, key=lambda node: node.zone)}
    return {node.number: zones[machine_of(node)] for node in nodes}


def is_fatal(held: int, voters: int) -> bool:
    """Whether a shard with `voters` loses its majority when `held` of them fail."""
    return 2 * held >= voters


def survives_any(domains: Sequence[str]) -> bool:
    """Return whether a shard keeps its quorum when any one failure domain is lost. `domains` lists
    each voter's machine or zone."""
    return not is_fatal(max(Counter(domains).values(), default=0), len(domains))


def can_spread(domains: Iterable[str], voters: int) -> bool:
    """Return whether this many voters can be placed so that no failure domain holds a majority.
    `domains` lists each node's machine or zone."""
    return sum(min(nodes, voters // 2) for nodes in Counter(domains).values()) >= voters


def can_replace(cluster: ClusterInfo, lost: Collection[int]) -> bool:
    """Return whether the live nodes can take all replicas of the `lost` nodes, so that every shard
    keeps its number of voters and no machine gets a majority. A cluster on a single machine only
    needs enough nodes."""
    takers = [
        machine_of(node)
        for node in cluster.nodes
        if node.alive and not (node.cordoned or node.draining or node.number in lost)
    ]
    voters = max(cluster.replication_factor, TOLERANT_VOTERS_MIN)
    if len({machine_of(node) for node in cluster.nodes}) == 1:
        return len(takers) >= voters
    return can_spread(takers, voters)
