"""A backup continues while its shard moves to another node."""

from pathlib import Path

import pytest

from context_node.control.placement.shard_ids import shard_for
from context_node.jobs.backup.pages import Query, RowsQuery
from support.backups.backed_up_nodes import back_up, backup_rows, in_memory, node_rows, noise
from support.nodes.clusters import TestCluster, cluster_admin, cluster_parts, until
from support.nodes.in_process import SHARDS


@pytest.mark.slow
@pytest.mark.usefixtures("small_pages")
async def test_b1_a_context_is_whole_if_its_shard_leaves_the_node_between_two_pages(
    tmp_path: Path,
) -> None:
    cluster, destination = await TestCluster(tmp_path).start(3), in_memory()
    newcomer, asked = await cluster.add(), cluster.nodes[2]
    number, admin = cluster_parts(newcomer).members.number, cluster_admin(cluster.nodes[0])
    shard = shard_for("c", SHARDS)
    for _ in range(8):
        await cluster.append("c", noise(800))
    leader = await cluster.leader(shard)
    acknowledged = await node_rows(leader)
    if leader is asked:
        await admin.transfer_leader(shard, cluster_parts(cluster.nodes[0]).members.number)
    leaving = asked.engine.replicas[shard].group.replica_id

    async def has_moved() -> bool:
        view = (await admin.get_cluster()).shards[shard]
        new = next(one for one in view.replicas if one.node == number)
        if not new.is_voter and new.is_caught_up:
            await admin.change_members(shard, (new.replica_id,), (leaving,))
        return shard not in asked.engine.replicas

    async def move(query: Query) -> None:
        is_within = isinstance(query, RowsQuery) and query.wants[0].remainder is not None
        if is_within and shard in asked.engine.replicas:
            await cluster.append("c", "later")
            await admin.add_learner(shard, number)
            await until(has_moved)

    try:
        manifest = await back_up(asked.service, destination, move)
        assert shard not in asked.engine.replicas
    finally:
        await cluster.stop()

    assert await backup_rows(destination, manifest) == acknowledged
