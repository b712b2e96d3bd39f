"""With `files_url`, contents move to a real MinIO, and leave it with their last message."""

import asyncio
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from context_node.control.health.services import OutsideService
from context_node.jobs.backup import file_contents
from context_node.jobs.backup.destination import VERSIONS_PROBE, Destination, open_destination
from context_node.service.files import leftovers
from context_node.service.files.upkeep import object_name
from context_node.state.api.errors import Unavailable
from contextstore import AsyncStore
from support.backups.backed_up_nodes import back_up, in_memory
from support.backups.restored_nodes import restore
from support.files.stored_files import attach, content, digest, read_file, readable, stored_bytes
from support.machine.minio import BUCKET, Minio, running_minio
from support.machine.waiting import until
from support.nodes.in_process import NodeLife, life, served
from support.nodes.processes import run_command

pytestmark = pytest.mark.slow


@pytest.fixture
def minio(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Minio]:
    with running_minio(tmp_path / "minio") as server:
        for name, value in server.environment.items():
            monkeypatch.setenv(name, value)
        yield server


async def settled(node: NodeLife, bucket: Destination) -> list[str]:
    """The names of all objects, once the node has moved and deleted what it can."""
    assert node.node.file_mover is not None
    await stored_bytes(node)
    assert await node.node.file_mover.round()
    # A node that has just started may be checking for versioning.
    return [file.path async for file in bucket.files("") if file.path != VERSIONS_PROBE]


@pytest.mark.full
async def test_the_life_of_files_in_a_bucket(
    node: NodeLife, minio: Minio, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    bucket = open_destination(f"s3://{BUCKET}/files", os.environ)
    early, photo = content(), content(9)
    await attach(node, "a", early)
    folder = f"{node.node.store.cluster_id}/0"
    await bucket.put(object_name(folder, digest(photo), 1, b"orphan"), photo)
    others = [object_name(folder, digest(photo), 99, b"newer leader"), f"{folder}/readme"]
    for name in others:
        await bucket.put(name, b"x")
    await node.restart(bucket=bucket)
    for name in ("a", "b"):
        await attach(node, name, photo)
        assert len(await settled(node, bucket)) == 4

    assert await stored_bytes(node) == 0
    await node.restart(hard=True)
    assert await readable(node.service, "a", early, photo) == [early, photo]
    assert await read_file(node.service, "b", digest(photo), 5, 9) == photo[5:9]

    destination, other = in_memory(), await life(tmp_path / "other", shards=2).start()
    await restore(other.service, destination, await back_up(node.service, destination))
    assert await readable(other.service, "a", early, photo) == [early, photo]
    await other.stop()

    await node.service.writes.purge_context("a")
    assert len(await settled(node, bucket)) == 3
    assert await readable(node.service, "b", photo) == [photo]

    minio.kill()
    monkeypatch.setattr(file_contents, "READ_TIMEOUT_S", 0.1)
    await attach(node, "b", early)
    assert await readable(node.service, "b", early) == [early]
    with pytest.raises(Unavailable, match="object storage"):
        await read_file(node.service, "b", digest(photo))
    await node.service.writes.purge_context("b")
    await stored_bytes(node)
    await node.kill()  # It forgets what it had to delete.
    minio.start()
    await node.start()
    assert sorted(await settled(node, bucket)) == sorted(others)


@pytest.mark.full
async def test_an_erasure_is_complete_only_if_the_bucket_keeps_no_file(
    minio: Minio, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    bucket = open_destination(f"s3://{BUCKET}/files", os.environ)
    async with (
        served(tmp_path / "data", shards=1, bucket=bucket) as one,
        AsyncStore(one.url) as app,
    ):

        async def erase() -> tuple[bool, bool]:
            """Returns whether the erasure is complete, and whether MinIO's disk has the file."""
            await attach(one.node, "ana:chat", photo := content())
            assert len(await settled(one.node, bucket)) == 1
            receipt = await app.erase(prefix="ana:")
            assert await settled(one.node, bucket) == []
            assert ("versioning" in receipt.advice) != receipt.complete
            files = (tmp_path / "minio/data" / BUCKET).rglob("*")
            stays = any(photo[100:132] in each.read_bytes() for each in files if each.is_file())
            return receipt.complete, stays

        assert await erase() == (True, False)
        minio.set_versioning("Enabled")
        assert await erase() == (False, True)
        minio.set_versioning("Suspended")  # The old versions stay.
        words = "erase", "--prefix", "ana:", "--yes", "--url", one.url
        done = await asyncio.to_thread(run_command, *words)
        assert done.returncode == 1 and b"Not complete. The bucket of files has" in done.stderr

        minio.kill()
        assert "versioning" in (await app.erase(prefix="ana:")).advice


@pytest.mark.full
async def test_an_erasure_is_not_complete_while_the_bucket_is_down(
    minio: Minio, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    bucket = open_destination(f"s3://{BUCKET}/files", os.environ)
    async with (
        served(tmp_path / "data", shards=1, bucket=bucket) as one,
        AsyncStore(one.url) as app,
    ):
        assert (await app.erase(prefix="ana:")).complete
        minio.kill()
        monkeypatch.setattr(leftovers, "CHECK_TIMEOUT_S", 0.1)
        receipt = await app.erase(prefix="ana:")
        assert not receipt.complete and "Repeat the erasure" in receipt.advice


@pytest.mark.full
async def test_an_erasure_after_a_restore_names_the_old_clusters_files(
    minio: Minio, tmp_path: Path
) -> None:
    bucket, backups = open_destination(f"s3://{BUCKET}/files", os.environ), in_memory()
    async with served(tmp_path / "old", shards=1, bucket=bucket) as old:
        await attach(old.node, "ana:chat", content())
        (old_name,) = await settled(old.node, bucket)
        manifest = await back_up(old.node.service, backups)
    async with (
        served(tmp_path / "new", shards=1, bucket=bucket) as one,
        AsyncStore(one.url) as app,
    ):
        await restore(one.node.service, backups, manifest)

        receipt = await app.erase(prefix="ana:")

        assert await settled(one.node, bucket) == [old_name]
        assert not receipt.complete and f"folder {old_name.split('/')[0]}/" in receipt.advice
        await bucket.delete(old_name)
        assert (await app.erase(prefix="ana:")).complete


@pytest.mark.full
@pytest.mark.parametrize("has_versions", [False, True])
async def test_a_purge_and_a_messages_erasure_say_if_the_bucket_keeps_their_files(
    minio: Minio, tmp_path: Path, caplog: pytest.LogCaptureFixture, has_versions: bool
) -> None:
    if has_versions:
        minio.set_versioning("Enabled")
    bucket = open_destination(f"s3://{BUCKET}/files", os.environ)
    async with (
        served(tmp_path / "data", shards=1, bucket=bucket) as one,
        AsyncStore(one.url) as app,
    ):
        health = one.node.node.services[OutsideService.FILES]
        await until(lambda: health.view.is_healthy, "the first check of the bucket")
        await attach(one.node, "chat", content())

        erased = await app.context("chat").erase_message(1)
        await app.context("chat").delete(purge=True)
        status = await asyncio.to_thread(run_command, "cluster", "status", "--url", one.url)

    assert ("has versioning" in erased.advice) == has_versions
    assert ("A purge may not be complete" in caplog.text) == has_versions
    assert (b"files: healthy: The bucket of files has versioning" in status.stdout) == has_versions
