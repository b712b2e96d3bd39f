"""A node measures its conditions and keeps new data off a full disk."""

import os
from pathlib import Path
from typing import Any

import pytest

from context_node.control.health.conditions import NodeCondition
from context_node.server import health
from context_node.state.api.errors import ApiError, Unavailable
from context_node.storage.errors import DiskFull
from support.api.service_calls import append, history, message_texts
from support.disks.measured_disks import FilledDisk, watched
from support.disks.small_disk import small_disk
from support.nodes.clusters import TestCluster, until
from support.nodes.in_process import NodeLife, life, run

__all__ = ["small_disk"]

GIB = 1 << 30


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(health, "LOOK_S", 0.02)


async def is_refused(node: NodeLife) -> bool:
    try:
        await append(node.service, "c", "text")
    except Unavailable as error:
        assert error.details["why"] == "disk_full"
        return True
    return False


@pytest.mark.needs_root
def test_a_nearly_full_disk_takes_only_reads_and_deletions_until_there_is_space(
    small_disk: Path,
) -> None:
    """S2: writes are refused before anything fails, so no recovery is needed."""

    async def check() -> None:
        node = await life(small_disk / "data", disk_reserve_bytes=GIB).start()
        await append(node.service, "c", "kept")
        await append(node.service, "old", "to be deleted")
        state = os.statvfs(small_disk)
        left = state.f_blocks * state.f_frsize // 25
        (small_disk / "ballast").write_bytes(bytes(state.f_bavail * state.f_frsize - left))
        with watched(node):
            await until(lambda: is_refused(node))
            assert node.node.conditions() == [("node-0", NodeCondition.DISK_FULL)]
            assert node.service.ready() == (True, "")
            assert "kept" in message_texts(await history(node.service, "c"))
            await node.service.writes.purge_context("old")
            (small_disk / "ballast").unlink()

            async def is_taken() -> bool:
                return not await is_refused(node)

            await until(is_taken)
            assert node.node.conditions() == []
            assert node.node.restarts == 0
        await node.stop()

    run(check())


@pytest.mark.slow
def test_one_full_disk_moves_leaderships_and_two_stop_writes(tmp_path: Path) -> None:
    """S2, S3: a shard takes writes while a majority of its nodes has space. Reads always work."""

    async def check() -> None:
        cluster = await TestCluster(tmp_path, shards=2).start(3)
        disks = [FilledDisk() for _ in cluster.nodes]
        for node, disk in zip(cluster.nodes, disks, strict=True):
            node.node.health.disk = disk
            node.node.store.space._reserve_bytes = GIB
        full = cluster.nodes[0]
        with watched(*cluster.nodes):
            disks[0].free_bytes = GIB // 2

            async def leads_nothing() -> bool:
                return not any(replica.leads for replica in full.replicas)

            await until(leads_nothing)
            assert not await is_refused(full)
            view = await cluster.get_cluster()
            assert [
                one.name for one in view.nodes if NodeCondition.DISK_FULL in one.conditions
            ] == ["n0"]
            disks[1].free_bytes = GIB // 2
            for node in cluster.nodes:
                await until(lambda node=node: is_refused(node))
                assert (await node.service.reads.get_context("c")).last_seq >= 1
            disks[0].free_bytes = disks[1].free_bytes = 50 * GIB

            async def is_taken() -> bool:
                return not await is_refused(full)

            await until(is_taken)
        await cluster.stop()

    run(check())


@pytest.mark.slow
def test_a_node_whose_log_cannot_be_written_reads_through_the_others(tmp_path: Path) -> None:
    """H5: it gets no entries any more, so its own replicas are out of date."""

    async def check() -> None:
        cluster = await TestCluster(tmp_path, shards=2, retry_full_disk_s=600.0).start(3)
        await cluster.append("c", "before")
        full = await cluster.leader(0)
        full.engine.fail(DiskFull("log.db", "commit", "no space"))
        others = [node for node in cluster.nodes if node is not full]

        async def is_written() -> bool:
            try:
                await append(others[0].service, "c", "after")
            except ApiError:
                return False
            return True

        await until(is_written)

        async def is_read() -> bool:
            return "after" in message_texts(await history(full.service, "c"))

        await until(is_read)

        async def has_new_leaders() -> bool:
            return not (await cluster.get_cluster()).shards_leaderless

        await until(has_new_leaders)
        nodes = (await cluster.get_cluster()).nodes
        ill = next(one for one in nodes if one.name == full.options.node_name)
        assert ill.conditions == (NodeCondition.DISK_FULL,) and not ill.has_slow_disk
        await cluster.stop()

    run(check())


def test_several_crashes_within_minutes_are_a_restart_loop(tmp_path: Path) -> None:
    async def check() -> None:
        now = [1_700_000_000_000]
        node = life(tmp_path / "data")
        node.clock = lambda: now[0]

        async def live(*, crashes: bool) -> tuple[Any, ...]:
            await node.start()
            with watched(node):
                known = node.node.health.conditions()
            await (node.kill() if crashes else node.stop())
            now[0] += 60_000
            return known

        assert [await live(crashes=True) for _ in range(3)] == [()] * 3
        assert await live(crashes=True) == (NodeCondition.RESTARTING,)
        now[0] += 9 * 60_000
        assert await live(crashes=False) == ()
        assert await live(crashes=True) == ()

    run(check())


def test_refused_requests_and_stalls_count_for_half_a_minute() -> None:
    recent = health.Recent()
    assert recent.growth == 0
    for second, count in enumerate([5, 5, 40, 40]):
        recent.take(float(second), count)
    assert recent.growth == 35
    recent.take(2.0 + health.RECENT_S, 41)
    assert recent.growth == 1
