"""The promises hold where features meet. `support.mixed.mixed_operations` has the operations."""

import asyncio
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import Mock
from uuid import uuid4

import pytest
from hypothesis import HealthCheck, Phase, example, given, settings
from hypothesis import strategies as st

from context_node.cluster.replication import replica
from contextstore import AsyncStore
from support.api.http_api import Api, Response
from support.archive.archived_nodes import archived_node
from support.archive.postgres import postgres_server
from support.archive.view_checks import assert_views_agree
from support.backups.backed_up_nodes import back_up, in_memory
from support.backups.restored_nodes import restore
from support.compactors.endpoints import endpoint, silence
from support.machine.effort import EFFORT, seeds
from support.mixed.mixed_operations import POLICIES, Chats
from support.mixed.mixed_summaries import SummarizedChats
from support.nodes.clusters import TestCluster, until
from support.nodes.in_process import Clock, NodeLife, http_api, life, run
from support.raft.entry_tape import EntryTape

pytestmark = pytest.mark.generated

STEPS = 40


@asynccontextmanager
async def served(
    node: NodeLife, settle: Callable[[], Awaitable[None]]
) -> AsyncIterator[SummarizedChats]:
    async with (
        http_api(node.service) as api,
        AsyncStore(api.server.url) as store,
        endpoint(silence) as model,
    ):
        chats = SummarizedChats(api, store, settle, nodes=[node], url=model.url)
        model.respond = chats.respond
        yield chats


async def forget(node: NodeLife) -> None:
    await node.flush_all()
    node.forget_all()


def move(chats: SummarizedChats, to: SummarizedChats) -> None:
    """Go on with the same chats through another server."""
    chats.api, chats.store, chats.settle, chats.nodes = to.api, to.store, to.settle, to.nodes


async def take_steps(chats: Chats, random: Random, count: int) -> None:
    for _ in range(count):
        await chats.step(random.getrandbits(32))
    for context_id in chats.ids:
        await chats.check_erased(context_id)


