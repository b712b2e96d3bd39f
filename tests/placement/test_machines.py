"""Plans for nodes that share machines: no machine gets a majority that is avoidable."""

from dataclasses import replace
from itertools import combinations
from random import Random

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from context_node.control.placement.machines import can_replace
from context_node.control.placement.model import ClusterInfo, NodeInfo, ShardInfo, Step
from support.cluster.planned_cluster import (
    SYSTEM,
    Cluster,
    cluster,
    counts,
    shard,
    survives,
    voters,
)
from support.machine.effort import examples

ANY_SHAPE = settings(max_examples=examples(100), suppress_health_check=[HealthCheck.too_slow])


def on(machines: str) -> list[NodeInfo]:
    """A node for each letter, which names its machine."""
    return [NodeInfo(number, machine=name) for number, name in enumerate(machines, start=1)]


def voting(state: ClusterInfo, of: ShardInfo) -> list[NodeInfo]:
    return [node for node in state.nodes if node.number in voters(of)]


def is_avoidable(state: ClusterInfo, size: int) -> bool:
    usable = [node for node in state.nodes if node.alive and not node.draining]
    return any(survives(some) for some in combinations(usable, size))


class WatchedCluster(Cluster):
    """Checks after each step that a shard which survived the loss of any machine still does."""

    def take(self, step: Step) -> None:
        before = next(one for one in self.state.shards if one.shard == step.shard)
        super().take(step)
        after = next(one for one in self.state.shards if one.shard == step.shard)
        sizes = (3, 5) if step.shard == SYSTEM else (self.state.replication_factor,)
        if survives(voting(self.state, before)) and any(is_avoidable(self.state, n) for n in sizes):
            assert survives(voting(self.state, after)), step

    def check_end(self) -> None:
        for one in self.state.shards:
            sizes = (3, 5) if one.shard == SYSTEM else (self.state.replication_factor,)
            if any(is_avoidable(self.state, size) for size in sizes):
                assert survives(voting(self.state, one)), one


@st.composite
def clusters(draw: st.DrawFn) -> ClusterInfo:
    """Nodes on up to five machines in zones of any size, with replicas on any of them."""
    random = Random(draw(st.integers(0, 2**32)))
    names = draw(st.sampled_from([[""], ["x", "y"], ["x", "y", "z"]]))
    zones = {machine: random.choice(names) for machine in "abcde"[: draw(st.integers(2, 5))]}
    machines = "".join(random.choices(list(zones), k=draw(st.integers(3, 9))))
    nodes = [replace(node, zone=zones[node.machine]) for node in on(machines)]
    factor = draw(st.sampled_from([3, 3, 5] if len(nodes) >= 5 else [3]))
    old = range(1, random.randint(factor, len(nodes)) + 1)
    numbers = [*range(draw(st.integers(1, 8))), SYSTEM]
    return cluster(nodes, *(shard(n, *random.sample(old, factor)) for n in numbers), factor=factor)


@pytest.mark.slow
@pytest.mark.generated
@ANY_SHAPE
@given(clusters(), st.integers(0, 2**32))
def test_no_step_of_any_change_gives_a_machine_a_majority(state: ClusterInfo, seed: int) -> None:
    """The cluster is balanced, a node moves with its data, and then some nodes are drained."""
    random, it = Random(seed), WatchedCluster(state)

    def change(numbers: list[int], **fields: object) -> None:
        nodes = [replace(n, **fields) if n.number in numbers else n for n in it.state.nodes]
        it.state = replace(it.state, nodes=tuple(nodes))
        assert it.run(random.randint(1, 4), random).moves_left == 0
        it.check_end()

    numbers, to = [node.number for node in state.nodes], random.choice(state.nodes)
    change([])
    change([random.choice(numbers)], machine=to.machine, zone=to.zone)
    surplus = len(numbers) - state.replication_factor
    change(random.sample(numbers, random.randint(0, surplus)), draining=True)
    assert not any(node.draining for one in it.state.shards for node in voting(it.state, one))


@pytest.mark.generated
@ANY_SHAPE
@given(clusters(), st.integers(0, 2**32))
def test_a_lost_machine_is_replaced_only_by_as_many_spread_replicas(
    state: ClusterInfo, seed: int
) -> None:
    random, it = Random(seed), WatchedCluster(state)
    it.run()
    machine, factor = random.choice(state.nodes).machine, state.replication_factor
    if not all(survives(voting(it.state, one)) for one in it.state.shards):
        return
    lost = [node.number for node in state.nodes if node.machine == machine]
    nodes = [replace(n, alive=False, draining=True) if n.number in lost else n for n in state.nodes]
    shards = [replace(one, leader=min({*voters(one)} - {*lost})) for one in it.state.shards]
    it.state = cluster(nodes, *shards, factor=factor)
    assert can_replace(it.state, lost) == is_avoidable(it.state, factor)
    if can_replace(it.state, lost):
        it.run(random.randint(1, 4), random)
        it.check_end()
        assert not any(one.node in lost for each in it.state.shards for one in each.replicas)
        assert all(len(voters(one)) == factor for one in it.state.shards if one.shard != SYSTEM)


@pytest.mark.slow
def test_five_nodes_on_three_machines_give_each_machine_every_shard() -> None:
    it = WatchedCluster(cluster(on("abcab"), *(shard(n, 1, 2, 3) for n in (*range(32), SYSTEM))))
    it.run(moves_max=4)
    assert counts(it.state) == {1: 16, 2: 16, 3: 32, 4: 16, 5: 16}
    assert voters(it.state.shards[-1]) == [1, 2, 3, 4, 5]


def test_the_system_shard_has_three_voters_if_five_would_give_a_machine_the_majority() -> None:
    it = Cluster(cluster(on("aaabc"), shard(SYSTEM, 1, 2, 3, 4, 5)))
    it.run()
    assert voters(it.state.shards[0])[1:] == [4, 5] and len(it.state.shards[0].replicas) == 5


def test_a_machine_whose_nodes_name_different_zones_is_still_one_machine() -> None:
    nodes = [replace(node, zone=zone) for node, zone in zip(on("aabc"), "xyzz", strict=True)]
    it = Cluster(cluster(nodes, shard(0, 1, 2, 3)))
    it.run()
    assert voters(it.state.shards[0])[1:] == [3, 4]
