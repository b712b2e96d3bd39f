"""The operator's planner reaches every goal by safe steps, and never takes a shard below its
majority.

A simulated cluster applies the effects of each step to pods, members and shards. The real
`placement/planner.py` moves its replicas.
"""

from dataclasses import replace

import msgspec
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from context_node.control.health.conditions import NodeCondition
from context_operator.planning import plan, steps
from context_operator.planning.observed import Desired
from context_operator.planning.shortfall import find_shortfall
from support.cluster.leader_shares import excess, longest_excess_s
from support.kubernetes.operated_cluster import SYSTEM, World
from support.machine.effort import examples

NEW, OLD = "new", "old"


def drive(
    world: World, desired: Desired, moves_max: int = 2, turns: int = 400
) -> list[steps.Decision]:
    """Take steps until nothing is left to do."""
    made: list[steps.Decision] = []
    for _ in range(turns):
        world.settle(desired.restart_hash)
        observed = world.observed()
        decision = plan.plan(desired, observed)
        assert decision == plan.plan(desired, observed), "the same input gives the same decision"
        made.append(decision)
        before = {
            shard: (leader, dict(replicas)) for shard, (leader, replicas) in world.shards.items()
        }
        world.take(decision.step, moves_max, desired.restart_hash)
        if isinstance(decision.step, steps.DeleteVolume):
            desired = replace(desired, replace=None)
        is_idle = (
            isinstance(decision.step, steps.Move)
            and decision.step.balances
            and before == world.shards
        )
        if is_idle and not decision.operation:
            return made
    raise AssertionError(f"not stable after {turns} turns: {made[-5:]}")


def wanted(replicas: int, **changes: object) -> Desired:
    factor = min(3, replicas) - 1 + min(3, replicas) % 2
    return replace(Desired(replicas, factor, NEW), **changes)  # type: ignore[arg-type]


@pytest.mark.slow
def test_leaders_stay_even_while_replicas_move() -> None:
    """Time is counted in reconciles here."""
    world = World(shard_count=32)
    drive(world, wanted(3), 4)
    for replicas in (5, 3):
        samples = []
        for number in range(80):
            world.settle(NEW)
            world.take(plan.plan(wanted(replicas), world.observed()).step, 4, NEW)
            samples.append((number, excess(msgspec.to_builtins(world.view()))))
        assert world.size == replicas and longest_excess_s(samples) <= 10


def check_goal(world: World, desired: Desired) -> None:
    members = {n: o for n, o in world.numbers.items() if n not in world.removed}
    assert world.size == desired.replicas
    assert sorted(members.values()) == list(range(desired.replicas))
    assert not world.draining - world.removed
    assert set(world.pods.values()) <= {desired.restart_hash}
    for number, (leader, replicas) in world.shards.items():
        assert leader in members
        if number != SYSTEM:
            assert sorted(replicas.values()) == [True] * desired.factor


@pytest.mark.slow
@pytest.mark.generated
@settings(max_examples=examples(200))
@given(
    st.lists(
        st.tuples(st.integers(1, 6), st.sampled_from([NEW, OLD]), st.booleans()),
        min_size=1,
        max_size=5,
    ),
    st.integers(1, 4),
)
@example(changes=[(5, NEW, False)], moves_max=1)
def test_any_sequence_of_changes_completes_by_safe_steps(
    changes: list[tuple[int, str, bool]], moves_max: int
) -> None:
    """Scaling to any size, changed settings and replaced volumes all succeed and keep the
    majorities."""
    world = World()
    for replicas, restart_hash, replaces_volume in changes:
        desired = wanted(replicas, restart_hash=restart_hash)
        drive(world, desired, moves_max)
        check_goal(world, desired)
        if replaces_volume and desired.factor == 3:
            drive(world, replace(desired, replace=replicas - 1), moves_max)
            check_goal(world, desired)


def ready_world(replicas: int = 3) -> World:
    world = World()
    drive(world, wanted(replicas))
    return world


def test_a_started_cluster_is_never_started_again() -> None:
    world = ready_world()
    world.begun = False
    decision = plan.plan(wanted(3), world.observed())
    assert isinstance(decision.step, steps.RecordBootstrap)


def test_the_cluster_starts_only_when_all_pods_report_that_they_wait() -> None:
    world = World(size=3)
    world.settle(NEW)
    observed = world.observed()
    silent = replace(observed, pods=(replace(observed.pods[0], state=""), *observed.pods[1:]))
    decision = plan.plan(wanted(3), silent)
    assert isinstance(decision.step, steps.Wait)
    assert "pod 0" in decision.message
    assert isinstance(plan.plan(wanted(3), observed).step, steps.Bootstrap)


def test_volumes_of_another_cluster_are_not_overwritten() -> None:
    world = World(size=3)
    world.settle(NEW)
    observed = world.observed()
    foreign = replace(
        observed,
        pods=(*observed.pods[:2], replace(observed.pods[2], cluster_id="b" * 32, state="member")),
    )
    decision = plan.plan(wanted(3), foreign)
    assert decision.rejection is not None
    assert decision.rejection[0] == "ForeignVolumes"


