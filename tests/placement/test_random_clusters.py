"""Plans for random clusters, whose steps are taken in random order."""

from collections.abc import Sequence
from dataclasses import replace
from itertools import combinations, product
from random import Random

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from context_node.control.placement.min_cost_flow import Demand, spread
from context_node.control.placement.model import ClusterInfo, NodeInfo, Promote
from context_node.control.placement.planner import plan
from support.cluster.planned_cluster import (
    SYSTEM,
    Cluster,
    cluster,
    counts,
    leaders,
    least_moves,
    odd,
    shard,
    voters,
    wanted_voters,
)
from support.machine.effort import examples

pytestmark = pytest.mark.generated

ANY_SHAPE = settings(max_examples=examples(150), suppress_health_check=[HealthCheck.too_slow])

seeds = st.integers(0, 2**32)


@st.composite
def states(draw: st.DrawFn, zones: bool = True, healthy: bool = False) -> ClusterInfo:
    """A random cluster. `healthy`: every node is usable and every shard complete."""
    count = draw(st.integers(1, 7))
    names = st.sampled_from(["a", "b", "c"]) if zones and draw(st.booleans()) else st.just("")
    flag = st.just(False) if healthy else st.sampled_from([False, False, False, True])
    nodes = [
        NodeInfo(n, draw(names), not draw(flag), draw(flag), draw(flag))
        for n in range(1, count + 1)
    ]
    factor = draw(st.sampled_from([1, 3, 5]))
    random = Random(draw(st.integers(0, 2**32)))
    # Some nodes have no replicas yet, as after a scale-up.
    old = random.sample(
        range(1, count + 1), random.randint(min(count, odd(min(factor, count))), count)
    )
    shards = []
    for number in [*range(draw(st.integers(1, 8) | st.integers(1, 40))), SYSTEM]:
        size = (
            odd(min(5 if number == SYSTEM else factor, len(old)))
            if healthy
            else random.randint(1, min(5, len(old)))
        )
        nodes_of = random.sample(old, size)
        spare = [n for n in range(1, count + 1) if n not in nodes_of]
        others = (
            random.sample(spare, random.randint(0, len(spare)))
            if not healthy and random.random() < 0.2
            else []
        )
        live = [n for n in nodes_of if nodes[n - 1].alive]
        led = 2 * len(live) > len(nodes_of) and (healthy or random.random() < 0.95)
        shards.append(
            shard(
                number,
                *nodes_of,
                leader=random.choice(live) if led else None,
                learners=others,
                ready=random.random() < 0.5,
            )
        )
    return cluster(nodes, *shards, factor=factor)


def fewest_moves(state: ClusterInfo) -> int:
    """The number of replicas that nodes have above their share. The nodes with the most replicas
    get the larger shares."""
    held = sorted(counts(state).values(), reverse=True)
    share, larger = divmod(sum(held), len(held))
    return sum(max(0, count - share - (at < larger)) for at, count in enumerate(held))


@pytest.mark.slow
@ANY_SHAPE
@given(states(), st.integers(1, 8), seeds)
def test_steps_in_any_order_reach_the_best_possible_placement(
    state: ClusterInfo, moves_max: int, seed: int
) -> None:
    it = Cluster(state)
    last = it.run(moves_max, Random(seed))
    usable = [node for node in state.nodes if node.alive and not node.draining]
    no_leader = [s for s in it.state.shards if s.leader is None]
    waiting = any(not node.alive and not node.draining for node in state.nodes)
    if no_leader or waiting:
        return
    takers = [node.number for node in usable if not node.cordoned]
    if not last.blocked:
        assert last.moves_left == 0
        for s in it.state.shards:
            assert len(voters(s)) == wanted_voters(it.state, s)
    for s in it.state.shards:
        assert (
            all(node in [n.number for n in usable] for node in [r.node for r in s.replicas])
            or last.blocked
        )
        able = [node for node in voters(s) if node in takers]
        assert s.leader in able or not able
        if s.shard == SYSTEM and usable and not last.blocked:
            assert all(node in [r.node for r in s.replicas] for node in takers)


