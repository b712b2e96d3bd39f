"""A cluster stalls if most replicas of a shard are gone for good, but not if they may return."""

from dataclasses import replace

import pytest

from context_operator.planning.shortfall import find_lost_majority
from support.kubernetes.operated_cluster import SYSTEM, World
from support.kubernetes.operator_runner import Operator, Run


def test_two_lost_volumes_of_three_stall_the_cluster_with_the_runbooks_link(run: Run) -> None:
    async def check(operator: Operator) -> None:
        operator.wish()
        await operator.rest(3)
        for name in ("demo-1", "demo-2"):
            operator.kubernetes.delete("PersistentVolumeClaim", "apps", f"data-{name}")
            operator.kubernetes.delete("Pod", "apps", name)

        await operator.reconcile_for(20)

        assert operator.stall().startswith("MajorityLost: Pods 1, 2 have empty volumes")
        assert operator.stall().endswith("troubleshooting.md#the-majority-is-lost")
        for kind in ("Ready", "Available", "Degraded"):
            assert operator.condition(kind)["reason"] == "QuorumLost"
            assert "They recover" not in operator.condition(kind)["message"]

    run(check)


@pytest.mark.parametrize(
    ("down", "emptied", "is_lost"),
    [
        ({1, 2}, set(), False),
        ({1}, {2}, False),
        (set(), {1, 2}, True),
        ({1}, {3, 4}, False),  # They had no replica of the shard.
    ],
)
def test_only_empty_volumes_count_as_lost(down: set[int], emptied: set[int], is_lost: bool) -> None:
    world = World(size=5, begun=True, pods=dict.fromkeys(range(5), "hash"))
    world.stores = {ordinal: world.join(ordinal) for ordinal in range(5)}
    world.shards = {
        0: (2, dict.fromkeys((1, 2, 3), True)),
        SYSTEM: (1, dict.fromkeys(range(1, 6), True)),
    }
    for ordinal in down:
        del world.pods[ordinal]
    for ordinal in emptied:
        world.stores[ordinal] = 0
    waiting = world.observed()
    for ordinal in emptied:
        world.stores[ordinal] = world.join(ordinal)
    joined = world.observed()

    for observed in (waiting, joined):
        assert (find_lost_majority(observed) is not None) == is_lost
    assert find_lost_majority(replace(waiting, view=None)) is None
