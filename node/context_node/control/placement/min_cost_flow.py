"""Assigns the shards' replicas or leaders to nodes, as evenly as possible and with the fewest
moves.

The input is one `Demand` per shard, which says how many nodes the shard needs and what it would
cost to move it to each. The result is deterministic, and optimal for these goals in order of
priority:

1. Each shard is spread evenly over the zones, then over the machines.
2. All shards together are spread evenly over the nodes.
3. The total cost of the moves is as low as possible.

Unevenness is measured as a sum of squares, so counts differ by at most one where possible. Every
move lowers the remaining cost, so a caller that plans again after each move cannot go in circles.

The problem is solved as a minimum-cost flow. The solver starts from a greedy assignment and
improves it by cycle cancelling (Klein 1967; Ahuja, Magnanti, Orlin, "Network Flows", 9.6, with
convex costs as in 14.3).
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class Demand:
    """One shard's input to the placement solver: how many nodes it needs (`size`), and which ones
    it may get.

    The solver always includes the `fixed` nodes, and picks the rest from the candidates in `costs`.
    Together they must offer at least `size` nodes.
    """

    size: int
    costs: Mapping[int, int]
    """The cost of each candidate node, by node number: how many changes it takes to put the shard's
    voting replica or leader there, or 0 if it is there already. Leave out the mandatory nodes,
    which belong in `fixed`."""
    fixed: tuple[int, ...] = ()
    """The nodes whose replica of this shard must not be moved, such as nodes that are down but may
    come back. These replicas count when the shard is spread over zones and machines, but not when
    the load is balanced between nodes."""


def spread(
    demands: Sequence[Demand], zones: Mapping[int, str], machines: Mapping[int, str]
) -> list[tuple[int, ...]]:
    """Choose nodes for the shards' replicas or leaders, as evenly as possible and with the fewest
    moves. Returns a sorted tuple of node numbers for each shard.

    Args:
        demands: Each shard's requirements.
        zones: Each node's availability zone.
        machines: Each node's machine. An unlisted node has a machine to itself. Nodes
            on the same machine must be in the same zone.
    """
    flow = _Flow(demands, zones, machines)
    while cycles := _negative_cycles(flow.vertices, flow.residual()):
        # The cycles of one pass share no vertex, so none changes the cost of another.
        for cycle in cycles:
            flow.cancel(cycle)
    return [
        tuple(sorted((*demand.fixed, *chosen)))
        for demand, chosen in zip(demands, flow.chosen, strict=True)
    ]


class _Flow:
    """The graph of the minimum-cost flow problem that assigns shards to nodes. One unit of flow is
    one replica. It runs from its shard through a zone and a machine to a node."""

    def __init__(
        self, demands: Sequence[Demand], zones: Mapping[int, str], machines: Mapping[int, str]
    ) -> None:
        self._demands = demands
        self._nodes = sorted(zones)
        shared = sorted(name for name, nodes in Counter(machines.values()).items() if nodes > 1)
        names = sorted(set(zones.values()))
        self._domains = {node: [1 + names.index(zone)] for node, zone in zones.items()}
        """Maps each node to its failure domains, as `[zone number]`. A node that shares its machine
        with others has `[zone number, machine number]`."""
        self._parents = [0] * (1 + len(names) + len(shared))
        for node, machine in machines.items():
            if machine in shared:
                domain = 1 + len(names) + shared.index(machine)
                self._parents[domain] = self._domains[node][0]
                self._domains[node].append(domain)
        self._width = len(self._parents)
        self._vertex_by_node = {node: at for at, node in enumerate(self._nodes, start=1)}
        # Vertex 0 is the sink, followed by one vertex per node. Each shard then has a block of
        # vertices: its source (the hub), one per zone, and one per machine that runs several nodes.
        self.vertices = 1 + len(self._nodes) + len(demands) * self._width
        # One unit of each kind of evenness outweighs all of the next kind together.
        units = sum(demand.size for demand in demands)
        self._per_node = 1 + sum(
            demand.size * max(demand.costs.values(), default=0) for demand in demands
        )
        self._per_machine = self._per_node * (1 + units * units)
        self._per_zone = self._per_machine * (1 + sum(demand.size**2 for demand in demands))
        self._load = dict.fromkeys(self._nodes, 0)
        self._fixed_in = [self._count_domains(demand.fixed) for demand in demands]
        self.chosen = [
            self._cheapest(demand, list(fixed))
            for demand, fixed in zip(demands, self._fixed_in, strict=True)
        ]

    def _count_domains(self, nodes: Sequence[int]) -> list[int]:
        counts = [0] * self._width
        for node in nodes:
            for domain in self._domains[node]:
                counts[domain] += 1
        return counts

    def _cheapest(self, demand: Demand, held: list[int]) -> list[int]:
        chosen: list[int] = []
        for _ in range(demand.size - len(demand.fixed)):
            free = (node for node in demand.costs if node not in chosen)
            node = min(
                free,
                key=lambda node: (
                    demand.costs[node],
                    sum(held[domain] for domain in self._domains[node]),
                    self._load[node],
                    node,
                ),
            )
            chosen.append(node)
            for domain in self._domains[node]:
                held[domain] += 1
            self._load[node] += 1
        return chosen

    def residual(self) -> list[tuple[int, int, int]]:
        """Return the flow's residual graph: every arc along which one more unit can be sent, as
        (from vertex, to vertex, change of the total cost)."""
        arcs: list[tuple[int, int, int]] = []
        for node, load in self._load.items():
            # A node costs its load squared, so one more unit adds 2 * load + 1.
            arcs.append((self._vertex_by_node[node], 0, (2 * load + 1) * self._per_node))
            if load:
                arcs.append((0, self._vertex_by_node[node], (1 - 2 * load) * self._per_node))
        hub = 1 + len(self._nodes)
        for demand, fixed, chosen in zip(self._demands, self._fixed_in, self.chosen, strict=True):
            held = self._count_domains(chosen)
            for domain, parent in enumerate(self._parents[1:], start=1):
                # A domain's first node is free, so a machine with one node needs no vertex.
                count = held[domain] + fixed[domain]
                weight = self._per_machine if parent else self._per_zone
                arcs.append((hub + parent, hub + domain, count * weight))
                if held[domain]:
                    arcs.append((hub + domain, hub + parent, (1 - count) * weight))
            for node, cost in demand.costs.items():
                at = hub + self._domains[node][-1]
                arcs.append(
                    (self._vertex_by_node[node], at, -cost)
                    if node in chosen
                    else (at, self._vertex_by_node[node], cost)
                )
            hub += self._width
        return arcs

    def cancel(self, cycle: Sequence[int]) -> None:
        """Reassign shards along `cycle`, a chain of moves that lowers the total cost of the
        placement. This is one step of the cycle-cancelling algorithm for minimum-cost flow."""
        for start, end in zip(cycle, (*cycle[1:], cycle[0]), strict=True):
            # An arc from a demand to a node chooses that node, and the reverse arc gives it up. The
            # flow on all other arcs follows from these choices.
            if 0 < end <= len(self._nodes) < start:
                self._chosen_at(start).append(self._nodes[end - 1])
                self._load[self._nodes[end - 1]] += 1
            elif 0 < start <= len(self._nodes) < end:
                self._chosen_at(end).remove(self._nodes[start - 1])
                self._load[self._nodes[start - 1]] -= 1

    def _chosen_at(self, vertex: int) -> list[int]:
        return self.chosen[(vertex - 1 - len(self._nodes)) // self._width]


def _negative_cycles(vertices: int, arcs: Sequence[tuple[int, int, int]]) -> list[list[int]]:
    """Find cycles of negative total cost in a graph, using Bellman-Ford. Each arc is (start, end,
    cost), and each cycle is a list of vertices.

    Returns at least one cycle if any exists. No two returned cycles share a vertex.
    """
    distance = [0] * vertices
    parent = [-1] * vertices
    for _ in range(vertices + 1):
        shorter = False
        for start, end, cost in arcs:
            if distance[start] + cost < distance[end]:
                distance[end] = distance[start] + cost
                parent[end] = start
                shorter = True
        if not shorter:
            return []
        if cycles := _cycles(parent):
            return cycles
    raise AssertionError("distances fell without a cycle")


def _cycles(parent: Sequence[int]) -> list[list[int]]:
    seen_from = [-1] * len(parent)
    cycles = []
    for origin in range(len(parent)):
        at = origin
        while at != -1 and seen_from[at] == -1:
            seen_from[at] = origin
            at = parent[at]
        if at != -1 and seen_from[at] == origin:
            cycle = [at]
            while parent[cycle[-1]] != at:
                cycle.append(parent[cycle[-1]])
            cycles.append(cycle[::-1])
    return cycles
