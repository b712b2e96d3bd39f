"""Backups have the files of their contexts, and restores bring them back."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from context_node.cli.backup.creation import FileSource
from context_node.jobs.backup.creation import Creation
from context_node.jobs.backup.destination import Destination
from context_node.jobs.backup.format import Manifest
from context_node.jobs.backup.layers import read_batches, read_rows
from context_node.jobs.backup.offline.survivors import open_survivors
from context_node.jobs.backup.pages import Origin
from context_node.jobs.backup.resharding import plan_restore, restore_id
from context_node.state.api.errors import Unprocessable
from context_node.state.api.requests import Fork
from support.api.service_calls import append
from support.backups.backed_up_nodes import back_up, in_memory
from support.backups.restored_nodes import restore
from support.files.stored_files import attach, content, digest, readable, stored_bytes
from support.nodes.in_process import NodeLife, life


async def digests_in(destination: Destination, manifest: Manifest) -> set[bytes]:
    parts = read_batches(destination, manifest.shards[0])
    return {chunk[0] async for part in parts for chunk in part.chunks}


@pytest.mark.slow
async def test_backups_add_only_new_files_and_restore_into_other_shards(
    node: NodeLife, tmp_path: Path
) -> None:
    destination = in_memory()
    first, second, purged, draft, final = contents = [content() for _ in range(5)]
    await attach(node, "a", first)
    await attach(node, "gone", purged)
    await attach(node, "open", draft, id="m", open=True)
    await back_up(node.service, destination)
    await append(node.service, "a")
    await attach(node, "a", second)
    await attach(node, "open", final, id="m", open=True)
    await node.service.writes.purge_context("gone")
    asked: list[object] = []

    async def note(query: object) -> None:
        asked.append(getattr(query, "digest", None))

    await back_up(node.service, destination, note)
    assert set(asked) == {None, digest(second), digest(final)}
    await node.service.forks.fork_context("a", Fork(1), "fork")
    manifest = await back_up(node.service, destination)
    assert await digests_in(destination, manifest) == set(map(digest, (first, second, final)))

    other = await life(tmp_path / "other", shards=3).start()
    await restore(other.service, destination, manifest, part_bytes=100_000)
    await stored_bytes(other)
    for name, files in {"a": [first, second], "fork": [first], "open": [final]}.items():
        assert await readable(other.service, name, *contents) == files
        await other.service.writes.purge_context(name)
    assert await stored_bytes(other) == 0
    await other.stop()


async def test_the_file_of_an_erased_message_leaves_with_its_last_copy_and_the_next_backup(
    node: NodeLife,
) -> None:
    destination, erased, kept = in_memory(), content(0.5), content(0.5)
    await attach(node, "a", erased, kept)
    await attach(node, "a", kept)
    await node.service.forks.fork_context("a", Fork(), "fork")
    await back_up(node.service, destination)
    await node.service.erasures.erase_message("a", 1)
    assert await readable(node.service, "fork", erased, kept) == [erased, kept]
    await node.service.erasures.erase_message("fork", 1)

    assert await readable(node.service, "fork", erased, kept) == [kept]
    assert await stored_bytes(node) == len(kept)
    shard = (await back_up(node.service, destination)).shards[0]
    objects = [await read_rows(destination, one) for layer in shard.layers for one in layer]
    assert {chunk[0] for one in objects for part in one for chunk in part.chunks} == {digest(kept)}


async def test_a_restore_refuses_a_file_that_does_not_match_its_hash(
    node: NodeLife, tmp_path: Path
) -> None:
    destination, photo = in_memory(), content(0.5)
    await attach(node, "a", photo)
    manifest = await back_up(node.service, destination)
    other = await life(tmp_path / "other", shards=1).start()
    await other.service.backups.begin_restore(restore_id(manifest), [])
    (_, part), _ = [one async for one in (await plan_restore(destination, manifest, 1)).parts()]
    forged = [(digest(photo), 0, bytes(len(photo)))]
    batches = [replace(one, chunks=forged) if one.chunks else one for one in part.batches]

    with pytest.raises(Unprocessable, match="rows of a are invalid"):
        await other.service.backups.restore_part(0, replace(part, batches=batches))
    await other.stop()


async def test_a_backup_from_a_data_directory_has_stored_and_logged_files(
    node: NodeLife, tmp_path: Path
) -> None:
    stored, logged, destination = content(), content(), in_memory()
    await attach(node, "a", stored)
    node.node.shards.replica(0).machine.has_trimmed = True  # so the database is copied by rows
    await stored_bytes(node)
    await attach(node, "a", logged, stored)
    await node.kill()

    (scratch := tmp_path / "scratch").mkdir()
    with open_survivors([node.options.data_dir], scratch) as survivors:
        source = FileSource({shard: await survivors.recover(shard) for shard in survivors.groups})
        manifest = await Creation(destination, source, Origin("c", 1, 1)).run()
    await node.restart(hard=True, data_dir=str(tmp_path / "other"))
    await restore(node.service, destination, manifest)

    assert await readable(node.service, "a", stored, logged) == [stored, logged]
