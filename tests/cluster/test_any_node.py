"""Three nodes are one service: each serves every request with the newest state."""

import asyncio
from pathlib import Path

import pytest

from context_node.cluster.replication.pending import WAIT_TICKS_MAX, Reader
from context_node.control.placement.shard_ids import shard_for
from context_node.state.api.errors import PolicyDeleted
from context_node.state.api.requests import PolicyChoice, PutContext, PutPolicy
from support.api.service_calls import append, everything, list_ids
from support.disks.stored_text import files_with
from support.nodes.clusters import TestCluster, cluster_admin, cluster_parts, until
from support.nodes.in_process import SHARDS, NodeLife, run


@pytest.mark.slow
def test_h5_every_node_shows_a_write_that_another_node_acknowledged(tmp_path: Path) -> None:
    async def check() -> None:
        cluster = await TestCluster(tmp_path).start(3)
        for number in range(60):
            writer, reader = cluster.nodes[number % 3], cluster.nodes[(number + 1) % 3]
            result = await append(writer.service, f"c{number % 7}", f"text {number}")
            assert (
                await reader.service.reads.get_context(f"c{number % 7}")
            ).last_seq == result.last_seq
        seen = [await everything(node.service) for node in cluster.nodes]
        assert seen[0] == seen[1] == seen[2]
        assert set(await list_ids(cluster.nodes[2].service)) == {
            f"c{number}" for number in range(7)
        }
        await cluster.stop()

    run(check())


@pytest.mark.slow
@pytest.mark.full
def test_h5_a_follower_that_is_slightly_behind_waits_instead_of_refusing(tmp_path: Path) -> None:
    """Under load, a follower learns the index that a read needs before it learns that the entries
    up to it are committed."""

    async def check() -> None:
        # On a busy machine, this load can stall the nodes' one event loop for a usual timeout.
        cluster = await TestCluster(tmp_path, raft_tick_s=0.2).start(3)
        shard = shard_for("c", SHARDS)
        leader = await cluster.leader(shard)
        followers = [node for node in cluster.nodes if node is not leader]
        stop = asyncio.Event()
        acknowledged = 0

        async def write() -> None:
            nonlocal acknowledged
            while not stop.is_set():
                acknowledged = (await append(leader.service, "c", "text")).last_seq

        async def read(node: NodeLife) -> None:
            for _ in range(200):
                before = acknowledged
                assert (await node.service.reads.get_context("c")).last_seq >= before

        await append(leader.service, "c", "first")
        writes = [asyncio.create_task(write()) for _ in range(8)]
        await asyncio.gather(*(read(node) for node in followers for _ in range(3)))
        stop.set()
        await asyncio.gather(*writes)
        await cluster.stop()

    run(check())


def test_h5_a_read_waits_until_its_read_index_is_applied(tmp_path: Path) -> None:
    async def check() -> None:
        cluster = await TestCluster(tmp_path).start(3)
        leader = await cluster.leader(0)
        replica = next(node for node in cluster.nodes if node is not leader).engine.replicas[0]
        reader = Reader(asyncio.get_running_loop().create_future(), replica.ticks)
        replica.reads._asked[b"asked"] = (replica.ticks, [reader])
        replica.reads.serve([(replica.applied_index + 1, b"asked")], replica.applied_index)
        replica.reads.tick(replica.ticks + WAIT_TICKS_MAX, is_applying=True)  # long entries
        assert not reader.future.done()
        context_id = next(each for each in map(str, range(100)) if shard_for(each, SHARDS) == 0)
        await append(leader.service, context_id, "the entry that it waits for")
        await reader.future
        await cluster.stop()

    run(check())


@pytest.mark.slow
def test_a_policy_is_in_force_on_every_leader_when_its_change_returns(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("context_node.service.policies.COPY_INTERVAL_S", 3600)

    async def check() -> None:
        cluster = await TestCluster(tmp_path).start(3)
        for shard in range(SHARDS):
            await cluster_admin(cluster.nodes[0]).transfer_leader(
                shard, cluster_parts(cluster.nodes[shard % 3]).members.number
            )
        await cluster.nodes[2].service.policies.put_policy(
            "short", PutPolicy("last_n", {"limit": 3})
        )
        for number in range(8):
            await cluster.nodes[number % 3].service.writes.put_context(
                f"c{number}", PutContext(policy=PolicyChoice(ref="short"))
            )

        await cluster.nodes[2].service.policies.delete_policy("short")
        for number in range(8):
            with pytest.raises(PolicyDeleted):
                await cluster.nodes[number % 3].service.writes.put_context(
                    f"d{number}", PutContext(policy=PolicyChoice(ref="short"))
                )
        await cluster.stop()

    run(check())


@pytest.mark.slow
def test_a_purge_removes_the_bytes_from_the_files_of_every_node(tmp_path: Path) -> None:
    async def check() -> None:
        cluster = await TestCluster(tmp_path).start(3)
        phrase = "this text is purged"
        for number in range(5):
            await append(cluster.nodes[0].service, "c", f"{phrase} {number}")
        await until(cluster.is_quiet)
        for node in cluster.nodes:
            await node.vacuum()
            assert files_with(node.options.data_dir, phrase.encode())
        await cluster.nodes[1].service.writes.purge_context("c")
        await until(cluster.is_quiet)
        for node in cluster.nodes:
            assert node.maintenance.vacuum.is_due
            await node.vacuum()
            assert not files_with(node.options.data_dir, phrase.encode())
        await cluster.stop()

    run(check())
