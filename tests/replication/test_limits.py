"""Limits: queues refuse writes early, and log, WAL and memory stay bounded under load."""

import asyncio
from pathlib import Path

import pytest

from context_node.base.config.settings import MaintenanceLimits
from context_node.cluster.replication.maintenance import context_cache
from context_node.state.api.errors import ApiError, Overloaded
from context_node.state.api.requests import Append, PutContext, ReadWindow
from context_node.storage.disk import REAL_DISK
from context_node.storage.sqlite import open_second_connection
from support.api.service_calls import append, history, message, message_texts
from support.machine.tokenizers import preload
from support.machine.waiting import until
from support.nodes.in_process import BY_HAND, life, run


def test_s2_a_full_queue_refuses_writes_at_once_and_loses_none(tmp_path: Path) -> None:
    """S2: the size of pending writes is bounded for each shard. Refused writes were not done, and
    accepted ones are stored."""

    preload()  # or threads count the messages, which then arrive one by one

    async def check() -> None:
        node = await life(
            tmp_path, shards=1, maintenance=BY_HAND, proposal_queue_bytes_max=20_000
        ).start()
        await node.service.writes.put_context("c", PutContext())

        async def one(number: int) -> int | None:
            try:
                await append(node.service, "c", f"{number} " + "x" * 1_000)
                return number
            except Overloaded as refused:
                assert refused.details["retry_after_s"] >= 1
                return None

        results = await asyncio.gather(*[one(number) for number in range(200)])
        accepted = [number for number in results if number is not None]
        assert 10 <= len(accepted) <= 30
        replica = node.replicas[0]
        assert replica.queued_bytes == 0 and replica.in_flight == 0
        assert [
            int(text.split()[0]) for text in message_texts(await history(node.service, "c"))
        ] == accepted
        await append(node.service, "c", "after the load")
        await node.stop()

    run(check())


def test_s2_a_message_larger_than_the_queue_is_accepted_alone(tmp_path: Path) -> None:
    async def check() -> None:
        node = await life(tmp_path, shards=1, proposal_queue_bytes_max=1_000).start()
        assert (await append(node.service, "c", "x" * 5_000)).last_seq == 1
        await node.stop()

    run(check())


def test_refused_commands_leave_the_queue(tmp_path: Path) -> None:
    """A command that the state machine refuses leaves the queue like any other."""

    async def check() -> None:
        node = await life(tmp_path, shards=1).start()
        await append(node.service, "c")
        for _ in range(20):
            with pytest.raises(ApiError):
                await node.service.appends.append("c", Append([message()], if_version=99))
        assert node.replicas[0].queued_bytes == 0
        await node.stop()

    run(check())


@pytest.mark.slow
@pytest.mark.full
def test_the_log_in_memory_and_on_disk_stays_bounded(tmp_path: Path) -> None:
    """P7: the log is truncated as the state becomes durable, so its file and WAL do not grow with
    the load."""

    async def check() -> None:
        limits = MaintenanceLimits(
            dirty_age_s_max=0.0,
            shard_log_bytes_max=50_000,
            node_log_bytes_max=150_000,
            interval_s=0.001,
        )
        node = await life(tmp_path, maintenance=limits, wal_bytes_max=1 << 20).start()

        async def write(context_id: str) -> None:
            for number in range(40):
                request = Append(
                    [message(f"{number} " + "a " * 2_500, id=f"{context_id}-{number}")],
                    create=True,
                )
                while True:
                    try:
                        await node.service.appends.append(context_id, request)
                        break
                    except Overloaded:
                        # A retry counts the tokens again, and forty of them would starve the node.
                        await until(lambda: not any(one.is_behind for one in node.replicas), "room")
                total = sum(replica.group.log_bytes for replica in node.replicas)
                # Maintenance checks the limit between two checkpoints. Each writer may write a few
                # times before that.
                assert total < 2_000_000, "of 8 MB written"

        await asyncio.gather(*[write(f"c{number}") for number in range(40)])
        assert (tmp_path / "log.db-wal").stat().st_size < 4 << 20
        assert (tmp_path / "log.db").stat().st_size < 4 << 20
        assert node.maintenance.checkpoints > 5 and node.engine.writer.checkpoints >= 1
        await node.restart(hard=True)
        for number in range(40):
            assert [
                int(text.split()[0])
                for text in message_texts(await history(node.service, f"c{number}"))
            ] == list(range(40))
        await node.stop()

    run(check())


