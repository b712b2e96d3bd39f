"""Restores of backups, and backups from data directories, of clusters with an archive."""

import asyncio
from pathlib import Path

import asyncpg
import pytest

from context_node.jobs.backup.catalog import find_backup
from context_node.jobs.backup.offline.repair import LOST_TEXT
from context_node.state.api.requests import Fork, PutContext
from support.api.service_calls import append, history, message_texts
from support.archive.archived_nodes import archived_node
from support.backups.backed_up_nodes import back_up
from support.backups.restored_nodes import folder, random_step, restore, visible
from support.nodes.in_process import life, run
from support.nodes.processes import run_command

TEXTS = [f"text {number}" for number in range(30)]


async def second_database(dsn: str) -> str:
    connection = await asyncpg.connect(dsn)
    name = await connection.fetchval("SELECT current_database()")
    await connection.execute(f"CREATE DATABASE {name}_new")
    await connection.close()
    return dsn.replace(f"/{name}?", f"/{name}_new?")


@pytest.mark.slow
def test_h6_restored_contexts_go_to_the_new_archive_before_they_are_trimmed(
    tmp_path: Path, dsn: str
) -> None:
    async def check() -> None:
        destination = folder(tmp_path / "backups")
        async with archived_node(tmp_path / "old", dsn, tail_keep=2) as old:
            await old.service.writes.put_context("chat", PutContext(token_budget=40))
            await append(old.service, "chat", *TEXTS)
            await old.service.forks.fork_context("chat", Fork(seq=5), "chat~4")
            for step in range(40):
                await random_step(old.service, step)
            await old.archived()
            manifest, expected = await back_up(old.service, destination), await visible(old.service)

        async with archived_node(tmp_path / "new", await second_database(dsn), tail_keep=2) as new:
            await new.archived()
            await restore(new.service, destination, manifest)
            await new.archived()
            assert new.trimmed_seq("chat") >= 28
            assert await visible(new.service) == expected

    run(check())


@pytest.mark.slow
def test_an_offline_backup_takes_trimmed_messages_from_the_archive_or_names_them(
    tmp_path: Path, dsn: str
) -> None:
    async def rescued(name: str, **environment: str) -> tuple[list[str], bytes]:
        path, data = tmp_path / f"{name}-backups", tmp_path / "old"
        words = ("backup", "create", str(path), "--from-data-dir", str(data))
        done = await asyncio.to_thread(run_command, *words, **environment)
        assert done.returncode == 0, done.stderr
        new = await life(tmp_path / name).start()
        await restore(new.service, folder(path), await find_backup(folder(path), None))
        texts = message_texts(await history(new.service, "chat"))
        await new.stop()
        return texts, done.stderr

    async def check() -> None:
        async with archived_node(tmp_path / "old", dsn, tail_keep=2) as old:
            await old.service.writes.put_context("chat", PutContext(token_budget=40))
            await append(old.service, "chat", *TEXTS)
            await old.archived()

        texts, said = await rescued("with", CONTEXTSTORE_ARCHIVE_POSTGRES=dsn)
        assert texts == TEXTS and b"Warning" not in said
        texts, said = await rescued("without")
        assert (len(texts), texts[10], texts[-2:]) == (30, LOST_TEXT, TEXTS[-2:])
        assert b"only in the archive" in said

    run(check())
