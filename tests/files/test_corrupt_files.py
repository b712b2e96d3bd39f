"""H7 in a real MinIO: a corrupt object is never served, a scrub finds it, an upload repairs it, and
a backup saves everything else."""

import json
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from uuid import uuid4

import aiohttp
import pytest

from context_node.base.config.settings import ScrubOptions
from context_node.control.health.conditions import NodeCondition
from context_node.jobs.backup.catalog import list_entries
from context_node.jobs.backup.destination import Destination, open_destination
from context_node.jobs.backup.format import CorruptFile
from context_node.state.api.errors import Unavailable
from context_node.state.shard.file_state import CHUNK_BYTES
from support.backups.backed_up_nodes import back_up, in_memory
from support.backups.restored_nodes import restore
from support.files.corrupt_files import node_with_corrupt_file, with_image
from support.files.stored_files import attach, content, digest, read_file, readable, stored_bytes
from support.machine.minio import BUCKET, Minio, running_minio
from support.nodes.clusters import TestCluster, until
from support.nodes.in_process import NodeLife, http_api, life
from support.nodes.processes import run_command, running_node

pytestmark = pytest.mark.slow

FRAME = CHUNK_BYTES + 4
FAST = ScrubOptions(interval_s=0, rate_bytes=1 << 30)

Damage = Callable[[bytes], bytes | None]


def flipped(at: int) -> Damage:
    return lambda data: data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :]


@pytest.fixture(scope="module")
def minio(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Minio]:
    with running_minio(tmp_path_factory.mktemp("minio")) as server:
        yield server


@pytest.fixture
def bucket(minio: Minio, monkeypatch: pytest.MonkeyPatch) -> Destination:
    for name, value in minio.environment.items():
        monkeypatch.setenv(name, value)
    return open_destination(f"s3://{BUCKET}/{uuid4()}", os.environ)


async def move(node: NodeLife) -> None:
    """Wait until only the bucket has the node's files."""

    async def is_moved() -> bool:
        assert node.node.file_mover is not None and await node.node.file_mover.round()
        return await stored_bytes(node) == 0

    await until(is_moved)


async def stored_object(bucket: Destination, file: bytes) -> tuple[str, bytes]:
    (name,) = [one.path async for one in bucket.files("") if digest(file).hex() in one.path]
    return name, await bucket.get(name) or b""


async def damage(bucket: Destination, file: bytes, change: Damage) -> None:
    name, data = await stored_object(bucket, file)
    changed = change(data)
    await (bucket.delete(name) if changed is None else bucket.put(name, changed))


async def test_h7_no_route_serves_a_corrupt_object(node: NodeLife, bucket: Destination) -> None:
    await node.restart(bucket=bucket)
    photo, other = content(), content()
    async with http_api(node.service) as api:
        for name, file in {"a": photo, "b": other}.items():
            await api.call("POST", f"/v1/contexts/{name}/messages?create=true", with_image(file))
        await move(node)
        name, intact = await stored_object(bucket, photo)
        _, foreign = await stored_object(bucket, other)
        damages: dict[str, Damage] = {
            "a flipped bit": flipped(FRAME + 9),
            "another file's object": lambda _: foreign,
            "swapped chunks": lambda it: it[FRAME : 2 * FRAME] + it[:FRAME] + it[2 * FRAME :],
            "cut within the range": lambda it: it[: FRAME + 100],
            "cut before the range": lambda it: it[:100],
            "empty": lambda _: b"",
            "missing": lambda _: None,
        }
        path = f"/v1/contexts/a/files/{digest(photo).hex()}"
        in_range = {"Range": f"bytes={CHUNK_BYTES}-{CHUNK_BYTES + 20}"}
        for kind, change in damages.items():
            await damage(bucket, photo, change)
            responses = [
                await api.get(path),
                await api.get(path, in_range),
                *[await api.get(f"/v1/contexts/a/{one}") for one in ("context", "tail", "export")],
                await api.call("POST", "/v1/contexts/a/fork", {}),
            ]
            assert [one.status for one in responses] == [503] * 6, kind
            for details in (one.json["details"] for one in responses):
                assert (details["why"], details["sha256"]) == ("data_corrupt", digest(photo).hex())
            stream = api.get("/v1/contexts/a/stream?cursor=0", {"Accept": "text/event-stream"})
            if kind in ("a flipped bit", "cut within the range"):  # Its event has begun.
                with pytest.raises(aiohttp.ClientPayloadError):
                    await stream
            else:
                body = (await stream).body
                assert b"corrupt or missing" in body and b"base64" not in body
            await bucket.put(name, intact)

        assert (await api.get(path, in_range)).body == photo[CHUNK_BYTES : CHUNK_BYTES + 21]
        assert (await api.get(path)).body == photo


async def test_h7_a_response_that_has_begun_is_aborted(node: NodeLife, bucket: Destination) -> None:
    await node.restart(bucket=bucket)
    photo = content(9.5)
    async with http_api(node.service) as api:
        await api.call("POST", "/v1/contexts/a/messages?create=true", with_image(photo))
        await move(node)
        await damage(bucket, photo, flipped(9 * FRAME))

        for route in (f"files/{digest(photo).hex()}", "context", "export"):
            with pytest.raises(aiohttp.ClientPayloadError):
                await api.get(f"/v1/contexts/a/{route}")