def test_s2_writes_are_refused_while_the_disk_is_too_slow(tmp_path: Path) -> None:
    """S2, P7: if no checkpoint can finish, the log cannot be truncated, and must not fill the
    memory."""

    async def check() -> None:
        limits = MaintenanceLimits(
            shard_log_bytes_max=20_000, node_log_bytes_max=20_000, interval_s=1e6
        )
        node = await life(tmp_path, shards=1, maintenance=limits).start()
        await append(node.service, "c")
        await node.flush_all()
        reader = open_second_connection(node.replicas[0].store.path, REAL_DISK)
        reader.execute("BEGIN; SELECT count(*) FROM contexts")
        while not node.replicas[0].is_behind:
            await append(node.service, "c", "x" * 2_000)
            await node.maintenance.round()
        assert 40_000 < node.replicas[0].group.log_bytes < 45_000
        with pytest.raises(Overloaded):
            await append(node.service, "c", "refused")
        assert (await node.service.windows.window("c", ReadWindow())).version > 5, "reads continue"
        reader.close()
        await node.maintenance.round()
        assert node.replicas[0].group.log_bytes < 5_000
        await append(node.service, "c", "goes on")
        await node.stop()

    run(check())


@pytest.mark.slow
def test_the_wal_of_a_state_database_stays_bounded(
    tmp_path: Path,
) -> None:
    """Each flush writes the whole window again, so the WAL grows faster than the log."""

    async def check() -> None:
        limits = MaintenanceLimits(
            dirty_age_s_max=0.0,
            shard_log_bytes_max=1 << 30,
            node_log_bytes_max=1 << 30,
            wal_bytes_max=1 << 20,
            interval_s=0.001,
        )
        node = await life(tmp_path, shards=1, maintenance=limits).start()
        for _ in range(400):
            await append(node.service, "c", *["short"] * 10)
        wal = next(
            path
            for path in (tmp_path / "state").iterdir()
            if path.name.startswith("00000") and path.name.endswith("-wal")
        )
        assert wal.stat().st_size < 3 << 20
        await node.stop()

    run(check())


@pytest.mark.slow
def test_the_least_recently_used_contexts_are_dropped_from_memory(tmp_path: Path) -> None:
    async def check() -> None:
        limits = MaintenanceLimits(dirty_age_s_max=0.0, hot_bytes_max=400_000, interval_s=1e6)
        node = await life(tmp_path, maintenance=limits).start()
        ids = [f"c{number:03}" for number in range(300)]
        most = 0
        for at, context_id in enumerate(ids):
            await append(node.service, context_id, "some words " * 20)
            if at % 20 == 0:
                for _ in range(5):
                    await node.maintenance.round()
                most = max(most, sum(len(replica.machine.contexts) for replica in node.replicas))
        for _ in range(5):
            await node.maintenance.round()
        hot = {context_id for replica in node.replicas for context_id in replica.machine.contexts}
        assert node.maintenance.cache.bytes <= 500_000 and node.maintenance.cache.evicted > 100
        assert most < 200 and 20 < len(hot) < 200
        assert ids[-1] in hot and ids[0] not in hot, "the oldest went first"
        for context_id in ids:
            assert (await append(node.service, context_id, "again")).last_seq == 2
        await node.stop()

    run(check())


def test_windows_are_folded_before_contexts_are_dropped(tmp_path: Path) -> None:
    async def check() -> None:
        limits = MaintenanceLimits(dirty_age_s_max=1e6, hot_bytes_max=40_000, interval_s=1e6)
        node = await life(tmp_path, maintenance=limits).start()
        ids, cache = [f"c{number}" for number in range(8)], node.maintenance.cache
        for context_id in ids:
            await append(node.service, context_id, "words " * 5_000)
        follower = await node.service.streams.subscribe(ids[0], -1)
        cache.shrink()
        assert cache.unloaded == 0 and cache.bytes > 240_000, "unstored messages stay"

        await node.flush_all()
        await append(node.service, ids[1], "unstored")
        cache.shrink()

        loaded = {
            context.id: context.window.loaded_count
            for replica in node.replicas
            for context in replica.machine.contexts.values()
        }
        assert cache.bytes <= 40_000 and cache.contexts == len(loaded) == 8
        assert loaded[ids[0]] == 0, "a followed context is folded too"
        follower.close()
        await node.stop()

    run(check())


