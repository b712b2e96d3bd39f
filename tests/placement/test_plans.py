"""Plans for clusters that are small enough to check by hand."""

from dataclasses import replace
from random import Random

import pytest

from context_node.control.placement.model import (
    AddLearner,
    NodeInfo,
    PlacementPlan,
    Promote,
    Remove,
    TransferLeader,
)
from context_node.control.placement.planner import MOVES_MAX, TRANSFERS_MAX, plan
from support.cluster.planned_cluster import (
    MANY,
    SYSTEM,
    Cluster,
    cluster,
    counts,
    leaders,
    least_moves,
    nodes_with,
    shard,
    voters,
)


def test_one_replica_grows_to_three_in_one_joint_change() -> None:
    it = Cluster(cluster(3, shard(7, 1)))
    assert it.run() == PlacementPlan((), 0, ())
    assert it.taken[0] == AddLearner(7, 2)
    assert [(len(change.replica_ids), change.removes) for change in it.joint_changes(7)] == [
        (2, ())
    ]
    assert voters(it.state.shards[0]) == [1, 2, 3]


def test_the_second_learner_waits_for_the_first() -> None:
    catching_up = cluster(3, shard(7, 1, learners=[2], ready=False))
    assert plan(catching_up, MANY) == PlacementPlan((), 2, ())
    assert plan(cluster(3, shard(7, 1, learners=[2])), MANY).steps == (AddLearner(7, 3),)


@pytest.mark.slow
def test_two_new_nodes_get_their_share_from_three_old_ones() -> None:
    state = cluster(5, *(shard(number, 1, 2, 3, leader=1 + number % 3) for number in range(32)))
    it = Cluster(state)
    it.run(moves_max=2)
    # 96 replicas: 20 on one of the old nodes, 19 on each other node.
    assert sorted(counts(it.state).values()) == [19, 19, 19, 19, 20]
    assert it.moved() == least_moves(state) == 96 - 20 - 19 - 19
    assert sorted(leaders(it.state).values()) == [6, 6, 6, 7, 7]


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("machines", ["abcab", "abcde", "abca"])
def test_no_old_node_gains_leaders_while_a_cluster_grows(machines: str, seed: int) -> None:
    nodes = [NodeInfo(number, machine=at) for number, at in enumerate(machines, start=1)]
    first_leaders = [1 + number % 3 for number in range(32)]
    Random(seed).shuffle(first_leaders)
    shards = [shard(number, 1, 2, 3, leader=node) for number, node in enumerate(first_leaders)]
    it = Cluster(cluster(nodes, *shards))

    it.run(MOVES_MAX, Random(seed) if seed else None)

    assert [it.most_led[node] for node in (1, 2, 3)] == [11, 11, 10]
    assert max(leaders(it.state).values()) - min(leaders(it.state).values()) <= 1


def test_after_draining_two_of_five_nodes_the_others_have_all_shards() -> None:
    placed = [
        shard(number, *(1 + (number + offset) % 5 for offset in range(3))) for number in range(10)
    ]
    drained = nodes_with(5, a=NodeInfo(4, draining=True), b=NodeInfo(5, draining=True))
    it = Cluster(cluster(drained, *placed))
    assert it.run(moves_max=1) == PlacementPlan((), 0, ())
    assert counts(it.state) == {1: 10, 2: 10, 3: 10, 4: 0, 5: 0}
    assert sorted(leaders(it.state).values()) == [0, 0, 3, 3, 4]


def test_a_dead_node_keeps_its_replicas_and_the_plan_reports_it() -> None:
    dead = nodes_with(4, a=NodeInfo(3, alive=False))
    now = plan(cluster(dead, shard(0, 1, 2, 3), shard(1, 4, 1, 2), shard(2, 2, 4, 3)), MANY)
    assert now == PlacementPlan(
        (),
        0,
        (
            "Node 3 is unreachable: 2 shards are short of a voter until it comes back or is"
            " drained.",
        ),
    )


@pytest.mark.parametrize("factor", [1, 3])
def test_a_shard_with_a_dead_voter_keeps_its_size_while_its_leader_moves(factor: int) -> None:
    nodes = [
        NodeInfo(1, "a", alive=False),
        NodeInfo(2, "c"),
        NodeInfo(3, "a"),
        NodeInfo(4, "a", draining=True),
        NodeInfo(5, "b"),
    ]
    state = cluster(nodes, shard(7, 1, 3, 4, leader=3), factor=factor)
    it = Cluster(state)
    it.run()
    assert voters(it.state.shards[0]) == [1, 2, 5]
    assert it.moved() == least_moves(state) == 2