async def live_and_move(folder: Path, seed: int) -> None:
    """Use a node, restore its backup into one with other shards, and go on there."""
    random, destination = Random(seed), in_memory()
    old, new = await life(folder / "old").start(), await life(folder / "new", shards=3).start()
    async with served(old, lambda: forget(old)) as chats:
        await chats.begin(seed)
        await take_steps(chats, random, STEPS * 3 // 4)
        await restore(new.service, destination, await back_up(old.service, destination))
        async with served(new, lambda: forget(new)) as moved:
            move(chats, moved)
            chats.billed = 0  # A backup has contexts, and not the sums of a cluster.
            await take_steps(chats, random, STEPS // 4)
    await asyncio.gather(old.stop(), new.stop())


# A seed stands for a whole run, so there is nothing to shrink.
@pytest.mark.slow
@settings(
    max_examples=max(1, round(10 * EFFORT)),
    phases=[Phase.explicit, Phase.generate],
    suppress_health_check=list(HealthCheck),
)
@given(seed=st.integers(0, 2**32))
@example(seed=0)
def test_w1_w2_w8_h8_hold_after_any_operation_and_after_a_restore(seed: int) -> None:
    with TemporaryDirectory() as folder:
        run(live_and_move(Path(folder), seed))


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(4))
def test_w1_w2_w8_h8_hold_with_every_strategy(tmp_path: Path, seed: int) -> None:
    async def check() -> None:
        node, random = await life(tmp_path).start(), Random(seed)
        async with served(node, lambda: forget(node)) as chats:
            await chats.begin(seed, policy=POLICIES[0])
            for policy in chats.policies:
                assert await chats._ask("PUT", "", {"policy": policy})
                await chats.talk()
                while "ref" in policy and policy["ref"] not in chats.summarized_by:
                    await chats.run_compactors()
                await chats.check("chat")
            await chats.erase()
            await take_steps(chats, random, STEPS // 8)
        await node.stop()

    run(check())


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.parametrize("seed", seeds(4))
def test_w5_commands_have_the_same_effect_on_a_copy_of_the_state_machine(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, seed: int
) -> None:
    """Every window counts as long here. The tape applies the same entries without a copy."""
    small = {"LONG_ITEMS": 1, "STEP_ITEMS": 2, "CARRIED_BYTES_MAX": 0, "UNPREPARED_BYTES_MAX": 0}
    for module in [each for name, each in sys.modules.items() if name.startswith("context_node.")]:
        for name in small.keys() & vars(module).keys():
            monkeypatch.setattr(module, name, small[name])
    tape, adopted = EntryTape(), Mock(wraps=replica.adopt)
    monkeypatch.setattr(replica, "adopt", adopted)

    async def check() -> None:
        with tape.running():
            node = await life(tmp_path).start()
            async with served(node, lambda: forget(node)) as chats:
                await chats.begin(seed)
                await take_steps(chats, Random(seed), STEPS)
            await node.flush_all()
            digests = {one.shard: one.store.digest() for one in node.replicas}
            await node.stop()
        assert {
            shard: tape.digest(shard, own.applied_index) for shard, own in digests.items()
        } == digests

    run(check())

    assert adopted.call_count > STEPS // 10


@pytest.mark.slow
def test_h8_recall_does_not_keep_an_erased_message_inside_a_providers_summary(
    tmp_path: Path,
) -> None:
    """Random runs seldom get here: the summary must have left the window, and match a question."""

    async def check() -> None:
        node = await life(tmp_path).start()
        async with served(node, lambda: forget(node)) as chats:
            await chats.begin(1, model="gpt-5.2", policy=POLICIES[0], token_budget=8_000)
            for _ in range(2):
                await chats.compact_at_provider()
            await chats.api.call("PUT", "/v1/contexts/chat", {"token_budget": 1_500})
            for _ in range(25):
                await chats.talk()
            await chats.erase(2)
        await node.stop()

    run(check())


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.parametrize("seed", seeds(10))
def test_w1_w2_w8_h8_hold_when_old_messages_come_from_the_archive(
    tmp_path: Path, seed: int
) -> None:
    async def check(dsn: str) -> None:
        async with (
            archived_node(tmp_path, dsn, tail_keep=2) as node,
            served(node.life, node.archived) as chats,
        ):
            await chats.begin(seed)
            await node.archived()
            assert node.trimmed_seq("chat")
            await take_steps(chats, Random(seed), STEPS)
            await node.archived()
            for name in chats.ids:
                metadata = (await chats.api.get(f"/v1/contexts/{name}")).json["metadata"]
                await assert_views_agree(chats.api, dsn, name, metadata.get("forked_at_seq", 0))

    with postgres_server() as server:
        run(check(server.dsn))


class KillingApi(Api):
    """Kills `victim` while its write number `countdown` is under way. Like the clients, it repeats
    a request that gets 503, with the same idempotency key."""

    def __init__(self, api: Api, victim: NodeLife, countdown: int) -> None:
        super().__init__(api.server, api.session)
        self._victim, self._countdown = victim, countdown

    async def call(self, method: str, path: str, body: Any = None, *_: Any, **__: Any) -> Response:
        headers = {"Idempotency-Key": uuid4().hex} if method == "POST" else {}

        async def attempt() -> Response | None:
            response = await Api.call(self, method, path, body, headers)
            return None if response.status == 503 else response

        self._countdown -= method != "GET"
        is_due = method != "GET" and self._countdown == 0
        return (await asyncio.gather(until(attempt), *([self._kill()] if is_due else [])))[0]

    async def _kill(self) -> None:
        """Wait for the next entry in a log of the victim, unless the write goes elsewhere."""
        before = [each.group.last_index for each in self._victim.replicas]
        for _ in range(200):
            if before != [each.group.last_index for each in self._victim.replicas]:
                break
            await asyncio.sleep(0)
        await self._victim.kill()


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.crash
@pytest.mark.parametrize("seed", seeds(10))
def test_w1_w2_w8_h8_hold_on_three_nodes_whose_leaders_are_killed(
    tmp_path: Path, seed: int
) -> None:
    async def check() -> None:
        cluster, random = await TestCluster(tmp_path, clock=Clock()).start(3), Random(seed)

        async def settle() -> None:
            for node in cluster.alive:
                node.forget_all()

        async with served(cluster.nodes[0], settle) as chats:
            await chats.begin(seed)
            for _ in range(4):
                shard = cluster.nodes[0].node.shards.replica_for(random.choice(chats.ids)).shard
                leader = await cluster.leader(shard)
                others = [node for node in cluster.nodes if node is not leader]
                async with served(random.choice(others), settle) as moved:
                    move(chats, moved)
                    chats.api = KillingApi(moved.api, leader, random.randint(1, 6))
                    chats.nodes = others
                    while leader in cluster.alive:
                        await take_steps(chats, random, 1)
                    await take_steps(chats, random, STEPS // 4)
                await cluster.restart(leader)
                await until(cluster.is_quiet)
        await cluster.stop()

    run(check(), deadline_s=600)