@pytest.mark.slow
def test_windows_that_overfill_the_cache_are_stored_early(tmp_path: Path) -> None:
    async def check() -> None:
        limits = MaintenanceLimits(
            dirty_age_s_max=1e6, flush_bytes=300_000, hot_bytes_max=40_000, interval_s=1e6
        )
        node = await life(tmp_path, maintenance=limits).start()
        for number in range(100):
            await append(node.service, f"c{number}", "words")

        for _ in range(2):
            await node.maintenance.round()

        assert node.maintenance.cache.bytes <= 40_000
        await node.stop()

    run(check())


def test_the_cache_measures_only_contexts_that_were_used(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def check() -> None:
        node = await life(tmp_path, maintenance=MaintenanceLimits(interval_s=1e6)).start()
        for number in range(20):
            await append(node.service, f"c{number}", "words")
        node.maintenance.cache.shrink()
        measured: list[str] = []
        monkeypatch.setattr(
            context_cache, "context_bytes", lambda one: measured.append(one.id) or 1
        )

        await append(node.service, "c7", "words")
        node.maintenance.cache.shrink()

        assert measured == ["c7"] and node.maintenance.cache.contexts == 20
        await node.stop()

    run(check())


def test_contexts_with_changes_stay_in_memory_and_a_follower_needs_none(tmp_path: Path) -> None:
    async def check() -> None:
        limits = MaintenanceLimits(dirty_age_s_max=1e6, hot_bytes_max=1, interval_s=1e6)
        node = await life(tmp_path, maintenance=limits).start()
        await append(node.service, "followed", "words")
        await node.flush_all()
        follower = await node.service.streams.subscribe("followed", -1)
        assert (frame := await follower.next(0)) and frame.event == "context"
        await append(node.service, "dirty", "words")
        for _ in range(5):
            await node.maintenance.round()
        assert {one for replica in node.replicas for one in replica.machine.contexts} == {"dirty"}
        await append(node.service, "followed", "more")
        assert (frame := await follower.next(0)) and b"more" in frame.data
        follower.close()
        await node.flush_all()
        for _ in range(5):
            await node.maintenance.round()
        assert not any(replica.machine.contexts for replica in node.replicas)
        await node.stop()

    run(check())


@pytest.mark.slow
def test_s2_the_unstored_changes_of_all_shards_are_bounded(tmp_path: Path) -> None:
    """Below the limit no recent changes are flushed, and the gauge shows their size. Above it all
    shards are flushed, except one whose database is in use."""

    async def check() -> None:
        limits = MaintenanceLimits(dirty_age_s_max=1e6, dirty_bytes_max=60_000, interval_s=1e6)
        node = await life(tmp_path, shards=4, maintenance=limits).start()
        maintenance, replicas = node.maintenance, [node.replicas[shard] for shard in range(4)]
        for number in range(40):
            await append(node.service, f"c{number}", "x" * 1_000)
        await maintenance.round()
        assert (
            maintenance.dirty_bytes
            == sum(replica.machine.changes.pending_bytes for replica in replicas)
            > 40_000
        )
        assert maintenance.flushes == 0
        for number in range(40):
            await append(node.service, f"c{number}", "x" * 1_000)
        assert all(replica.flusher.has_changes for replica in replicas)
        async with replicas[0].flusher.lock:
            await maintenance.round()
        assert [replica.flusher.has_changes for replica in replicas] == [True, False, False, False]
        assert maintenance.dirty_bytes == 0, "changes that cannot be flushed now are not counted"
        await maintenance.round()
        assert maintenance.dirty_bytes == replicas[0].machine.changes.pending_bytes > 0
        await node.stop()

    run(check())
