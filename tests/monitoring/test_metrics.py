"""The metrics of latency and of the contents of shards, on a real node."""

import random
from pathlib import Path

import pytest
from prometheus_client import CollectorRegistry

from context_node.base.security.api_keys import KeyRing, create_key, write_keys
from context_node.base.security.key_format import UNKNOWN_TIME, StoredKey, hashed
from context_node.http.app import all_routes
from context_node.server.metrics import Metrics, shard_metrics
from context_node.state.api.requests import Append, Compact, Fork, PutContext
from support.api.service_calls import append, message
from support.fault_runs.node_lives import RANDOM_IDS, random_write
from support.nodes.in_process import BY_HAND, NodeLife, life


async def total(node: NodeLife, name: str) -> float:
    """The sum of a metric over the shards, after a flush."""
    await node.flush_all()
    registry = CollectorRegistry()
    registry.register(Metrics(lambda: shard_metrics(node.node.shards)))
    (family,) = (one for one in registry.collect() if one.name == f"contextstore_shard_{name}")
    return sum(sample.value for sample in family.samples)


def test_latency_is_that_of_the_requests_of_apps_that_do_not_wait() -> None:
    timed = {route.name: route.path for route in all_routes() if route.is_timed}
    assert {"appendMessages", "getWindow", "listContexts"} <= set(timed)
    assert not {"streamContext", "exportContext", "getReady"} & set(timed)


def test_only_the_operators_keys_go_by_name_and_tenants_share_no_label(tmp_path: Path) -> None:
    file, prefixes = tmp_path / "keys", {"old": "a:", "new": "a:", "other": "b:"}
    lines = [
        StoredKey(key_id, "app", (), hashed(""), UNKNOWN_TIME, prefix=prefix)
        for key_id, prefix in prefixes.items()
    ]
    write_keys(file, lines)
    own = create_key(file, "app", prefix="a:").stored.id
    assert [*map(KeyRing(file).label, [*prefixes, own])] == ["app", "app", "app (other)", own]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
async def test_contexts_and_messages_are_exact_through_purges_and_crashes(
    tmp_path: Path, seed: int
) -> None:
    node, rng = await life(tmp_path, maintenance=BY_HAND, shards=2).start(), random.Random(seed)
    for step in range(1, 120):
        await random_write(node.service, rng)
        if step % 45 == 0:
            await node.restart(hard=True)
        if step % 10 == 0:
            found = [
                each for one in RANDOM_IDS for held in node.replicas if (each := held.context(one))
            ]
            assert await total(node, "contexts") == len(found)
            assert await total(node, "messages") == sum(each.meta.last_seq for each in found)
    await node.stop()


async def test_saved_tokens_are_those_of_the_history_that_the_window_lacks(tmp_path: Path) -> None:
    node = await life(tmp_path, maintenance=BY_HAND, shards=1).start()
    service, replica = node.service, node.node.shards.replica(0)

    async def add(tokens: int, role: str = "user", **more: object) -> None:
        await service.appends.append(
            "c", Append([message(f"{tokens}", role, token_count=tokens, **more)])
        )

    await service.writes.put_context("c", PutContext(token_budget=1000))
    for _ in range(3):
        await add(300)
    assert await total(node, "saved_tokens") == 0
    await add(300)
    assert await total(node, "saved_tokens") == 1200 - replica.context("c").window.tokens > 0

    await service.compactions.compact("c", Compact([message("summary", token_count=50)]))
    assert await total(node, "saved_tokens") == 1150
    for tokens in (10, 20, 30):  # a message that grows counts once
        await add(tokens, "assistant", id="answer", open=True)
    await add(40, "assistant", id="answer")
    await service.forks.fork_context("c", Fork(None), "fork")
    assert await total(node, "saved_tokens") == 1150

    await service.writes.purge_context("c")
    assert await total(node, "saved_tokens") == 0
    await node.stop()


async def test_a_window_is_over_budget_until_it_fits_or_its_context_is_deleted(
    tmp_path: Path,
) -> None:
    node = await life(tmp_path, maintenance=BY_HAND, shards=1).start()
    service = node.service
    for name in ("a", "b", "fits"):
        await service.writes.put_context(name, PutContext(token_budget=1000))
        await append(service, name, "hello")
    for name in ("a", "b"):
        await service.appends.append(name, Append([message("rules", "system", token_count=2000)]))
    assert await total(node, "windows_over_budget") == 2

    await service.writes.put_context("a", PutContext(token_budget=9000))
    assert await total(node, "windows_over_budget") == 1
    await service.writes.delete_context("b")
    assert await total(node, "windows_over_budget") == 0
    await node.stop()
