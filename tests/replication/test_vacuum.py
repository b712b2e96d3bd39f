"""A vacuum removes the bytes of purged contexts from every file, in small steps."""

import asyncio
import random
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest

from context_node.base.config.settings import MaintenanceLimits
from context_node.cluster.replication.maintenance import vacuum
from context_node.state.api.requests import Append, PutContext
from context_node.storage.log.log_store import LogStore
from support.api.service_calls import append, history, list_ids, message
from support.disks.stored_text import files_with, fragments_in, packed_rows
from support.machine.waiting import until
from support.nodes.in_process import BY_HAND, life, run


@pytest.mark.sampled
@pytest.mark.parametrize("late", [False, True])
def test_a_vacuum_removes_a_purged_context_from_every_file(tmp_path: Path, late: bool) -> None:
    """In the databases, the log and the WALs, whether or not the context was stored before the
    purge."""

    async def check() -> None:
        marker = "find-me-" + "7c2e51"
        node = await life(tmp_path, maintenance=BY_HAND).start()
        for number in range(30):
            await node.service.appends.append(
                "secret",
                Append([message(f"{marker} {number}", id=f"{marker}-id{number}")], create=True),
            )
            await append(node.service, "other", "harmless")
        await node.service.appends.append("secret", Append([message("x")], key=f"{marker}-key"))
        await node.service.writes.put_context("secret", PutContext(metadata={"note": marker}))
        if late:
            for replica in node.replicas:
                assert await node.maintenance.checkpoint(replica)
            await append(node.service, "secret", f"{marker} after the checkpoint")
        assert files_with(tmp_path, marker.encode()), "the marker is in the files before the purge"
        await node.service.writes.purge_context("secret")
        await append(node.service, "secret-not", "another context continues")
        await node.maintenance.vacuum.run()
        assert files_with(tmp_path, marker.encode()) == []
        assert files_with(tmp_path, b"harmless"), "other contexts stay"
        await node.restart(hard=True)
        assert sorted(await list_ids(node.service)) == ["other", "secret-not"]
        assert len(await history(node.service, "other")) == 30
        await node.stop()
        assert files_with(tmp_path, marker.encode()) == []

    run(check())


def test_maintenance_removes_purged_bytes_under_load(tmp_path: Path) -> None:
    async def check() -> None:
        marker = "find-me-" + "19ac40"
        limits = MaintenanceLimits(dirty_age_s_max=0.0, vacuum_delay_s=0.0, interval_s=0.001)
        node = await life(tmp_path, maintenance=limits).start()
        await append(node.service, "secret", *[marker] * 50)
        await node.service.writes.purge_context("secret")
        is_over = False

        async def write() -> None:
            while not is_over:
                await append(node.service, "other")

        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(write())
            await until(lambda: not files_with(tmp_path, marker.encode()), "the bytes to be gone")
            is_over = True
        assert node.maintenance.vacuum.count >= 1
        await node.stop()

    run(check())


def test_purged_bytes_are_removed_after_a_crash(tmp_path: Path) -> None:
    """The bytes are removed even if the node died before its vacuum."""

    async def check() -> None:
        marker = "find-me-" + "b03d77"
        node = await life(tmp_path, maintenance=BY_HAND, shards=4).start()
        await append(node.service, "secret", marker)
        await node.service.writes.purge_context("secret")
        await node.kill()
        assert files_with(tmp_path, marker.encode())
        node.options = replace(
            node.options, maintenance=MaintenanceLimits(vacuum_delay_s=0.0, interval_s=0.001)
        )
        await node.start()
        await until(lambda: not files_with(tmp_path, marker.encode()), "the bytes to be gone")
        await node.stop()

    run(check())


def test_a_start_vacuums_only_if_purged_bytes_may_be_left(tmp_path: Path) -> None:
    """A vacuum rewrites large files, so a rolling restart should not cause unnecessary ones."""

    async def check() -> None:
        node = await life(tmp_path, maintenance=BY_HAND).start()
        assert not node.maintenance.vacuum.is_due, "the data is new"
        await append(node.service, "c")
        await node.restart(hard=False)
        assert not node.maintenance.vacuum.is_due, "nothing was purged"
        await node.restart(hard=True)
        assert node.maintenance.vacuum.is_due, "after a crash the state is unknown"
        await node.restart(hard=False)
        assert node.maintenance.vacuum.is_due, "no vacuum has run yet"
        await node.maintenance.vacuum.run()
        await node.restart(hard=False)
        assert not node.maintenance.vacuum.is_due
        await node.service.writes.purge_context("c")
        await node.restart(hard=False)
        assert node.maintenance.vacuum.is_due
        await node.stop()

    run(check())


