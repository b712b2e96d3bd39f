"""The numbers of contexts, messages and bytes under an id prefix, on a real node."""

import random
from pathlib import Path

import pytest

from context_node.state.api.requests import Append, Compact, Fork, PatchMetadata, PutContext
from context_node.state.api.views import Totals
from context_node.state.shard.context import CONTEXT_BYTES
from support.api.service_calls import append, message
from support.fault_runs.node_lives import RANDOM_IDS, random_write
from support.nodes.in_process import BY_HAND, NodeLife, life

LARGE = "word " * 2000


def totals(node: NodeLife, prefix: str) -> Totals:
    return sum((replica.totals([prefix])[0] for replica in node.replicas), Totals())


def counted(node: NodeLife, prefix: str) -> Totals:
    """The totals by a look at every context."""
    ids = [one for one in RANDOM_IDS if one.startswith(prefix)]
    found = [each for replica in node.replicas for one in ids if (each := replica.context(one))]
    return sum((Totals(1, each.meta.last_seq, each.size_bytes) for each in found), Totals())


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(2))
async def test_totals_are_exact_through_flushes_purges_and_crashes(
    tmp_path: Path, seed: int
) -> None:
    node, rng = await life(tmp_path, maintenance=BY_HAND, shards=2).start(), random.Random(seed)
    for step in range(1, 200):
        await random_write(node.service, rng)
        if step % 70 == 0:
            await node.restart(hard=True)
        elif rng.random() < 0.2:
            await node.flush_all()
            node.forget_all()
        for prefix in ("", RANDOM_IDS[0], RANDOM_IDS[1][:-1], "none:"):
            assert totals(node, prefix) == counted(node, prefix), (step, prefix)
    await node.stop()


async def test_everything_that_a_client_stores_is_counted_once(tmp_path: Path) -> None:
    node = await life(tmp_path, shards=1).start()
    service, sizes = node.service, [0]

    def added() -> float:
        """The growth since the last call, as a multiple of `LARGE`."""
        sizes.append(totals(node, "a:").bytes - CONTEXT_BYTES)
        return round((sizes[-1] - sizes[-2]) / len(LARGE), 1)

    await append(service, "a:1", LARGE)
    assert added() == 1
    await service.writes.patch_metadata("a:1", PatchMetadata({"note": LARGE}))
    assert added() == 1
    await service.writes.put_context("a:1", PutContext(instructions=f'"{LARGE}"'.encode()))
    assert added() == 1
    await service.compactions.compact("a:1", Compact([message(LARGE)]))
    assert added() == 1
    for times in (1, 2, 3):
        form = message(LARGE * times, "assistant", id="answer", open=True)
        await service.appends.append("a:1", Append([form]))
        assert added() == 1
    await service.writes.delete_context("a:1")
    assert added() == 0
    await service.writes.purge_context("a:1")
    assert totals(node, "a:") == Totals()
    await node.stop()


@pytest.mark.sampled
@pytest.mark.parametrize(("seq", "shared"), [(0, 0), (1, 2), (2, 3), (None, 3)])
async def test_a_fork_counts_what_it_keeps_of_a_purged_source(
    tmp_path: Path, seq: int | None, shared: int
) -> None:
    node = await life(tmp_path, shards=1).start()
    await append(node.service, "a:1", LARGE)
    await node.service.compactions.compact("a:1", Compact([message(LARGE)]))
    await append(node.service, "a:1", LARGE)

    await node.service.forks.fork_context("a:1", Fork(seq), "a:2")
    await node.service.writes.purge_context("a:1")

    assert totals(node, "a:").bytes // len(LARGE) == shared
    await node.stop()
