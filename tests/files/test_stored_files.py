"""A content is stored once, is as durable as its message, and goes with its last message."""

import asyncio
import random
from contextlib import suppress
from pathlib import Path

import pytest

from context_node.admission.fair_queue import Lane
from context_node.base.config.settings import HttpLimits
from context_node.state.api.errors import (
    ApiError,
    FileNotFound,
    StorageLimitExceeded,
    Unavailable,
    VersionConflict,
    accepted,
)
from context_node.state.api.requests import Fork
from context_node.state.shard.file_state import CHUNK_BYTES
from support.api.service_calls import append
from support.disks.stored_text import files_with
from support.files.stored_files import (
    attach,
    command,
    content,
    digest,
    read_file,
    readable,
    stored_bytes,
)
from support.machine.virtual_time import InlineWorker, run_virtually
from support.nodes.clusters import TestCluster, cluster_admin, until
from support.nodes.in_process import NodeLife, options


async def test_a_content_is_stored_once_and_counts_for_each_context(node: NodeLife) -> None:
    photo = content()
    for context_id in ("a", "a", "b"):
        await attach(node, context_id, photo)
    await node.restart(hard=True)

    assert await readable(node.service, "b", photo) == [photo]
    span = CHUNK_BYTES - 3, 2 * CHUNK_BYTES + 5
    assert await read_file(node.service, "a", digest(photo), *span) == photo[slice(*span)]
    assert await stored_bytes(node) == len(photo)
    (totals,) = node.node.shards.replica(0).totals(["a"])
    assert len(photo) < totals.bytes < len(photo) + 5_000


def test_an_upload_keeps_to_the_rate_of_its_node(tmp_path: Path) -> None:
    async def check() -> None:
        settings = options(
            tmp_path, shards=1, limits=HttpLimits(upload_bytes_per_second=CHUNK_BYTES)
        )
        node = await NodeLife(settings, make_worker=InlineWorker).start()
        virtual_s = asyncio.get_running_loop().time
        began_s = virtual_s()
        await attach(node, "a", content(6))
        assert round(virtual_s() - began_s) == 5, "the first chunk does not wait"
        await node.stop()

    run_virtually(check())


async def test_a_hash_alone_gives_another_context_nothing(node: NodeLife) -> None:
    photo = content()
    await attach(node, "a", photo)
    await append(node.service, "b")

    async with node.service.files.upload("c", {digest(photo): photo}):
        with pytest.raises(Unavailable):
            accepted(await node.node.shards.replica(0).propose(command("b", photo)))
    with pytest.raises(FileNotFound):
        await read_file(node.service, "b", digest(photo))


async def test_a_file_leaves_the_disk_with_its_last_message(node: NodeLife) -> None:
    shared, later = content(), content()
    await attach(node, "a", shared)
    await attach(node, "a", later)
    await node.service.forks.fork_context("a", Fork(1), "fork")
    folder = node.options.data_dir
    assert await stored_bytes(node) and files_with(folder, later[1_000:1_032])

    await node.service.writes.purge_context("a")
    assert await stored_bytes(node) == len(shared)
    assert await readable(node.service, "fork", shared, later) == [shared]
    assert not files_with(folder, later[1_000:1_032])

    await node.service.writes.purge_context("fork")
    assert await stored_bytes(node) == 0


async def test_a_refused_append_leaves_nothing(node: NodeLife) -> None:
    photo = content()
    with pytest.raises(VersionConflict):
        async with node.service.files.upload("a", {digest(photo): photo}):
            await append(node.service, "a", if_version=7)

    assert node.maintenance.vacuum.is_due
    assert await stored_bytes(node) == 0
    assert not files_with(node.options.data_dir, photo[1_000:1_032])


async def test_files_count_for_the_storage_limit_together(node: NodeLife) -> None:
    one, other = content(), content()
    with await node.node.admission.admit(("key", Lane.UPLOADS)) as request:
        request.room_bytes = len(one) + 5_000
        with pytest.raises(StorageLimitExceeded):
            await attach(node, "a", one, other)
        assert await stored_bytes(node) == 0
        await attach(node, "a", one)


async def test_an_upload_keeps_a_content_whose_last_message_goes(node: NodeLife) -> None:
    photo = content()
    await attach(node, "a", photo)
    async with node.service.files.upload("b", {digest(photo): photo}):
        await node.service.writes.purge_context("a")
        await stored_bytes(node)
        accepted(await node.node.shards.replica(0).propose(command("b", photo)))
    await stored_bytes(node)

    assert await readable(node.service, "b", photo) == [photo]


@pytest.mark.slow
@pytest.mark.generated
@pytest.mark.parametrize("seed", range(2))
async def test_random_lives_have_the_files_of_a_simple_model(node: NodeLife, seed: int) -> None:
    rng, pool = random.Random(seed), [content(1.1) for _ in range(4)]
    model: dict[str, list[list[bytes]]] = {}
    open_ids: dict[str, str] = {}
    for step in range(50):
        name, other, kind = rng.choice("abc"), rng.choice("abc"), rng.random()
        if kind < 0.5:
            files, former = rng.sample(pool, rng.randint(1, 2)), open_ids.pop(name, None)
            is_open, message_id = kind < 0.25, former or f"m{step}"
            await attach(node, name, *files, id=message_id, open=is_open, metadata={"n": step})
            model[name] = [*model.get(name, [])[: -1 if former else None], files]
            open_ids |= {name: message_id} if is_open else {}
        elif kind < 0.65 and name in model and other not in model:
            seq = rng.randint(0, len(model[name]) - (name in open_ids))
            await node.service.forks.fork_context(name, Fork(seq), other)
            model[other] = model[name][:seq]
        elif kind < 0.8 and name in model:
            await node.service.writes.purge_context(name)
            del model[name]
            open_ids.pop(name, None)
        elif kind < 0.85:
            await node.restart(hard=True)
        elif kind < 0.95:
            await node.flush_all()
            node.node.shards.replica(0).store.sweep_files(1)
            node.forget_all()
        for each in "abc":
            wanted = [one for one in pool if any(one in files for files in model.get(each, []))]
            assert await readable(node.service, each, *pool) == wanted

    used = {one for messages in model.values() for files in messages for one in files}
    assert await stored_bytes(node) == sum(map(len, used))


@pytest.mark.slow
async def test_a_killed_leader_loses_no_file_and_leaves_no_half_one(tmp_path: Path) -> None:
    cluster = await TestCluster(tmp_path, shards=1).start(3)
    leader, whole, half = await cluster.leader(0), content(), content(40)
    await attach(leader, "a", whole)
    uploading = asyncio.create_task(attach(leader, "a", half))
    follower = next(one for one in cluster.nodes if one is not leader)

    async def has_begun() -> bool:
        uploads = follower.node.shards.replica(0).machine.uploads.values()
        return any(digest(half) in upload.chunks for upload in uploads)

    await until(has_begun)
    uploading.cancel()
    await leader.kill()
    with suppress(asyncio.CancelledError, ApiError):
        await uploading
    successor = await cluster.leader(0)
    assert await until(lambda: readable(successor.service, "a", whole, half)) == [whole]
    for _ in range(2):
        await successor.node.idle_uploads.check()
    await cluster.restart(leader)

    for one in cluster.nodes:
        assert await until(lambda: readable(one.service, "a", whole)) == [whole]  # noqa: B023
        assert await stored_bytes(one) == len(whole)
    comparison = await until(lambda: cluster_admin(successor).compare(0))
    assert comparison.is_equal
    await cluster.stop()