def test_a_cluster_that_lost_all_volumes_is_not_started_as_an_empty_one() -> None:
    world = ready_world()
    world.stores.clear()
    observed = replace(world.observed(), view=None)
    decision = plan.plan(wanted(3), observed)
    assert isinstance(decision.step, steps.Wait)
    assert decision.rejection is not None
    assert decision.rejection[0] == "DataMissing"


@pytest.mark.parametrize("replicas", [1, 2])
def test_scaling_down_waits_while_a_shard_lacks_a_replica(replicas: int) -> None:
    world = ready_world(5)
    del world.pods[0]
    decision = plan.plan(wanted(3), world.observed())
    assert isinstance(decision.step, steps.Wait)
    assert decision.rejection is not None
    assert decision.rejection[0] == "UnderReplicated"


@pytest.mark.sampled
@pytest.mark.parametrize(("size", "lost"), [(4, 3), (5, 4), (5, 1), (6, 0)])
def test_a_cluster_that_lost_a_machine_can_shrink(size: int, lost: int) -> None:
    """The pod without a machine may leave, or needs the room of the one that leaves."""
    world = ready_world(size)
    del world.pods[lost]
    world.broken.add(lost)
    desired = wanted(size - 1, rolls=False)
    for _ in range(200):
        world.settle(NEW)
        decision = plan.plan(desired, world.observed())
        world.take(decision.step, 2, NEW)
        if world.size == size - 1:
            break
    assert world.size == size - 1, decision
    world.broken.clear()
    drive(world, wanted(size - 1))
    check_goal(world, wanted(size - 1))


def test_a_cluster_keeps_the_nodes_that_its_shards_need() -> None:
    world = ready_world(5)
    for lost in (0, 1):
        del world.pods[lost]
        world.broken.add(lost)
    decision = plan.plan(wanted(3, rolls=False), world.observed())
    assert decision.rejection is not None
    assert decision.rejection[0] == "UnderReplicated"


def test_a_full_disk_is_called_full() -> None:
    observed = ready_world().observed()
    assert observed.view is not None
    assert find_shortfall(observed) is None
    first, *others = observed.view.nodes
    full = msgspec.structs.replace(first, is_ready=False, conditions=(NodeCondition.DISK_FULL,))
    view = msgspec.structs.replace(observed.view, nodes=[full, *others])
    lack = find_shortfall(replace(observed, view=view))
    assert lack is not None
    assert lack.reason == "DiskFull"
    assert "increase storage.size" in lack.message


def test_scaling_down_waits_if_replicas_must_not_be_moved() -> None:
    decision = plan.plan(wanted(3, mode="Disabled"), ready_world(5).observed())
    assert decision.rejection is not None
    assert decision.rejection[0] == "RebalanceDisabled"


def test_pods_restart_one_at_a_time_after_their_leaders_have_moved() -> None:
    world = ready_world()
    desired = wanted(3, restart_hash=OLD)
    first = plan.plan(desired, world.observed())
    assert isinstance(first.step, steps.TransferLeaders | steps.DeletePod)
    observed = world.observed()
    unavailable = replace(
        observed, pods=(replace(observed.pods[0], is_ready=False), *observed.pods[1:])
    )
    assert isinstance(plan.plan(desired, unavailable).step, steps.Wait)
    deleted = [
        decision.step
        for decision in drive(world, desired)
        if isinstance(decision.step, steps.DeletePod)
    ]
    assert sorted(step.ordinal for step in deleted) == [0, 1, 2]


def test_a_pod_that_does_not_run_is_always_restarted_with_changed_settings() -> None:
    """So a wrong image can be corrected although no pod is ready."""
    world = ready_world()
    observed = world.observed()
    broken = tuple(replace(pod, is_ready=False, error="ImagePullBackOff") for pod in observed.pods)
    decision = plan.plan(wanted(3, restart_hash=OLD), replace(observed, pods=broken, view=None))
    assert isinstance(decision.step, steps.DeletePod)
    assert isinstance(
        plan.plan(wanted(3), replace(observed, pods=broken, view=None)).step, steps.Wait
    )


def test_a_volume_that_its_shards_need_is_not_deleted() -> None:
    world = ready_world()
    del world.pods[1]
    decision = plan.plan(wanted(3, replace=0), world.observed())
    assert decision.rejection is not None
    assert decision.rejection[0] == "UnderReplicated"
    assert plan.plan(wanted(3, replace=7), world.observed()).rejection is not None


def test_a_paused_cluster_is_not_changed() -> None:
    decision = plan.plan(wanted(5, paused=True), ready_world().observed())
    assert isinstance(decision.step, steps.Wait)


def test_evictions_are_allowed_only_while_every_shard_is_complete() -> None:
    world = ready_world()
    assert plan.may_lose(world.observed()) == 1
    del world.pods[2]
    assert plan.may_lose(world.observed()) == 0