def test_a_shard_with_a_dead_voter_gains_no_voter_if_all_its_live_voters_move() -> None:
    nodes = [NodeInfo(1, "a", alive=False), *map(NodeInfo, range(2, 6), "aabc", strict=True)]
    it = Cluster(cluster(nodes, shard(7, 1, 2, 3, leader=2, learners=[4, 5])))
    it.run()
    assert voters(it.state.shards[0]) == [1, 4, 5]


def test_promoting_a_cordoned_learner_does_not_change_the_size_of_the_system_shard() -> None:
    nodes = nodes_with(5, a=NodeInfo(1, cordoned=True))
    state = cluster(nodes, shard(SYSTEM, 2, 3, learners=[1, 4, 5]))
    assert plan(state, MANY).moves_left == 3
    it = Cluster(state)
    it.run()
    assert voters(it.state.shards[0]) == [1, 2, 3, 4, 5]


def test_a_dead_node_that_is_drained_is_replaced() -> None:
    dead = nodes_with(4, a=NodeInfo(3, alive=False, draining=True))
    it = Cluster(cluster(dead, shard(0, 1, 2, 3)))
    assert it.run() == PlacementPlan((), 0, ())
    assert it.taken == [AddLearner(0, 4), Promote(0, (10_000_001,), (3,))]


def test_a_replica_on_an_unlisted_node_is_replaced() -> None:
    it = Cluster(cluster([NodeInfo(1), NodeInfo(2), NodeInfo(4)], shard(0, 1, 2, 3)))
    it.run()
    assert voters(it.state.shards[0]) == [1, 2, 4]


def test_a_cordoned_node_gets_no_replicas() -> None:
    cordoned = nodes_with(4, a=NodeInfo(4, cordoned=True))
    assert plan(
        cluster(cordoned, *(shard(number, 1, 2, 3, leader=1 + number) for number in range(3))),
        MANY,
    ) == PlacementPlan((), 0, ())


def test_leaders_leave_a_cordoned_node_and_replicas_stay() -> None:
    cordoned = nodes_with(3, a=NodeInfo(1, cordoned=True))
    now = plan(cluster(cordoned, *(shard(number, 1, 2, 3) for number in range(6))), MANY)
    assert [type(step) for step in now.steps] == [TransferLeader] * TRANSFERS_MAX
    it = Cluster(cluster(cordoned, *(shard(number, 1, 2, 3) for number in range(6))))
    it.run()
    assert (leaders(it.state), it.moved()) == ({1: 0, 2: 3, 3: 3}, 0)


def test_two_replicas_in_one_zone_are_separated() -> None:
    zoned = [NodeInfo(1, "a"), NodeInfo(2, "a"), NodeInfo(3, "b"), NodeInfo(4, "c")]
    it = Cluster(cluster(zoned, shard(0, 1, 2, 3)))
    it.run()
    # Either node 1 or node 2 keeps its replica.
    assert it.moved() == 1 and voters(it.state.shards[0])[1:] == [3, 4]


def test_two_zones_share_three_replicas_as_evenly_as_possible() -> None:
    zoned = [NodeInfo(1, "a"), NodeInfo(2, "a"), NodeInfo(3, "a"), NodeInfo(4, "b")]
    it = Cluster(cluster(zoned, shard(0, 1, 2, 3), shard(1, 1, 2, 3)))
    it.run()
    assert counts(it.state)[4] == 2 and it.moved() == 2


def test_factor_three_on_two_nodes_is_reported_as_blocked() -> None:
    assert plan(cluster(2, shard(0, 1), shard(1, 2)), MANY) == PlacementPlan(
        (),
        0,
        ("The replication factor is 3, but there are only 2 nodes: shards get 1 voter.",),
    )


def test_a_shard_waits_for_voters_if_too_few_nodes_are_not_cordoned() -> None:
    cordoned = nodes_with(3, a=NodeInfo(3, cordoned=True))
    assert plan(cluster(cordoned, shard(0, 1)), MANY) == PlacementPlan(
        (), 0, ("1 shards can't get 3 voters: only 2 nodes take new replicas.",)
    )