@pytest.mark.slow
@ANY_SHAPE
@given(states(zones=False, healthy=True), st.integers(1, 8), seeds)
def test_without_zones_the_fewest_moves_balance_the_cluster(
    state: ClusterInfo, moves_max: int, seed: int
) -> None:
    size = odd(min(state.replication_factor, len(state.nodes)))
    complete = all(len(voters(s)) == size for s in state.shards if s.shard != SYSTEM)
    it = Cluster(state)
    last = it.run(moves_max, Random(seed))
    assert (last.moves_left, len(last.blocked)) == (0, int(size < state.replication_factor))
    if size == 1 < state.replication_factor:
        # Two nodes that will be three: each will have every shard, so no replica moves for balance
        # now.
        assert not complete or it.moved() == least_moves(state) == 0
        return
    for held in (counts(it.state), leaders(it.state)):
        assert max(held.values()) - min(held.values()) <= 1
    if complete:
        joined = sum(
            len(change.replica_ids)
            for change in it.taken
            if isinstance(change, Promote) and change.shard != SYSTEM
        )
        assert it.moved() == joined == least_moves(state) == fewest_moves(state)


@ANY_SHAPE
@given(states(healthy=True), seeds)
def test_replicas_spread_over_the_zones_as_evenly_as_possible(
    state: ClusterInfo, seed: int
) -> None:
    it = Cluster(state)
    assert it.run(4, Random(seed)).moves_left == 0
    sizes = [
        sum(node.zone == zone for node in state.nodes)
        for zone in sorted({node.zone for node in state.nodes})
    ]
    for s in it.state.shards:
        zones = [state.nodes[node - 1].zone for node in voters(s)]
        held = sorted(zones.count(zone) for zone in sorted({node.zone for node in state.nodes}))
        fits = [
            split
            for split in product(*(range(size + 1) for size in sizes))
            if sum(split) == len(zones)
        ]
        assert sum(n * n for n in held) == min(sum(n * n for n in split) for split in fits)


@ANY_SHAPE
@given(states())
def test_a_plan_does_not_depend_on_the_order_of_nodes_and_shards(state: ClusterInfo) -> None:
    turned = replace(state, nodes=state.nodes[::-1], shards=state.shards[::-1])
    assert plan(turned, 3).steps == plan(state, 3).steps


@settings(max_examples=examples(200))
@given(
    st.lists(
        st.tuples(st.integers(1, 3), st.lists(st.integers(0, 2), min_size=4, max_size=4)),
        min_size=1,
        max_size=3,
    ),
    st.data(),
)
def test_no_other_choice_of_nodes_is_better_than_spread(
    wanted: list[tuple[int, list[int]]], data: st.DataObject
) -> None:
    zones = {node: data.draw(st.sampled_from("ab")) for node in range(1, 5)}
    machines = {node: zone + data.draw(st.sampled_from("12")) for node, zone in zones.items()}
    demands = [Demand(size, dict(enumerate(costs, start=1))) for size, costs in wanted]

    def cost(chosen: Sequence[Sequence[int]]) -> tuple[int, int, int, int]:
        in_zones = [[zones[node] for node in nodes] for nodes in chosen]
        uneven = sum(names.count(zone) ** 2 for names in in_zones for zone in "ab")
        load = sum(sum(node in nodes for nodes in chosen) ** 2 for node in zones)
        return (
            uneven,
            sum(
                machines[one] == machines[other]
                for nodes in chosen
                for one in nodes
                for other in nodes
            ),
            load,
            sum(
                demand.costs[node]
                for demand, nodes in zip(demands, chosen, strict=True)
                for node in nodes
            ),
        )

    every = product(*(list(combinations(zones, demand.size)) for demand in demands))
    assert cost(spread(demands, zones, machines)) == min(map(cost, every))


@pytest.mark.slow
def test_planning_for_thirty_nodes_finishes() -> None:
    zoned = [NodeInfo(number, "abc"[number % 3]) for number in range(1, 31)]
    it = Cluster(
        cluster(zoned, *(shard(number, 1, 2, 3) for number in range(32)), shard(SYSTEM, 1, 2, 3))
    )
    it.run()
    held = counts(it.state)
    assert max(held.values()) - min(held.values()) <= 1 and it.moved() == 96 - 12
