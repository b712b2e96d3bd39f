"""A cluster serves no corrupt data, and replaces the replicas that have it (H7, P14)."""

import asyncio
import os
from collections.abc import Awaitable
from functools import partial
from pathlib import Path

import pytest

from context_node.base.config.settings import ScrubOptions
from context_node.cluster.replication.replica import Replica
from context_node.cluster.replication.shards import SYSTEM_SHARD
from context_node.control.health.conditions import NodeCondition
from context_node.raft import ConfState
from context_node.state.api.errors import Unavailable
from support.api.service_calls import append, history, message_texts
from support.disks.damage import change_text
from support.disks.stored_text import change_messages, files_with
from support.fault_runs.corruption_run import (
    balanced_cluster,
    damage_clusters,
    databases,
    is_repaired,
    scrub,
)
from support.machine import waiting
from support.machine.effort import EFFORT
from support.nodes.clusters import TestCluster, cluster_admin, cluster_parts, until
from support.nodes.in_process import BY_HAND, NodeLife, run

PAY = "Pay 100 euros"


async def has_three_voters(replica: Replica) -> bool:
    members = ConfState.decode(replica.conf_state)
    return len(members.voters) == 3 and not members.joint


def falsify(node: NodeLife, pattern: str) -> Path:
    return change_text(node.options.data_dir, pattern, b"Pay 100", b"Pay 900")


async def stored(cluster: TestCluster) -> None:
    """Append the message, and wait until it is in every state database."""
    await cluster.append("chat", PAY)
    await until(cluster.is_quiet)
    for node in cluster.nodes:
        await node.vacuum()


async def check_repaired(cluster: TestCluster, texts: list[str]) -> None:
    await until(lambda: is_repaired(cluster))
    for node in cluster.nodes:
        node.forget_all()
        assert message_texts(await until(lambda node=node: history(node.service, "chat"))) == texts
    files = files_with(cluster.folder, b"Pay 900")
    assert [name for name in files if "snapshot" not in Path(name).name] == []


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 2], ids=["the leader", "two of three"])
def test_h7_a_scrub_finds_a_wrong_bit_and_the_cluster_repairs_it(
    count: int, tmp_path: Path
) -> None:
    async def check() -> None:
        async with balanced_cluster(tmp_path, shards=1, scrub=ScrubOptions(0.3)) as cluster:
            await stored(cluster)
            leader = await cluster.leader(0)
            victims = sorted(cluster.nodes, key=lambda node: node is not leader)[:count]
            files = [falsify(node, "state/00000-????????.db") for node in victims]
            await waiting.until(lambda: not any(map(Path.exists, files)), "new files", 30)
            await check_repaired(cluster, [PAY])
            assert [node.node.store.directory.corruptions for node in victims] == [1] * count

    run(check())


def test_a_corrupt_leader_sends_no_snapshot_and_keeps_the_only_copy(tmp_path: Path) -> None:
    async def check() -> None:
        cluster = await TestCluster(tmp_path, shards=1).start(1)
        await stored(cluster)
        (first,) = cluster.nodes
        file = falsify(first, "state/*.db")
        second = await cluster.add()
        await until(
            lambda: _done(cluster_admin(first).add_learner(0, cluster_parts(second).members.number))
        )
        await waiting.until(lambda: first.node.store.has_corrupt_data, "the snapshot to fail")
        assert "ata on n0 is corrupt" in (await cluster.get_cluster()).headline
        assert second.engine.replicas[0].applied_index == 0
        await cluster.stop()
        assert file.exists()

    run(check())


async def _done(step: Awaitable[None]) -> bool:
    await step
    return True


@pytest.mark.slow
def test_h7_a_node_whose_log_has_lost_entries_does_not_vote(tmp_path: Path) -> None:
    """With the node that missed them, it would be a majority that gives their seqs out again."""

    async def check() -> None:
        async with balanced_cluster(tmp_path, shards=1, maintenance=BY_HAND) as cluster:
            healthy, damaged, behind = cluster.nodes
            for node in cluster.nodes:
                # Otherwise a node may restart with older voters, whose majority needs `damaged`.
                system = node.engine.replicas[SYSTEM_SHARD]
                await until(partial(has_three_voters, system))
                await until(partial(node.maintenance.checkpoint, system))
            await cluster.append("chat", "first")
            await behind.kill()
            await cluster.append("chat", PAY)
            await healthy.kill()
            await damaged.kill()
            falsify(damaged, "log.db-wal")
            states = databases(damaged, "state/?????-????????.db")
            await behind.start()
            starting = asyncio.create_task(damaged.start())
            with pytest.raises(Unavailable):
                await append(behind.service, "chat", "must not get seq 2")
            assert not starting.done()
            assert all(map(Path.exists, [*states, tmp_path / "n1/log.db.corrupt-wal"]))
            await healthy.start()
            await starting
            await cluster.append("chat", "third")
            await check_repaired(cluster, ["first", PAY, "third"])
            assert not any(map(Path.exists, states))

    run(check())


@pytest.mark.slow
def test_a_replica_that_differs_is_stopped_and_the_runbook_replaces_it(tmp_path: Path) -> None:
    async def check() -> None:
        async with balanced_cluster(tmp_path, shards=1) as cluster:
            await stored(cluster)
            odd = await cluster.leader(0)
            store = odd.engine.replicas[0].store
            change_messages(store, b"Pay 100", b"Pay 900")
            for node in sorted(cluster.nodes, key=lambda node: node is odd):
                await until(lambda node=node: scrub(node))
                assert (NodeCondition.REPLICA_DIVERGED in node.node.health.conditions()) == (
                    node is odd
                )
            odd.forget_all()
            assert message_texts(await until(lambda: history(odd.service, "chat"))) == [PAY]
            await odd.stop()
            os.remove(store.path)
            await odd.start()
            await check_repaired(cluster, [PAY])

    run(check())


@pytest.mark.slow
@pytest.mark.full
def test_h7_random_damage_to_one_node_of_three_is_repaired(tmp_path: Path) -> None:
    async def check() -> None:
        outcomes = await damage_clusters(tmp_path, int(200 * EFFORT), 1, lambda: None)
        assert any(outcome == "repaired" for _, outcome in outcomes)

    run(check(), 1_000)
