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
    """Return a key for grouping nodes by the machine that they run on. A node whose machine is
    unknown gets a key of its own."""
    return f"machine {node.machine}" if node.machine else f"node {node.number}"


def zones_of(nodes: Collection[NodeInfo]) -> dict[int, str]:
    """Map each node's number to its availability zone. Nodes on the same machine always get the
    same zone."""
    # Nodes report different zones if their machine was relabelled between their starts. Sorting
    # makes the choice deterministic.
    zones = {machine_of(node): node.zone for node in sorted(nodes, key=lambda node: node.zone)}
    return {node.number: zones[machine_of(node)] for node in nodes}


def is_fatal(held: int, voters: int) -> bool:
    """Return whether a shard that has `voters` voting replicas loses its quorum if `held` of them
    fail."""
    return 2 * held >= voters


def survives_any(domains: Sequence[str]) -> bool:
    """Return whether a shard keeps its quorum when any one failure domain is lost. `domains` lists
    each voter's machine or zone."""
    return not is_fatal(max(Counter(domains).values(), default=0), len(domains))


def can_spread(domains: Iterable[str], voters: int) -> bool:
    """Return whether a shard with `voters` voting replicas can be placed so that no single machine
    (or zone) holds a majority of them. `domains` has the machine (or zone) of each available
    node."""
    return sum(min(nodes, voters // 2) for nodes in Counter(domains).values()) >= voters


def can_replace(cluster: ClusterInfo, lost: Collection[int]) -> bool:
    """Return whether the cluster has enough healthy nodes to take over the replicas of the `lost`
    nodes.

    Every shard must keep its full number of replicas. Unless the whole cluster runs on one machine,
    no machine may end up with a majority of a shard's replicas.
    """
    takers = [
        machine_of(node)
        for node in cluster.nodes
        if node.alive and not (node.cordoned or node.draining or node.number in lost)
    ]
    voters = max(cluster.replication_factor, TOLERANT_VOTERS_MIN)
    if len({machine_of(node) for node in cluster.nodes}) == 1:
        return len(takers) >= voters
    return can_spread(takers, voters)