def test_a_shard_without_a_leader_gets_no_step() -> None:
    drained = nodes_with(4, a=NodeInfo(1, draining=True))
    now = plan(cluster(drained, shard(0, 1, 2, 3, leader=None)), MANY)
    assert (now.steps, now.blocked) == ((), ("Shard 0 has no leader.",))


def test_a_shard_without_a_live_majority_gets_no_step() -> None:
    dead = nodes_with(
        4, a=NodeInfo(1, alive=False, draining=True), b=NodeInfo(2, alive=False, draining=True)
    )
    now = plan(cluster(dead, shard(0, 3, 1, 2)), MANY)
    assert (now.steps, now.blocked[-1]) == (
        (),
        "Shard 0 has 1 live voters of 3, which is no majority.",
    )


def test_a_shard_in_a_joint_change_gets_no_step_and_counts_as_moving() -> None:
    joint = replace(shard(0, 1, 2, 3), is_joint=True)
    growing = shard(1, 1)
    assert plan(cluster(3, joint, growing), 1).steps == ()
    assert plan(cluster(3, joint, growing), 2).steps == (AddLearner(1, 2),)


def test_at_most_moves_max_shards_move_at_the_same_time() -> None:
    state = cluster(
        3, *(shard(number, 1) for number in range(9)), shard(9, 1, learners=[2], ready=False)
    )
    assert len(plan(state, 4).steps) == 3


def test_the_only_node_keeps_its_replicas_when_it_is_drained() -> None:
    now = plan(cluster([NodeInfo(1, draining=True)], shard(0, 1)), MANY)
    assert (now.steps, now.blocked[-1]) == (
        (),
        "Shard 0 can't leave node 1: no other node may take it.",
    )


def test_a_single_voter_transfers_its_leadership_before_it_leaves() -> None:
    it = Cluster(cluster([NodeInfo(1, draining=True), NodeInfo(2)], shard(0, 1), factor=1))
    it.run()
    learner = it.state.shards[0].replicas[0].replica_id
    assert it.taken == [
        AddLearner(0, 2),
        Promote(0, (learner,), ()),
        TransferLeader(0, 2),
        Promote(0, (), (1,)),
    ]


def test_a_learner_on_a_dead_node_is_removed() -> None:
    dead = nodes_with(5, a=NodeInfo(4, alive=False))
    drained = [replace(node, draining=node.number == 1) for node in dead]
    it = Cluster(cluster(drained, shard(0, 1, 2, 3, learners=[4], ready=False)))
    it.run()
    assert it.taken[0] == Remove(0, 4) and voters(it.state.shards[0]) == [2, 3, 5]


def test_a_voter_stays_on_a_draining_node_if_a_majority_needs_it() -> None:
    nodes = [NodeInfo(1), NodeInfo(2, draining=True), NodeInfo(3, alive=False)]
    now = plan(cluster(nodes, shard(0, 1, 2, 3)), MANY)
    assert (
        now.steps == () and "Shard 0 can't leave node 2: no other node may take it." in now.blocked
    )


def test_a_dead_node_whose_voter_no_other_node_may_take_is_reported() -> None:
    nodes = nodes_with(4, a=NodeInfo(3, alive=False, draining=True), b=NodeInfo(4, cordoned=True))
    now = plan(cluster(nodes, shard(0, 1, 2, 3)), MANY)
    assert now.blocked == ("Shard 0 can't leave node 3: no other node may take it.",)


def test_a_single_voter_is_replaced_by_one_voter() -> None:
    it = Cluster(cluster(nodes_with(3, a=NodeInfo(1, draining=True)), shard(0, 1)))
    it.run()
    assert (it.moved(), len(voters(it.state.shards[0]))) == (1, 1)


def test_draining_one_of_three_nodes_waits_for_a_fourth_node() -> None:
    nodes = nodes_with(3, a=NodeInfo(3, draining=True))
    now = plan(cluster(nodes, shard(0, 1, 2, 3)), MANY)
    assert (
        now.steps == () and "Shard 0 can't leave node 3: no other node may take it." in now.blocked
    )
    it = Cluster(cluster([*nodes, NodeInfo(4)], shard(0, 1, 2, 3)))
    it.run()
    assert voters(it.state.shards[0]) == [1, 2, 4]