def test_a_failed_replica_is_vacuumed_after_the_next_start(tmp_path: Path) -> None:
    """A failed replica is skipped and not retried, but the files do not count as clean."""

    async def check() -> None:
        node = await life(tmp_path, shards=4, maintenance=BY_HAND).start()
        await append(node.service, "c")
        node.replicas[0].fail("a test's")
        await node.maintenance.vacuum.run()
        assert (
            node.maintenance.vacuum.count == 1
            and not node.maintenance.vacuum.is_due
            and not node.maintenance.vacuum.is_clean
        )
        await node.restart(hard=False)
        assert node.maintenance.vacuum.is_due
        await node.maintenance.vacuum.run()
        assert node.maintenance.vacuum.is_clean
        await node.stop()

    run(check())


@pytest.mark.slow
def test_concurrent_vacuums_run_one_after_the_other(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If both shared the list of shards, one could find none left and rewrite the log before the
    other has truncated it."""

    async def check() -> None:
        node = await life(
            tmp_path,
            shards=4,
            maintenance=MaintenanceLimits(dirty_age_s_max=0.0, vacuum_delay_s=0.0, interval_s=1e6),
        ).start()
        needed: list[int] = []
        log_job = node.engine.log_job

        async def watched(job: Callable[[LogStore], None]) -> None:
            def work(log: LogStore) -> None:
                needed.append(
                    sum(bool(log.reread(replica.shard).records) for replica in node.replicas)
                )
                job(log)

            await log_job(work)

        monkeypatch.setattr(node.engine, "log_job", watched)
        for number in range(5):
            await asyncio.gather(*(append(node.service, f"c{one}") for one in range(20)))
            await node.service.writes.purge_context(f"c{number}")
            await asyncio.gather(
                node.maintenance.vacuum.run(), node.maintenance.round(), node.maintenance.round()
            )
            assert not node.maintenance.vacuum.is_due
        assert needed and not any(needed)
        await node.stop()

    run(check())


def test_a_vacuum_works_in_steps_between_flushes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If a shard takes long, each round of maintenance vacuums one shard, and the last round the
    log. Flushes continue in the same rounds. An interrupted vacuum starts again."""

    async def check() -> None:
        monkeypatch.setattr(vacuum, "STEP_S", 0.0)
        marker = "find-me-" + "5d81f0"
        node = await life(
            tmp_path,
            shards=4,
            maintenance=MaintenanceLimits(dirty_age_s_max=0.0, vacuum_delay_s=0.0, interval_s=1e6),
        ).start()
        await append(node.service, "secret", marker)
        await node.service.writes.purge_context("secret")
        for number in range(len(node.replicas) + 1):
            assert node.maintenance.vacuum.is_due and node.maintenance.vacuum.count == 0
            await append(node.service, f"c{number}")
            flushes = node.maintenance.flushes
            await node.maintenance.round()
            assert node.maintenance.flushes > flushes
        assert not node.maintenance.vacuum.is_due and node.maintenance.vacuum.count == 1
        assert files_with(tmp_path, marker.encode()) == []
        await append(node.service, "secret", marker)
        await node.service.writes.purge_context("secret")
        await node.maintenance.round()
        await node.restart(hard=False)
        assert node.maintenance.vacuum.is_due
        await node.stop()

    run(check())


@pytest.mark.slow
@pytest.mark.full
def test_no_fragment_stays_of_500_among_1000_interleaved_conversations(tmp_path: Path) -> None:
    """SQLite moves rows between pages as they grow. Before 3.55 it left copies behind."""

    async def check() -> None:
        rng = random.Random(1)
        node = await life(tmp_path, maintenance=BY_HAND).start()
        for _ in range(12):
            texts = {number: rng.randbytes(rng.randint(8, 400)).hex() for number in range(1_000)}
            await asyncio.gather(
                *(append(node.service, f"c{n}", text) for n, text in texts.items())
            )
            await node.flush_all()
        before = {row for replica in node.replicas for row in packed_rows(replica.store)}
        purged = set(rng.sample(range(1_000), 500))
        await asyncio.gather(
            *(node.service.writes.purge_context(f"c{number}") for number in purged)
        )
        await node.maintenance.vacuum.run()
        kept = [row for replica in node.replicas for row in packed_rows(replica.store)]
        gone = list(before.difference(kept))
        assert len(gone) == len(kept) == 6_000
        assert not fragments_in(tmp_path, gone, but_not=kept)
        assert not any(files_with(tmp_path, texts[number].encode()) for number in list(purged)[:5])
        await node.stop()

    run(check())
