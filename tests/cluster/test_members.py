"""A node stays a member of its cluster after a restart, also at another address and without
replicas."""

import asyncio
from collections.abc import Awaitable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from context_node.cluster.replication.shards import replica_id_on
from context_node.storage.errors import StorageFailed
from support.api.service_calls import append, history, message_texts
from support.nodes.clusters import TestCluster, cluster_admin, cluster_parts, until
from support.nodes.in_process import NodeLife, life, run


async def is_done(work: Awaitable[Any]) -> bool:
    """Await something and return true, for `until`."""
    await work
    return True


def keeps_members(node: NodeLife) -> bool:
    """Whether the members are on the node's disk."""
    return node.node.store.log is not None and bool(node.node.store.log.notes.nodes)


@pytest.mark.slow
def test_a_single_node_grows_into_a_cluster_for_ever(tmp_path: Path) -> None:
    """Afterwards its data directory cannot be served without the cluster."""

    async def check() -> None:
        alone = await life(tmp_path / "n0").start()
        await append(alone.service, "c", "from before")
        await alone.stop()
        cluster = await TestCluster(tmp_path).start(3)
        assert message_texts(await history(cluster.nodes[2].service, "c")) == ["from before"]
        await cluster.stop()
        with pytest.raises(StorageFailed, match="belongs to a cluster"):
            await life(tmp_path / "n0").start()

    run(check())


@pytest.mark.slow
def test_a_member_does_not_start_with_another_number_of_shards(tmp_path: Path) -> None:
    """Ids are hashed to shards. With another number of them the node would look for contexts in the
    wrong ones."""

    async def check() -> None:
        cluster = await TestCluster(tmp_path, shards=4).start(3)
        node = cluster.nodes[2]
        await node.stop()
        with pytest.raises(StorageFailed, match="holds 4 shards, not 8"):
            await life(
                node.options.data_dir, cluster=node.options.cluster, node_name="n2", shards=8
            ).start()
        await cluster.stop()

    run(check())


@pytest.mark.slow
def test_s3_a_restarted_node_without_the_system_group_still_knows_the_members(
    tmp_path: Path,
) -> None:
    """Otherwise it would connect to no node, and its replicas could not vote (found by a chaos
    run)."""

    async def check() -> None:
        cluster = await TestCluster(tmp_path).start(3)
        newcomer = await cluster.add()
        number = cluster_parts(newcomer).members.number

        async def has_members() -> bool:
            return keeps_members(newcomer)

        await until(has_members)
        await cluster_parts(newcomer).conf_changes.create_replica(
            0, replica_id_on(number, b"12345")
        )
        await newcomer.kill()
        newcomer.options = replace(
            newcomer.options, cluster=replace(newcomer.options.cluster, join=())
        )
        await newcomer.start()
        await append(newcomer.service, "c", "through the members on its disk")
        await cluster.stop()

    run(check())


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.parametrize("moved", [(1, 2), (0, 1), (0, 1, 2)])
def test_s3_a_majority_that_restarts_at_new_addresses_forms_the_cluster_again(
    tmp_path: Path, moved: tuple[int, ...]
) -> None:
    """The log still has the old addresses, and without a quorum it cannot get the new ones."""

    async def check() -> None:
        cluster = await TestCluster(tmp_path).start(3)
        await append(cluster.nodes[0].service, "c", "before")
        for index in moved:
            await cluster.nodes[index].kill()
        for index in moved:
            # If all nodes move, the others need the new address of one.
            cluster.move(cluster.nodes[index], join=(0,) if len(moved) == 3 and index else ())
        for index in moved:
            await cluster.nodes[index].start()
        await cluster.all_led()
        for index, node in enumerate(cluster.nodes):
            await cluster.append("c", f"after {index}", index)

            async def has_it(node: NodeLife = node, text: str = f"after {index}") -> bool:
                return message_texts(await history(node.service, "c"))[-1] == text

            await until(has_it)

        async def has_new_addresses() -> bool:
            recorded = {one.number: one.peer_address for one in (await cluster.get_cluster()).nodes}
            return recorded == {
                cluster_parts(node).members.number: f"127.0.0.1:{port}"
                for node, port in zip(cluster.nodes, cluster.ports, strict=True)
            }

        await until(has_new_addresses)
        await cluster.stop()

    run(check())


