"""Every node knows the conditions of the others and of the shards without asking anybody."""

import shutil
import socket
from dataclasses import replace
from pathlib import Path

import pytest

from context_node.cluster.nodes import rpc
from context_node.cluster.nodes.status import members_watch
from context_node.cluster.replication.shards import SYSTEM_SHARD
from context_node.control.health.conditions import NodeCondition
from context_node.state.api.errors import Unavailable
from context_node.state.shard.cluster_state import RegisterNode
from context_node.storage.errors import StorageFailed
from support.machine.ports import free_port
from support.nodes.clusters import TestCluster, cluster_admin, cluster_parts, until
from support.nodes.in_process import NodeLife, life, run


def conditions(node: NodeLife) -> set[tuple[str, str]]:
    return set(node.node.conditions())


def shards(node: NodeLife) -> tuple[int, int, int]:
    """Unreachable nodes, shards that lost their quorum, and under-replicated shards."""
    watch = cluster_parts(node).watch
    return watch.count_unreachable(), watch.count_leaderless(), watch.count_under_replicated()


@pytest.mark.slow
def test_s3_dead_nodes_and_a_lost_volume_are_known_everywhere(tmp_path: Path) -> None:
    async def check() -> None:
        cluster = await TestCluster(tmp_path, shards=2).start(3)
        first, second, third = cluster.nodes

        async def are_well() -> bool:
            return all(shards(node) == (0, 0, 0) and not conditions(node) for node in cluster.nodes)

        await until(are_well)
        await third.kill()

        async def is_one_unreachable() -> bool:
            return all(
                shards(node) == (1, 0, 2)
                and conditions(node) == {("n2", NodeCondition.UNREACHABLE)}
                for node in (first, second)
            )

        await until(is_one_unreachable)
        await second.kill()

        async def is_majority_lost() -> bool:
            return shards(first)[:2] == (2, 2)

        await until(is_majority_lost)
        await cluster.restart(second)
        cluster.wipe(third, "another disk")
        await cluster.restart(third)

        async def is_data_lost() -> bool:
            return all(
                ("n2", NodeCondition.DATA_LOST) in conditions(node) and shards(node) == (1, 0, 2)
                for node in (first, second)
            )

        await until(is_data_lost)
        lost = next(node for node in (await cluster.get_cluster()).nodes if not node.is_alive)
        assert lost.conditions == (NodeCondition.DATA_LOST,)
        await cluster.stop()

    run(check())


@pytest.mark.slow
def test_an_interrupted_network_is_named_and_hides_no_node(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only n0 cannot reach n2, so n2 counts as reachable. Every node gives the same view."""
    monkeypatch.setattr(members_watch, "PARTITIONED_S", 0.2)

    async def check() -> None:
        cluster = await TestCluster(tmp_path, shards=2).start(3)
        first, second, third = cluster.nodes
        transport, number = (
            cluster_parts(first).connections.transport,
            cluster_parts(third).members.number,
        )
        connect = transport.connect

        def connect_others(node: int, host: str, port: int, store: str) -> None:
            if node != number:
                connect(node, host, port, store)

        monkeypatch.setattr(transport, "connect", connect_others)
        transport.forget(number)

        async def is_named() -> bool:
            return all(
                conditions(node) == {("n0", NodeCondition.PARTITIONED)} and shards(node)[1] == 0
                for node in (first, second)
            )

        await until(is_named)
        for node in cluster.nodes:
            view = await cluster_admin(node).get_cluster()
            assert all(one.is_alive for one in view.nodes)
            assert "n0 cannot reach all nodes" in view.headline
            assert "no connection to n2" in view.nodes[0].reason
        await cluster.stop()

    run(check())


@pytest.mark.slow
def test_a_wrong_clock_and_a_wrong_secret_are_named(tmp_path: Path) -> None:
    async def check() -> None:
        cluster = await TestCluster(tmp_path, shards=2).start(3)
        first, second, third = cluster.nodes
        clock, options = third.clock, third.options
        third.clock = lambda: clock() + 3 * 3_600_000
        await third.restart()

        async def is_clock_named() -> bool:
            return all(
                conditions(node) == {("n2", NodeCondition.CLOCK_SKEW)} for node in cluster.nodes
            )

        await until(is_clock_named)
        assert "3:00:0" in (await cluster.get_cluster()).nodes[2].reason
        secret = "the secret of another cluster"
        third.clock = clock
        await third.restart(cluster=replace(options.cluster, cluster_secret=secret))

        async def is_secret_named() -> bool:
            return all(
                conditions(node) == {("n2", NodeCondition.SECRET_MISMATCH)}
                for node in (first, second)
            )

        await until(is_secret_named)
        await cluster.stop()

    run(check())


@pytest.mark.slow
def test_a_node_that_cannot_start_tells_the_others_why(tmp_path: Path) -> None:
    """It takes no part in the cluster, so its reports cannot say it."""

    async def check() -> None:
        cluster = await TestCluster(tmp_path, shards=2).start(3)
        first, third = cluster.nodes[0], cluster.nodes[2]
        await third.stop()
        with socket.socket() as holder:
            holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            holder.bind(("127.0.0.1", cluster.ports[2]))
            holder.listen()
            for wanted in (
                NodeCondition.FAILED,
                NodeCondition.FAILED,
                NodeCondition.FAILED,
                NodeCondition.RESTARTING,
            ):
                with pytest.raises(RuntimeError, match="Cannot listen"):
                    await third.start()
                await third.kill()

                async def is_known(wanted: NodeCondition = wanted) -> bool:
                    return conditions(first) == {("n2", wanted)}

                await until(is_known)
            seen = (await cluster.get_cluster()).nodes[2]
            assert not seen.is_alive and "Cannot listen" in seen.reason
        await third.start()

        async def is_back() -> bool:
            # It has ended several times a moment ago.
            return conditions(first) == {("n2", NodeCondition.RESTARTING)} and shards(first)[0] == 0

        await until(is_back)
        await cluster.stop()

    run(check())


def test_a_second_node_with_a_name_or_a_copy_of_the_data_is_refused(tmp_path: Path) -> None:
    """Two nodes with the same replicas would vote twice."""

    async def check() -> None:
        cluster = await TestCluster(tmp_path, shards=2).start(2)
        second = cluster.nodes[1]
        namesake = RegisterNode(0, "f" * 32, "n1", "127.0.0.1:1", "", "", second.options.revision)
        with pytest.raises(Unavailable, match="--node-name"):
            await cluster_parts(second).endpoint.call_leader(SYSTEM_SHARD, rpc.join, namesake, "")
        await second.stop()
        shutil.copytree(tmp_path / "n1", tmp_path / "copy")
        await second.start()
        elsewhere = replace(second.options.cluster, peer_port=free_port())
        copy = life(tmp_path / "copy", node_name="n1", cluster=elsewhere, shards=2)
        with pytest.raises(StorageFailed, match="a copy of the data of n1"):
            await copy.start()
        await copy.kill()

        async def is_well() -> bool:
            return not conditions(cluster.nodes[0])

        await until(is_well)
        await cluster.stop()

    run(check())