def test_a_lower_replication_factor_removes_surplus_replicas() -> None:
    it = Cluster(
        cluster(5, *(shard(number, *range(1, 6), leader=1 + number) for number in range(5)))
    )
    it.run()
    assert it.moved() == 0 and counts(it.state) == dict.fromkeys(range(1, 6), 3)


def test_the_system_shard_has_five_voters_and_learners_on_the_other_nodes() -> None:
    it = Cluster(cluster(7, shard(SYSTEM, 1)))
    it.run(moves_max=1)
    assert len(voters(it.state.shards[0])) == 5 and len(it.state.shards[0].replicas) == 7
    assert [len(change.replica_ids) for change in it.joint_changes(SYSTEM)] == [4]


def test_the_system_shard_of_four_nodes_has_three_voters_and_a_learner() -> None:
    nodes = nodes_with(5, a=NodeInfo(2, draining=True))
    it = Cluster(cluster(nodes, shard(SYSTEM, 2, 1, 3, 4, 5)))
    it.run()
    held = {replica.node: replica.is_voter for replica in it.state.shards[0].replicas}
    assert sorted(held) == [1, 3, 4, 5] and sorted(held.values()) == [False, True, True, True]


def test_a_learner_of_the_system_shard_waits_for_its_dead_node() -> None:
    dead = nodes_with(7, a=NodeInfo(7, alive=False))
    assert plan(cluster(dead, shard(SYSTEM, 1, 2, 3, 4, 5, learners=[6])), MANY) == PlacementPlan(
        (), 0, ()
    )
    assert plan(
        cluster(dead, shard(SYSTEM, 1, 2, 3, 4, 5, learners=[6, 7], ready=True)), MANY
    ) == PlacementPlan((), 0, ())


def test_a_learner_of_the_system_shard_that_has_caught_up_is_not_a_move() -> None:
    moving = shard(0, 1, learners=[2], ready=False)
    state = cluster(5, moving, shard(SYSTEM, 4, 5, learners=[3]))
    assert plan(state, 1).steps == ()
    assert plan(state, 2).steps == (AddLearner(SYSTEM, 1),)


def test_the_system_shard_waits_for_voters_if_too_few_nodes_are_not_cordoned() -> None:
    cordoned = nodes_with(3, a=NodeInfo(1, cordoned=True))
    last = Cluster(cluster(cordoned, shard(0, 2), shard(SYSTEM, 2), factor=1)).run()
    assert last.blocked == ("The system shard can't get 3 voters: only 2 nodes take new replicas.",)


def test_a_leader_waits_on_a_cordoned_node_for_the_last_change_of_voters() -> None:
    nodes = [NodeInfo(1, cordoned=True), NodeInfo(2), NodeInfo(3, alive=False, draining=True)]
    # Node 2 has one replica more than node 1, so shard 0 should stay on the cordoned node. With
    # `moves_max` 1, the move of shard 1 blocks that of shard 0.
    stuck = shard(1, 2, leader=None, learners=[1])
    handed_over = cluster(nodes, shard(0, 1, 2, 3), stuck, factor=1)
    assert plan(handed_over, 1).steps == ()
    assert plan(handed_over, 2).steps == (Promote(0, (), (3, 2)),)
    assert plan(cluster(nodes, shard(0, 2, 1, 3), stuck, factor=1), 1).steps == (
        TransferLeader(0, 1),
    )


def test_a_broken_voter_leaves_only_if_the_others_can_go_on_without_it() -> None:
    def steps(broken: set[int], dead: int = 0) -> tuple[object, ...]:
        whole = shard(7, 1, 2, 3, leader=1)
        replicas = tuple(replace(one, is_broken=one.node in broken) for one in whole.replicas)
        nodes = [NodeInfo(number, alive=number != dead) for number in (1, 2, 3)]
        return plan(cluster(nodes, replace(whole, replicas=replicas)), MANY).steps

    assert steps({2}) == (Promote(7, (), (shard(7, 1, 2, 3).replicas[1].replica_id,)),)
    assert steps({1, 2}) == (TransferLeader(7, 3),)
    assert steps({2}, dead=3) == steps({1, 2, 3}) == ()
