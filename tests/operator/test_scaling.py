"""Scaling never lowers the replication factor."""

import pytest

from context_operator.resources import names
from support.kubernetes.operated_cluster import SYSTEM
from support.kubernetes.operator_runner import Operator, Run


def voters(operator: Operator) -> set[int]:
    shards = operator.cluster.world.shards
    return {sum(replicas.values()) for shard, (_, replicas) in shards.items() if shard != SYSTEM}


@pytest.mark.slow
@pytest.mark.parametrize("sizes", [(1, 3, 2), pytest.param((5, 1), marks=pytest.mark.slow)])
def test_a_cluster_keeps_the_nodes_that_its_factor_needs(run: Run, sizes: tuple[int, ...]) -> None:
    async def check(operator: Operator) -> None:
        for size in sizes[:-1]:
            operator.wish(replicas=size)
            await operator.rest(size)
        operator.wish(replicas=sizes[-1])
        await operator.reconcile()
        await operator.until(lambda: not operator.status.get("operation"), "surplus pods are gone")
        for silent in ({0, 1, 2}, set()):
            operator.cluster.silent = silent
            await operator.restart()
            await operator.reconcile_for(10)
            assert (operator.cluster.world.size, voters(operator)) == (3, {3})
            assert "set shards.replicationFactor to 1" in operator.stall()
        template = operator.kubernetes.get("StatefulSet", "apps", "demo")["spec"]["template"]
        assert template["metadata"]["annotations"].get(names.STAYING, "3") == "3"
        assert operator.condition("ScaleAllowed")["status"] == "False"
        assert [reason for reason, _ in operator.events("Warning")] == ["ReplicationFactor"]
        operator.wish(shards={"replicationFactor": 1})
        await operator.rest(sizes[-1])
        assert (voters(operator), operator.stall()) == ({1}, "")

    run(check)


def test_a_scale_up_whose_pods_never_ran_can_be_undone(run: Run) -> None:
    async def check(operator: Operator) -> None:
        operator.wish(replicas=1)
        await operator.rest(1)
        operator.cluster.fails = lambda ordinal, _spec: {"phase": "Pending"} if ordinal else None
        operator.wish(replicas=3)
        await operator.until(lambda: operator.cluster.world.factor == 3, "the factor is raised")
        operator.wish(replicas=1)
        await operator.rest(1)

    run(check)


@pytest.mark.slow
def test_the_factor_stays_while_the_nodes_report_no_shard_yet(run: Run) -> None:
    async def check(operator: Operator) -> None:
        operator.wish(replicas=3)
        await operator.rest(3)
        world = operator.cluster.world
        world.shards = {
            shard: (held if shard == SYSTEM else (None, {})) for shard, held in world.shards.items()
        }
        operator.wish(replicas=2)
        await operator.reconcile()
        assert world.factor == 3

    run(check)
