"""Replicas move between nodes, one safe and repeatable step at a time."""

import asyncio
import os
from pathlib import Path

import pytest

from context_node.cluster.nodes.rpc import ReportedShard
from context_node.cluster.replication.shards import host_node, replica_id_on
from context_node.control.placement.shard_ids import shard_for
from context_node.state.api.errors import Unprocessable
from support.api.service_calls import history, message_texts
from support.nodes.clusters import TestCluster, cluster_admin, cluster_parts, until
from support.nodes.in_process import SHARDS, run


@pytest.mark.slow
def test_s4_a_shard_moves_under_load_and_leaves_no_files_behind(tmp_path: Path) -> None:
    async def check() -> None:
        cluster = await TestCluster(tmp_path).start(3)
        newcomer = await cluster.add()
        source, number = cluster.nodes[2], cluster_parts(newcomer).members.number
        admin = cluster_admin(cluster.nodes[0])
        context_id = "c"
        shard = shard_for(context_id, SHARDS)
        written: list[str] = []
        stop = asyncio.Event()

        async def write() -> None:
            while not stop.is_set():
                text = f"text {len(written)}"
                await cluster.append(context_id, text, len(written))
                written.append(text)

        writing = asyncio.create_task(write())
        if await cluster.leader(shard) is source:
            await admin.transfer_leader(shard, cluster_parts(cluster.nodes[0]).members.number)
        await admin.add_learner(shard, number)
        source_id = source.engine.replicas[shard].group.replica_id

        async def is_moved() -> bool:
            view = next(each for each in (await admin.get_cluster()).shards if each.shard == shard)
            new = next(one for one in view.replicas if one.node == number)
            if not new.is_voter and new.is_caught_up:
                await admin.change_members(shard, (new.replica_id,), (source_id,))
            return new.is_voter

        await until(is_moved)

        async def is_gone() -> bool:
            files = os.listdir(os.path.join(source.options.data_dir, "state"))
            return shard not in source.engine.replicas and not any(
                name.startswith(f"{shard:05d}-") for name in files
            )

        await until(is_gone)
        stop.set()
        await writing
        # The old node has no replica of the shard now and forwards the request.
        assert message_texts(await history(source.service, context_id)) == written
        assert message_texts(await history(newcomer.service, context_id)) == written
        await source.restart()
        assert shard not in source.engine.replicas
        assert message_texts(await history(source.service, context_id)) == written
        await cluster.stop()

    run(check())


@pytest.mark.slow
def test_steps_are_idempotent_and_harmful_ones_are_refused(tmp_path: Path) -> None:
    async def check() -> None:
        cluster = await TestCluster(tmp_path).start(3)
        admin = cluster_admin(cluster.nodes[1])
        leader = cluster_parts(await cluster.leader(0)).members.number
        view = next(each for each in (await admin.get_cluster()).shards if each.shard == 0)
        own = next(one.replica_id for one in view.replicas if one.node == leader)
        await admin.add_learner(0, leader)
        with pytest.raises(Unprocessable, match="transfer its leadership first"):
            await admin.change_members(0, (), (own,))
        with pytest.raises(Unprocessable, match="no node 77"):
            await admin.add_learner(0, 77)
        with pytest.raises(Unprocessable, match="no shard 9"):
            await admin.transfer_leader(9, leader)
        other = next(one.node for one in view.replicas if one.node != leader)
        for _ in range(2):
            await admin.transfer_leader(0, other)
        assert cluster_parts(await cluster.leader(0)).members.number == other
        await admin.set_replication(5, epoch=7)
        with pytest.raises(Unprocessable, match="newer administrator"):
            await admin.set_replication(3, epoch=6)
        for step in (
            admin.add_learner(0, other, epoch=6),
            admin.change_members(0, (), (), epoch=6),
            admin.transfer_leader(0, leader, 6),
        ):
            with pytest.raises(Unprocessable, match="newer administrator"):
                await step
        assert cluster_parts(await cluster.leader(0)).members.number == other
        await admin.transfer_leader(0, leader, epoch=8)
        with pytest.raises(Unprocessable, match="newer administrator"):
            await admin.raise_level(1, epoch=7)
        with pytest.raises(Unprocessable, match="drain it first"):
            await admin.mark_node(leader, removed=True)
        await cluster.stop()

    run(check())


def test_a_replica_id_contains_the_number_of_its_node(tmp_path: Path) -> None:
    async def check() -> None:
        cluster = await TestCluster(tmp_path).start(3)
        for node in cluster.nodes:
            ids = [replica.group.replica_id for replica in node.replicas]
            assert {host_node(one) for one in ids} == {cluster_parts(node).members.number}
        await cluster.stop()

    run(check())


@pytest.mark.slow
def test_a_new_leader_reports_members_only_after_an_entry_of_its_term(tmp_path: Path) -> None:
    """Its configuration may be seconds old. A replica that was added in that time would be dropped
    (found by a chaos run)."""

    async def check() -> None:
        cluster = await TestCluster(tmp_path).start(3)
        leader = await cluster.leader(0)
        replica = leader.engine.replicas[0]
        assert any(led.shard == 0 for led in cluster_parts(leader).heartbeat._led())
        replica.applied_term -= 1
        assert not any(led.shard == 0 for led in cluster_parts(leader).heartbeat._led())
        replica.applied_term += 1
        await cluster.stop()

    run(check())


@pytest.mark.slow
def test_h1_a_blank_replica_is_kept_until_its_leader_adds_it(tmp_path: Path) -> None:
    """If the node dropped it too early, the learner could never catch up, and the shard's moves
    would wait for it for ever."""

    async def check() -> None:
        cluster = await TestCluster(tmp_path).start(3)
        newcomer = await cluster.add()
        number = cluster_parts(newcomer).members.number
        replica_id = replica_id_on(number, b"12345")
        await cluster_parts(newcomer).conf_changes.create_replica(0, replica_id)
        await newcomer.kill()
        await newcomer.start()
        leader = cluster_parts(await cluster.leader(0)).members.number
        cluster_parts(newcomer).conf_changes._drop_if_removed(
            leader, ReportedShard(0, 99, 99, (), 0)
        )
        await asyncio.sleep(0)
        assert newcomer.engine.replicas[0].group.replica_id == replica_id
        await cluster.stop()

    run(check())
