"""Writes leave the reserve of a disk free, and purges give its space back without a restart."""

import asyncio
import os
import threading
from base64 import b64encode
from collections.abc import Awaitable, Iterator
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path

import pytest

from context_node.base.config.settings import MaintenanceLimits
from context_node.server import health
from context_node.state.api.errors import OutcomeUnknown, Unavailable, accepted
from context_node.state.shard.commands import NEWEST_RULES, AppendMessages, Defaults
from context_node.storage.disk import SMALL_RESERVE_BYTES
from context_windows.preparation.prepared_messages import prepare_message
from support.api.service_calls import append, list_ids, message
from support.disks.measured_disks import FilledDisk, watched
from support.disks.small_disk import mounted, small_disk
from support.files.stored_files import attach, readable
from support.machine.waiting import until
from support.nodes.clusters import TestCluster
from support.nodes.in_process import NodeLife, life, run

__all__ = ["small_disk"]

MIB, GIB = 1 << 20, 1 << 30
QUICK = MaintenanceLimits(dirty_age_s_max=0.2, vacuum_delay_s=0.5, interval_s=0.01)


@pytest.fixture(autouse=True)
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(health, "LOOK_S", 0.1)


def free_bytes(folder: Path) -> int:
    found = os.statvfs(folder)
    return found.f_bavail * found.f_frsize


@contextmanager
def sampled(folder: Path) -> Iterator[set[int]]:
    """The amounts of free space during the block."""
    seen, done = {free_bytes(folder)}, threading.Event()

    def sample() -> None:
        while not done.wait(0.001):
            seen.add(free_bytes(folder))

    thread = threading.Thread(target=sample)
    thread.start()
    try:
        yield seen
    finally:
        done.set()
        thread.join()


async def is_taken(write: Awaitable[object]) -> bool:
    try:
        await write
    except Unavailable as error:
        assert error.details["why"] == "disk_full", error
        return False
    return True


async def measured(node: NodeLife) -> None:
    """Wait until the node has stored its changes, and has measured its disk afterwards."""
    await node.flush_all()
    space = node.node.store.space
    before = space.found
    await until(lambda: space.found is not before, "a measurement")


async def append_random(node: NodeLife, context_id: str, size_bytes: int) -> None:
    """Append messages of this size in all, without the time to count their tokens."""
    each = min(size_bytes, 256 << 10)
    texts = [b64encode(os.urandom(each * 3 // 4)).decode() for _ in range(size_bytes // each)]
    messages = tuple(prepare_message(message(text), [1]) for text in texts)
    command = AppendMessages(context_id, 1, NEWEST_RULES, messages, create=Defaults())
    accepted(await node.node.shards.replica_for(context_id).propose(command))


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.needs_root
@pytest.mark.parametrize("shards", [1, 32])
def test_a_disk_is_filled_and_freed_three_times(small_disk: Path, shards: int) -> None:
    """It is filled with files, with long messages in one context, and with files again."""
    names = (f"c{number}" for number in count())

    def write(node: NodeLife, size_bytes: int, has_files: bool) -> Awaitable[object]:
        if has_files:
            return attach(node, next(names), os.urandom(size_bytes))
        return append_random(node, "long", size_bytes)

    async def fill(node: NodeLife, has_files: bool) -> None:
        for size in (40 * MIB if has_files else 6 * MIB, 2 * MIB, MIB // 4):
            while True:
                await measured(node)
                writes = [is_taken(write(node, size, has_files)) for _ in range(4)]
                if not any(await asyncio.gather(*writes)):
                    break

    async def check() -> None:
        node = await life(small_disk / "data", shards=shards, maintenance=QUICK).start()
        await node.vacuum()
        empty = free_bytes(small_disk)
        with watched(node):
            for has_files in (True, False, True):
                with sampled(small_disk) as seen:
                    await fill(node, has_files)
                assert SMALL_RESERVE_BYTES <= min(seen) < 1.6 * SMALL_RESERVE_BYTES
                while not node.node.store.space.is_full:
                    if not await is_taken(append_random(node, next(names), 50_000)):
                        await measured(node)

                for name in await list_ids(node.service):
                    await node.service.writes.purge_context(name)

                await until(lambda: free_bytes(small_disk) > empty - 3 * MIB, "the space")
                await measured(node)
                assert node.node.conditions() == []
                assert await is_taken(append(node.service, next(names), "again"))
        assert node.node.restarts == 0
        await node.stop()

    run(check())


@pytest.mark.slow
@pytest.mark.needs_root
def test_a_purge_works_after_another_program_has_taken_the_last_byte(tmp_path: Path) -> None:
    async def check() -> None:
        node = await life(tmp_path / "data", maintenance=QUICK, retry_full_disk_s=0.05).start()

        with watched(node):
            await until((tmp_path / "data" / "ballast").exists, "the ballast")
        for number in range(8):
            await attach(node, f"c{number}", os.urandom(3 * MIB))
        await node.vacuum()
        with suppress(OSError), (tmp_path / "foreign").open("wb", buffering=0) as foreign:
            while True:
                foreign.write(bytes(MIB))
        with suppress(Unavailable, OutcomeUnknown):
            while True:
                await append_random(node, "long", MIB // 4)

        await until(lambda: node.node.restarts, "the recovery")
        for number in range(8):
            await node.service.writes.purge_context(f"c{number}")

        await until(lambda: free_bytes(tmp_path) > 30 * MIB, "the space")
        await node.stop()

    with mounted(tmp_path, "size=120m"):
        run(check())


def test_of_uploads_that_do_not_fit_together_some_complete_and_the_others_write_nothing(
    tmp_path: Path,
) -> None:
    async def check() -> None:
        node = await life(tmp_path, disk_reserve_bytes=GIB).start()
        node.node.health.disk = FilledDisk(free_bytes=GIB + GIB // 4 + 9 * MIB)
        contents = {f"c{number}": os.urandom(MIB) for number in range(6)}
        with watched(node):
            await measured(node)

            taken = await asyncio.gather(
                *[is_taken(attach(node, *one)) for one in contents.items()]
            )

            found = [await readable(node.service, *one) for one in contents.items()]
            assert sum(taken) >= 2 and not all(taken) and [bool(one) for one in found] == taken
            assert not node.maintenance.vacuum.is_due, "no upload was discarded"
            assert await is_taken(append(node.service, "small", "text"))
        await node.stop()

    run(check())


@pytest.mark.slow
def test_an_upload_needs_room_on_most_nodes_of_its_shard(tmp_path: Path) -> None:
    async def check() -> None:
        cluster = await TestCluster(tmp_path, shards=1, disk_reserve_bytes=GIB).start(3)
        leader = await cluster.leader(0)
        disks = {id(node): FilledDisk() for node in cluster.nodes}
        for node in cluster.nodes:
            node.node.health.disk = disks[id(node)]
        followers = [node for node in cluster.nodes if node is not leader]
        with watched(*cluster.nodes):
            for number, follower in enumerate(followers, 1):
                disks[id(follower)].free_bytes = GIB + GIB // 4 + 2 * MIB
                await until(lambda n=number: len(leader.node.health.disk_rooms()) == n, "a report")
                await measured(leader)
                await measured(leader)

                assert await is_taken(attach(leader, "c", os.urandom(MIB))) == (number == 1)
                assert await is_taken(append(leader.service, "c", "text"))
        await cluster.stop()

    run(check())
