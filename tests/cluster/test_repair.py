"""Real nodes on named machines: the condition of a majority, and the repair of a lost node."""

from dataclasses import replace
from pathlib import Path

import pytest

from context_node.cluster.nodes.status import members_watch
from context_node.cluster.replication.shards import SYSTEM_SHARD
from context_node.control.admin import balancer
from context_node.control.health.conditions import NodeCondition
from support.nodes.clusters import TestCluster, cluster_admin, cluster_parts, until
from support.nodes.in_process import run


async def balanced_as(cluster: TestCluster, machines: str, repair_after_s: float = 0.0) -> None:
    """Balance until the only shard has its voters on these machines."""

    async def is_done() -> bool:
        await balancer.turn(cluster_admin(cluster.nodes[0]), 4, repair_after_s=repair_after_s)
        view = await cluster.get_cluster()
        at = {node.number: node.machine for node in view.nodes}
        return all(
            sorted(at[one.node] for one in shard.replicas if one.is_voter) == list(machines)
            and all(one.is_caught_up for one in shard.replicas)
            for shard in view.shards
        )

    await until(is_done)


@pytest.mark.slow
def test_a_majority_is_named_and_ended_and_a_lost_machine_is_replaced(tmp_path: Path) -> None:
    async def check() -> None:
        cluster = TestCluster(tmp_path, shards=1)
        for machine in "aab":
            await cluster.add(machine=machine)
        await balanced_as(cluster, "aab")
        crowded = {(name, NodeCondition.MACHINE_MAJORITY) for name in ("n0", "n1")}

        async def is_known() -> bool:
            return set(cluster.nodes[2].node.conditions()) == crowded

        await until(is_known)
        assert "Machine a holds a majority" in (await cluster.get_cluster()).headline
        await cluster.add(machine="c")
        await balanced_as(cluster, "abc")

        # The second node returns on another machine, with its data.
        moved = cluster.nodes[1]
        await moved.stop()
        moved.options = replace(moved.options, cluster=replace(moved.options.cluster, machine="d"))
        await moved.start()
        await cluster.append("c", "before")
        await cluster.nodes[2].kill()
        await balanced_as(cluster, "acd", repair_after_s=0.3)
        await cluster.append("c", "after")
        await cluster.restart(cluster.nodes[2])

        async def is_back() -> bool:
            await balancer.turn(cluster_admin(cluster.nodes[0]), 4, repair_after_s=0.3)
            system = (await cluster.get_cluster()).shards[-1]
            return any(one.node == 3 and one.is_caught_up for one in system.replicas)

        await until(is_back)
        await cluster.stop()

    run(check())


def test_time_without_a_majority_makes_no_node_overdue(tmp_path: Path) -> None:
    async def check() -> None:
        cluster = await TestCluster(tmp_path, shards=1).start(3)
        watch = cluster_parts(cluster.nodes[0]).watch
        await cluster.nodes[2].kill()

        async def is_counted() -> bool:
            return (await cluster.get_cluster()).nodes[2].unreachable_s > 0

        await until(is_counted)
        await cluster.nodes[1].kill()

        async def is_quorum_lost() -> bool:
            return 2 in watch.unreachable_s() and not watch._is_led(SYSTEM_SHARD)

        await until(is_quorum_lost)
        before = dict(watch.unreachable_s())
        watch._looked_at -= members_watch.CHECK_GAP_S_MAX
        watch.note_links()
        assert watch.unreachable_s() == before
        await cluster.stop()

    run(check())