async def test_h7_a_scrub_finds_a_corrupt_object_and_an_upload_repairs_it(
    node: NodeLife, bucket: Destination, caplog: pytest.LogCaptureFixture
) -> None:
    await node.restart(bucket=bucket, scrub=FAST)
    photo, purged, *others = [content(9.5), *(content(0.1) for _ in range(8))]
    await attach(node, "a", photo, *others)
    await attach(node, "b", purged)
    await move(node)
    for file, change in {photo: flipped(9 * FRAME), purged: lambda _: None}.items():
        await damage(bucket, file, change)
    await node.restart(scrub=ScrubOptions(interval_s=0.05, rate_bytes=1 << 30))

    async def has_found_both() -> bool:
        return len(node.service.files.corrupt) == 2

    await until(has_found_both)
    logged = {
        (it["context_id"], it["sha256"]) for it in map(vars, caplog.records) if "sha256" in it
    }
    assert logged == {("a", digest(photo).hex()), ("b", digest(purged).hex())}
    await node.node.file_scrub.recheck()
    assert NodeCondition.FILE_CORRUPT in node.node.health.conditions()

    async with http_api(node.service) as api:  # as in the runbook
        refused = await api.call("POST", "/v1/contexts/a/messages", with_image(photo, if_version=0))
    await node.service.writes.purge_context("b")
    await move(node)
    await node.node.file_scrub.recheck()

    assert refused.error == "version_conflict"
    assert await readable(node.service, "a", photo, *others) == [photo, *others]
    assert NodeCondition.FILE_CORRUPT not in node.node.health.conditions()


async def test_h7_followers_do_not_scrub_but_report_to_their_leader(
    tmp_path: Path, bucket: Destination
) -> None:
    cluster = await TestCluster(tmp_path, shards=1, bucket=bucket, scrub=FAST).start(3)
    try:
        leader, photo = await cluster.leader(0), content()
        follower = next(one for one in cluster.nodes if one is not leader)
        await attach(leader, "a", photo)
        for one in (leader, *cluster.nodes):
            await move(one)
        await damage(bucket, photo, flipped(0))

        assert not await follower.node.file_scrub.check_shard(follower.node.shards.replica(0))
        with pytest.raises(Unavailable, match=digest(photo).hex()):
            await read_file(follower.service, "a", digest(photo))
        assert [one for one in cluster.nodes if one.service.files.corrupt] == [leader]

        async with follower.service.files.upload("a", {digest(photo): photo}):
            pass
        for one in cluster.nodes:
            assert await readable(one.service, "a", photo) == [photo]
    finally:
        await cluster.stop()


async def test_a_backup_lacks_only_the_corrupt_file_and_gets_it_after_the_repair(
    node: NodeLife, bucket: Destination, tmp_path: Path
) -> None:
    await node.restart(bucket=bucket)
    destination, photo, before, behind, other = in_memory(), *(content() for _ in range(4))
    for name, file in (("a", before), ("a", photo), ("a", behind), ("b", other)):
        await attach(node, name, file)
    await move(node)
    await damage(bucket, photo, flipped(2 * FRAME))  # The backup has its first page by then.
    await back_up(node.service, destination)
    partial = await back_up(node.service, destination)
    await attach(node, "a", photo)
    asked: set[object] = set()

    async def note(query: object) -> None:
        asked.add(getattr(query, "digest", None))

    complete = await back_up(node.service, destination, note)

    assert partial.corrupt_files == [CorruptFile("a", digest(photo).hex())]
    assert [one.is_sound for one in await list_entries(destination)] == [False, False, True]
    assert digest(photo) in asked and digest(other) not in asked
    for manifest in (partial, complete):
        new = await life(tmp_path / manifest.id, shards=2).start()
        await restore(new.service, destination, manifest)
        if manifest is partial:
            with pytest.raises(Unavailable, match="corrupt or missing"):
                await read_file(new.service, "a", digest(photo), 0, 1)
            await attach(new, "a", photo)
        assert await readable(new.service, "a", before, photo, behind) == [before, photo, behind]
        assert await readable(new.service, "b", other) == [other]
        await new.stop()


def test_the_backup_commands_name_a_missing_file_and_its_context(tmp_path: Path) -> None:
    folder = str(tmp_path / "backups")
    with node_with_corrupt_file(tmp_path) as (node, photo):
        created = run_command("backup", "create", folder, "--url", node.url, "--json")
    verified, listed = (
        run_command("backup", "verify", folder),
        run_command("backup", "list", folder),
    )
    with running_node(tmp_path / "new", "--shards", "1") as node:
        restored = run_command("backup", "restore", folder, "--url", node.url)

    named = f"lacks the file {digest(photo).hex()} of chat"
    for done, code in ((created, 3), (verified, 3), (restored, 0)):
        assert done.returncode == code and named in done.stderr.decode(), done.stderr
    assert json.loads(created.stdout)["corrupt_files"] == 1
    assert "partial" in listed.stdout.decode() and named in listed.stdout.decode()
