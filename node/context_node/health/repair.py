"""Decides when the replicas of unreachable nodes are copied to other nodes.

A lost node is planned as if it were draining. Nothing is stored, so a node that returns gets
replicas again like a new one.
"""

from msgspec.structs import replace

from context_node.health.cluster_view import ClusterView, cluster_info
from context_node.placement.machines import can_replace


def lost_nodes(view: ClusterView, after_s: float) -> set[int]:
    """The numbers of the nodes that no node has reached for `after_s`; none if that is 0."""
    return {
        node.number
        for node in view.nodes
        if not node.is_alive and 0 < after_s <= node.unreachable_s
    }


def repaired_nodes(view: ClusterView, after_s: float) -> set[int]:
    """The lost nodes, if live nodes can take their replicas; else none."""
    lost = lost_nodes(view, after_s)
    return lost if lost and can_replace(cluster_info(view), lost) else set()


def with_repairs(view: ClusterView, after_s: float) -> ClusterView:
    """The view in which the `repaired_nodes` are draining."""
    lost = repaired_nodes(view, after_s)
    nodes = [replace(node, draining=True) if node.number in lost else node for node in view.nodes]
    return replace(view, nodes=nodes)
