"""Recall across chats keeps the promises where it meets the other features."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path
from random import Random

import pytest

from context_node.state.shard.sharing import RecallScope
from contextstore import AsyncStore
from support.backups.backed_up_nodes import back_up, in_memory
from support.backups.restored_nodes import restore
from support.machine.effort import seeds
from support.mixed.mixed_memories import TENANT, UserChats, tenant_of
from support.nodes.clusters import TestCluster, until
from support.nodes.in_process import Clock, NodeLife, http_api, life, run

pytestmark = pytest.mark.generated


async def forget(node: NodeLife) -> None:
    await node.flush_all()
    node.forget_all()


@asynccontextmanager
async def served(node: NodeLife, chats: UserChats | None = None) -> AsyncIterator[UserChats]:
    """New chats on a node, or these from now on."""
    node.service.tenants.use(tenant_of)
    async with http_api(node.service) as api, AsyncStore(api.server.url) as store:
        chats = chats or UserChats(api, store, partial(forget, node))
        chats.api, chats.store, chats.settle = api, store, partial(forget, node)
        yield chats


async def take_steps(chats: UserChats, random: Random, count: int) -> None:
    for _ in range(count):
        await chats.step(random.getrandbits(32))
    for context_id in chats.ids:
        await chats.check_erased(context_id)


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(10))
def test_h8_s6_quotes_and_profiles_follow_their_sources_also_after_a_restore(
    tmp_path: Path, seed: int
) -> None:
    async def check() -> None:
        random, destination = Random(seed), in_memory()
        old = await life(tmp_path / "old", shards=2, recall_timeout_ms=60_000).start()
        new = await life(tmp_path / "new", shards=3, recall_timeout_ms=60_000).start()
        async with served(old) as chats:
            await chats.begin(seed)
            await take_steps(chats, random, 30)
        await restore(new.service, destination, await back_up(old.service, destination))
        chats.billed = 0
        async with served(new, chats):
            await take_steps(chats, random, 10)
        await old.stop()
        await new.stop()
        assert chats.quotes and chats.profiles

    run(check())


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.parametrize("seed", seeds(3))
async def test_h8_s6_quotes_and_profiles_follow_their_sources_also_after_a_failover(
    tmp_path: Path, seed: int
) -> None:
    cluster, random = TestCluster(tmp_path, shards=3), Random(seed)
    try:
        await cluster.start(3)
        for node in cluster.nodes:
            node.service.tenants.use(tenant_of)
        leader = await cluster.leader(0)
        survivor = next(node for node in cluster.nodes if node is not leader)
        async with served(survivor) as chats:
            await chats.begin(seed)
            await take_steps(chats, random, 20)
            await leader.kill()
            await until(survivor.service.lists.read_indexes)
            await take_steps(chats, random, 20)
        assert chats.quotes and chats.profiles
    finally:
        await cluster.stop()


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.crash
@pytest.mark.parametrize("seed", seeds(10))
def test_h8_s6_profiles_hold_on_three_nodes_whose_leaders_are_killed(
    tmp_path: Path, seed: int
) -> None:
    async def check() -> None:
        cluster, random = TestCluster(tmp_path, clock=Clock()), Random(seed)
        await cluster.start(3)
        for node in cluster.nodes:
            node.service.tenants.use(tenant_of)
        async with served(cluster.nodes[0]) as chats:
            await chats.begin(seed)
            await take_steps(chats, random, 10)
        profile_id = RecallScope(TENANT, "user", "ana").profile_id
        leader = await cluster.leader(cluster.nodes[0].node.shards.replica_for(profile_id).shard)
        await leader.kill()
        for replica in cluster.alive[0].replicas:
            await cluster.leader(replica.shard)
        async with served(cluster.alive[0], chats):
            await chats.check_profiles()
            await take_steps(chats, random, 15)
        await cluster.stop()

    run(check(), deadline_s=600)