@pytest.mark.slow
def test_s3_moved_nodes_find_each_other_through_a_member_that_waits_to_join(
    tmp_path: Path,
) -> None:
    """The waiting node has no replica and needs a majority to join. It must still connect to a
    moved node as the member that it is."""

    async def check() -> None:
        cluster = await TestCluster(tmp_path).start(3)
        waiting = await cluster.add()

        async def has_members() -> bool:
            return keeps_members(waiting)

        await until(has_members)
        await append(cluster.nodes[0].service, "c", "before")
        for node in cluster.nodes:
            await node.kill()
        for node in cluster.nodes[:3]:
            # Node 1 starts first and asks the waiting node; the others ask node 1.
            cluster.move(node, join=(3,) if node is cluster.nodes[1] else (1,))
        starting = asyncio.create_task(waiting.start())
        await cluster.nodes[1].start()
        moved = f"127.0.0.1:{cluster.ports[1]}"

        async def knows_the_address() -> bool:
            members = cluster_parts(waiting).members
            return moved in [members.peer_address(one) for one in members.all()]

        await until(knows_the_address)
        await cluster.nodes[0].start()
        await cluster.nodes[2].start()
        await starting
        await until(lambda: is_done(append(waiting.service, "c", "through the waiting node")))
        await cluster.stop()

    run(check())


@pytest.mark.slow
def test_a_member_without_replicas_restarts_as_the_same_member(tmp_path: Path) -> None:
    """This node started the cluster and has no `join`, and old state files are left on its disk.
    It neither starts another cluster nor refuses to start."""

    async def check() -> None:
        cluster = await TestCluster(tmp_path).start(4)
        first, number = cluster.nodes[0], cluster_parts(cluster.nodes[0]).members.number
        await append(first.service, "c", "kept")
        files = {path: path.read_bytes() for path in (tmp_path / "n0" / "state").glob("*.db")}
        admin = cluster_admin(cluster.nodes[1])
        for shard in (await admin.get_cluster()).shards:
            if shard.leader == number:
                await until(
                    lambda shard=shard: is_done(admin.transfer_leader(shard.shard, number + 1))
                )
            own = next(one.replica_id for one in shard.replicas if one.node == number)
            await until(
                lambda shard=shard, own=own: is_done(admin.change_members(shard.shard, (), (own,)))
            )

        async def has_no_replicas() -> bool:
            return not first.replicas

        await until(has_no_replicas)
        # The removal of a replica is durable with the next commit. After an earlier kill the node
        # would rightly restart with the replica.
        await first.engine.log_job(lambda log: None)
        cluster_id = cluster_parts(first).connections.transport.identity.cluster_id
        await first.kill()
        for path, content in files.items():
            path.write_bytes(content)
        await cluster.restart(first)
        assert cluster_parts(first).members.number == number
        assert cluster_parts(first).connections.transport.identity.cluster_id == cluster_id
        assert not first.replicas
        assert message_texts(await history(first.service, "c")) == ["kept"]
        await first.kill()
        with pytest.raises(StorageFailed, match="belongs to a cluster"):
            await life(tmp_path / "n0", node_name="n0").start()
        await cluster.stop()

    run(check())


def test_a_member_does_not_join_another_cluster(tmp_path: Path) -> None:
    async def check() -> None:
        one, other = (
            await TestCluster(tmp_path / "one").start(1),
            await TestCluster(tmp_path / "other").start(1),
        )
        member = await one.add("member")
        await member.kill()
        join = (f"127.0.0.1:{other.ports[0]}",)
        member.options = replace(member.options, cluster=replace(member.options.cluster, join=join))
        # The node also asks the members of its own cluster. They must not respond.
        await one.nodes[0].stop()
        with pytest.raises(RuntimeError, match="data belongs to cluster"):
            await member.start()
        names = [node.name for node in cluster_parts(other.nodes[0]).members.all()]
        assert names == ["n0"], "the other cluster registered the node"
        await other.stop()

    run(check())


def test_the_error_for_a_peer_port_in_use_names_the_option(tmp_path: Path) -> None:
    async def check() -> None:
        cluster = await TestCluster(tmp_path).start(1)
        other = life(tmp_path / "other", cluster=cluster.nodes[0].options.cluster)
        with pytest.raises(RuntimeError, match="--peer-port"):
            await other.start()
        await other.stop()
        await cluster.stop()

    run(check())
