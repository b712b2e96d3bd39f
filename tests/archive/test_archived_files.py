"""The archive has the files of its messages, each content once in a shard."""

import asyncio
from pathlib import Path

import pytest

from context_node.control.placement.shard_ids import shard_for
from context_node.jobs.archive import copier
from context_node.state.api.requests import Fork
from support.archive.archive_calls import query
from support.archive.archived_nodes import archived_node
from support.files.stored_files import attach, content, readable, stored_bytes
from support.media import png
from support.nodes.in_process import SHARDS, http_api, life, run
from support.nodes.processes import run_command

PHOTO = png(64, 64, 200_000)
SIZE = "SELECT coalesce(sum(octet_length(data)), 0) FROM contextstore.file_chunks"
DAMAGE = "UPDATE contextstore.file_chunks SET data = 'x' WHERE number = 1"


async def command(dsn: str, url: str, *words: str) -> tuple[int, str]:
    done = await asyncio.to_thread(
        run_command, *words, "--url", url, "--quiet", CONTEXTSTORE_ARCHIVE_POSTGRES=dsn
    )
    return done.returncode, (done.stdout + done.stderr).decode()


@pytest.mark.slow
def test_files_are_archived_restored_verified_and_erased(
    tmp_path: Path, dsn: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(copier, "TURN_BYTES", 1)
    run(archive_and_restore(tmp_path, dsn))


async def archive_and_restore(tmp_path: Path, dsn: str) -> None:
    shared, purged, draft, final = contents = [content(9), content(), content(), content()]
    fork = next(
        name for name in map(str, range(99)) if shard_for(name, SHARDS) == shard_for("a", SHARDS)
    )
    async with archived_node(tmp_path / "old", dsn, tail_keep=0) as old:
        await attach(old.life, "a", shared)
        await attach(old.life, "a", purged, shared)
        await attach(old.life, "open", draft, id="m", open=True)
        await old.service.forks.fork_context("a", Fork(1), fork)
        await old.archived()
        assert await asyncio.to_thread(query, dsn, SIZE) == [(len(shared + purged + draft),)]
        assert await readable(old.service, "a", *contents) == [shared, purged]
        await attach(old.life, "open", final, id="m", open=True)
        await old.service.erasures.erase_message("a", 2)
        await old.archived()
        assert await asyncio.to_thread(query, dsn, SIZE) == [(len(shared + final),)]
        await attach(old.life, "a", purged)
        await old.archived()
        await old.service.writes.purge_context("a")
        await old.archived()
        assert await asyncio.to_thread(query, dsn, SIZE) == [(len(shared + final),)]
        async with http_api(old.service) as api:
            image = {"type": "image_url", "image_url": {"url": f"data:image/png;base64,{PHOTO}"}}
            message = {"role": "user", "content": [image]}
            await api.call("POST", "/v1/contexts/photo/messages?create=true", {"message": message})
            await old.archived()
            code, said = await command(dsn, api.server.url, "archive", "verify")
        assert code == 0, said

        new = await life(tmp_path / "new", shards=2).start()
        async with http_api(new.service) as api:
            code, said = await command(dsn, api.server.url, "archive", "restore")
            assert code == 0, said
            assert PHOTO.encode() in (await api.get("/v1/contexts/photo/context")).body
        await new.service.writes.purge_context("photo")
        assert await stored_bytes(new) == len(shared + final)
        assert await readable(new.service, fork, *contents) == [shared]
        assert await readable(new.service, "open", *contents) == [final]
        await new.stop()

        await asyncio.to_thread(query, dsn, DAMAGE)
        async with http_api(old.service) as api:
            code, said = await command(dsn, api.server.url, "archive", "verify")
        assert code == 1 and "the file" in said, said
