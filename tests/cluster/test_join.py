"""A cluster is started once, by an administrator's request to one of the waiting nodes. A removed
store never becomes a member again."""

import asyncio
from dataclasses import replace
from pathlib import Path

import pytest

from context_node.base.config.settings import ClusterOptions
from context_node.cluster.nodes.membership import StoreRemoved
from context_node.state.api.errors import Unavailable, Unprocessable
from context_node.state.api.requests import PutPolicy
from context_node.storage.errors import StorageFailed
from support.api.service_calls import append, history, message_texts
from support.machine.ports import free_port
from support.nodes.clusters import SECRET, TestCluster, cluster_admin, until
from support.nodes.in_process import NodeLife, life, run

FIRST, SECOND = "a" * 32, "b" * 32


def waiting_nodes(folder: Path, count: int, **changes: object) -> list[NodeLife]:
    """Nodes that all have the same `join` list, as the pods of a StatefulSet have."""
    ports = [free_port() for _ in range(count)]
    join = tuple(f"127.0.0.1:{port}" for port in ports)
    nodes = []
    for index, port in enumerate(ports):
        cluster = ClusterOptions(
            peer_port=port, cluster_secret=SECRET, join=join, raft_tick_s=0.02, report_s=0.05
        )
        nodes.append(
            life(
                folder / f"n{index}",
                node_name=f"n{index}",
                cluster=replace(cluster, **changes),
                shards=4,
            )
        )  # type: ignore[arg-type]
    return nodes


async def is_waiting(node: NodeLife) -> bool:
    return hasattr(node, "node") and cluster_admin(node).describe_self().state == "waiting"


def test_nodes_wait_until_one_of_them_starts_the_cluster(tmp_path: Path) -> None:
    async def check() -> None:
        nodes = waiting_nodes(tmp_path, 3)
        starts = [asyncio.create_task(node.start()) for node in nodes]
        for node in nodes:
            await until(lambda node=node: is_waiting(node))
        assert not any(start.done() for start in starts)
        cluster_admin(nodes[0]).begin_cluster(FIRST)
        await asyncio.gather(*starts)
        views = [cluster_admin(node).describe_self() for node in nodes]
        assert {view.cluster_id for view in views} == {FIRST}
        assert views[0].number == 1
        assert {view.state for view in views} == {"member"}
        await append(nodes[2].service, "c", "kept")
        # The same request again changes nothing, and members refuse another id.
        cluster_admin(nodes[0]).begin_cluster(FIRST)
        for node in nodes:
            with pytest.raises(Unprocessable, match=FIRST):
                cluster_admin(node).begin_cluster(SECOND)
        assert message_texts(await history(nodes[1].service, "c")) == ["kept"]
        for node in reversed(nodes):
            await node.stop()

    run(check())


def test_a_node_starts_only_the_cluster_of_its_settings(tmp_path: Path) -> None:
    async def check() -> None:
        (node,) = waiting_nodes(tmp_path, 1, cluster_id=FIRST, join=("127.0.0.1:1",))
        start = asyncio.create_task(node.start())
        await until(lambda: is_waiting(node))
        with pytest.raises(Unprocessable, match=FIRST):
            cluster_admin(node).begin_cluster(SECOND)
        cluster_admin(node).begin_cluster(FIRST)
        await start
        await append(node.service, "c", "kept")
        with pytest.raises(StorageFailed, match=f"belongs to cluster {FIRST}"):
            await node.restart(cluster=replace(node.options.cluster, cluster_id=SECOND))
        node.options = replace(
            node.options, cluster=replace(node.options.cluster, cluster_id=FIRST)
        )
        await node.start()
        assert message_texts(await history(node.service, "c")) == ["kept"]
        await node.stop()

    run(check())


def test_a_member_without_replicas_never_starts_a_second_cluster(tmp_path: Path) -> None:
    """Its data directory is as empty as a new one, but belongs to a cluster."""

    async def check() -> None:
        cluster = await TestCluster(tmp_path).start(1)
        newcomer = await cluster.add()
        cluster_id = cluster_admin(newcomer).describe_self().cluster_id
        assert newcomer.replicas == []
        await newcomer.stop()
        await cluster.nodes[0].kill()
        start = asyncio.create_task(newcomer.start())

        async def has_no_effect() -> bool:
            try:
                cluster_admin(newcomer).begin_cluster(cluster_id)
            except Unavailable:
                return False
            return (
                newcomer.replicas == []
                if newcomer.node.store.engine is not None
                else cluster_admin(newcomer).describe_self().number == 0
            )

        await until(has_no_effect)
        with pytest.raises(Unprocessable, match="already"):
            cluster_admin(newcomer).begin_cluster(SECOND)
        start.cancel()
        await asyncio.gather(start, return_exceptions=True)
        await newcomer.kill()

    run(check())


def test_a_removed_node_exits_and_joins_with_a_new_store_if_allowed(tmp_path: Path) -> None:
    async def check() -> None:
        cluster = await TestCluster(tmp_path).start(1)
        newcomer = await cluster.add()
        before = cluster_admin(newcomer).describe_self()
        await newcomer.stop()
        await cluster_admin(cluster.nodes[0]).mark_node(before.number, removed=True)
        with pytest.raises(StoreRemoved):
            await newcomer.start()
        newcomer.options = replace(
            newcomer.options, cluster=replace(newcomer.options.cluster, renew_removed=True)
        )
        await newcomer.start()
        after = cluster_admin(newcomer).describe_self()
        assert (after.store, after.number) != (before.store, before.number)
        assert after.number > before.number
        await cluster.stop()

    run(check())


@pytest.mark.slow
def test_a_running_node_that_may_renew_exits_when_it_is_removed(tmp_path: Path) -> None:
    async def check() -> None:
        cluster = await TestCluster(tmp_path).start(1)
        newcomer = await cluster.add()
        await newcomer.restart(cluster=replace(newcomer.options.cluster, renew_removed=True))
        before = cluster_admin(newcomer).describe_self()
        await cluster_admin(cluster.nodes[0]).mark_node(before.number, removed=True)

        async def has_ended() -> bool:
            return any(isinstance(error, StoreRemoved) for error in newcomer.fatal)

        await until(has_ended)
        newcomer.fatal.clear()
        await newcomer.restart()
        assert cluster_admin(newcomer).describe_self().store != before.store
        await cluster.stop()

    run(check())


@pytest.mark.slow
def test_every_node_reports_its_policies(tmp_path: Path) -> None:
    async def check() -> None:
        cluster = await TestCluster(tmp_path).start(3)
        await cluster.nodes[1].service.policies.put_policy(
            "p", PutPolicy(strategy="last_n", config={"limit": 5})
        )

        async def have_it() -> bool:
            nodes = await cluster_admin(cluster.nodes[2]).policies()
            return [one.policies.get("p") for one in nodes] == [1, 1, 1]

        await until(have_it)
        assert [one.is_alive for one in await cluster_admin(cluster.nodes[0]).policies()] == [
            True
        ] * 3
        await cluster.nodes[1].kill()
        assert [one.is_alive for one in await cluster_admin(cluster.nodes[0]).policies()].count(
            False
        ) == 1
        await cluster.stop()

    run(check())
