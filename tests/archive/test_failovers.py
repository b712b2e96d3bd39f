"""Postgres fails over to a standby that has missed the last commits."""

import asyncio
from contextlib import AsyncExitStack
from functools import partial
from pathlib import Path

import pytest

from context_node.jobs.archive import archiver
from support.api.service_calls import append
from support.archive.archive_calls import query, rows_with
from support.archive.archived_nodes import archived_node
from support.archive.postgres import PostgresServer, postgres_server
from support.files.stored_files import attach
from support.machine.waiting import until, wait_until

TABLES = (
    "SELECT context_id, seq, raw FROM contextstore.messages",
    "SELECT context_id, archived_seq, revision, preview FROM contextstore.contexts",
    "SELECT sha256, number FROM contextstore.file_chunks",
    "SELECT shard, number FROM contextstore.erasures",
    "SELECT name, generation FROM contextstore.policies",
)

wait = partial(asyncio.to_thread, wait_until)


def contents(dsn: str) -> list[set[tuple]]:
    return [{tuple(row) for row in query(dsn, statement)} for statement in TABLES]


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.parametrize("restarts", [False, pytest.param(True, marks=pytest.mark.full)])
async def test_a_standby_that_lags_gets_the_erasures_and_messages_that_it_has_missed(
    own: PostgresServer, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, restarts: bool
) -> None:
    monkeypatch.setattr(archiver, "PING_S", 0.1)
    dsn = own.dsn
    async with AsyncExitStack() as stack, AsyncExitStack() as life:
        standby = stack.enter_context(postgres_server())
        node = await life.enter_async_context(archived_node(tmp_path, dsn, tail_keep=None))
        for name in "purged", "reused", "edited":
            await append(node.service, name, "a secret", "Hello")
            await attach(node.life, name, f"the secret file of {name}".encode() * 500)
        await append(node.service, "quiet", "Hello")
        await node.archived()
        standby.follow(own)
        standby.stop()

        for name in "purged", "reused":
            await node.service.writes.purge_context(name)
        for seq in 1, 3:
            await node.service.erasures.erase_message("edited", seq)
        for name in "reused", "quiet", "new":
            await append(node.service, name, "the last message")
        await node.archived()
        await wait(lambda: len(query(dsn, "TABLE contextstore.erasures")) == 4, "their records")
        expected = await asyncio.to_thread(contents, dsn)
        if restarts:
            await life.aclose()
        standby.take_over(own)
        if restarts:
            node = await life.enter_async_context(archived_node(tmp_path, dsn, tail_keep=None))

        await wait(
            lambda: contents(dsn) == expected, "the standby to have all that the primary had"
        )
        assert await rows_with(dsn, "secret") == []
        await until(lambda: node.archiver.health.view.is_healthy, "the archive to be healthy")
