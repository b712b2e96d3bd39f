"""An archive behind PgBouncer in transaction mode: each transaction runs in any free session."""

import asyncio
from collections.abc import Iterator
from pathlib import Path

import asyncpg
import pytest

from context_node.jobs.archive.errors import ArchiveError
from context_node.jobs.archive.postgres import Postgres, PostgresOptions
from context_node.state.api.requests import PolicyChoice, PutContext
from support.api.service_calls import append
from support.archive.archive_calls import query
from support.archive.archived_nodes import archived_node
from support.archive.pgbouncer import pgbouncer
from support.archive.postgres import PostgresServer
from support.disks.filled_nodes import QUICK, context_ids, fill, shown, wait_archived
from support.machine.waiting import until
from support.nodes.in_process import run
from support.nodes.processes import run_command, running_node

SESSIONS = 4
CLUSTER = "c" * 32


@pytest.fixture
def pooled(server: PostgresServer, dsn: str) -> Iterator[str]:
    """The URI of the empty database `dsn` through a pooler."""
    with pgbouncer(server, "transaction", SESSIONS) as pooler:
        yield pooler.dsn(dsn)


async def kept_by_sessions(pooled: str) -> set[tuple[str, ...]]:
    """The changed settings and the prepared statements in the pooler's sessions."""
    connections = [await asyncpg.connect(pooled, statement_cache_size=0) for _ in range(SESSIONS)]
    try:
        for connection in connections:  # each transaction holds one session, so these are all
            await connection.execute("BEGIN")
        kept = (
            "SELECT name, setting FROM pg_settings"
            " WHERE source = 'session' AND setting <> reset_val AND name <> 'application_name'"
            " UNION SELECT name, statement FROM pg_prepared_statements"
        )
        return {tuple(row) for connection in connections for row in await connection.fetch(kept)}
    finally:
        for connection in connections:
            await connection.close()


@pytest.mark.slow
def test_h6_writers_and_readers_of_trimmed_messages_share_a_few_sessions(
    pooled: str,
    dsn: str,
    tmp_path: Path,
) -> None:
    names, count = [f"talk-{number:02}" for number in range(16)], 40
    newest_two = PutContext(policy=PolicyChoice("last_n", {"limit": 2}))

    async def check() -> None:
        async with archived_node(tmp_path, pooled, tail_keep=2, cache_bytes=0) as node:

            async def write(name: str) -> None:
                await node.service.writes.put_context(name, newest_two)
                for number in range(count):
                    await append(node.service, name, f"message {number}")
                    if number == count // 2:  # Fast writers would end before the first trim.
                        await until(lambda: node.cold.reads, "a read from the archive")

            async def read(name: str) -> None:
                while (last := (await node.service.reads.get_context(name)).last_seq) < count:
                    await node.life.flush_all()  # until then, trimmed messages are still in memory
                    assert (
                        len((await node.service.reads.page(name, 1, 100, False)).messages) >= last
                    )
                    await asyncio.sleep(0)  # reading from memory does not yield to writers

            for name in names:
                await append(node.service, name, "the first")
            await asyncio.gather(*map(write, names), *map(read, names[:8]))
            await node.archived()
            await node.life.flush_all()
            for name in names:
                assert (
                    len((await node.service.reads.page(name, 1, 100, False)).messages) == count + 1
                )
                assert node.trimmed_seq(name) == count - 1
            assert node.cold.reads > len(names)
            assert node.cold.failures == node.archiver.health.failures == {}
            await node.service.writes.purge_context(names[0])
            await node.archived()
        assert await kept_by_sessions(pooled) == set()

    run(check())
    left = query(dsn, "SELECT DISTINCT context_id FROM contextstore.messages ORDER BY 1")
    assert left == [(name,) for name in names[1:]]


@pytest.mark.slow
def test_an_archive_is_verified_and_restored_through_a_pooler(
    pooled: str,
    dsn: str,
    tmp_path: Path,
) -> None:
    archive = {"CONTEXTSTORE_ARCHIVE_POSTGRES": pooled}
    with running_node(tmp_path / "old", *QUICK, **archive) as old:
        fill(old, talks=4)
        wait_archived(old, dsn)
        done = run_command("archive", "verify", "--quiet", "--url", old.url, **archive)
        assert done.returncode == 0, (done.stdout, done.stderr)
        before = {name: shown(old, name) for name in context_ids(old)}
    with running_node(tmp_path / "new", *QUICK) as new:
        done = run_command("archive", "restore", "--quiet", "--url", new.url, **archive)
        assert done.returncode == 0, (done.stdout, done.stderr)
        assert {name: shown(new, name) for name in context_ids(new)} == before
    assert asyncio.run(kept_by_sessions(pooled)) == set()


@pytest.mark.slow
def test_postgres_ends_slow_and_silent_transactions_behind_a_pooler_too(pooled: str) -> None:
    async def check() -> None:
        hasty = Postgres(lambda: PostgresOptions(pooled, command_timeout_s=7.0))
        await hasty.open(CLUSTER)
        async with hasty._statement() as connection:
            assert await connection.fetchval("SHOW statement_timeout") == "7s"
            assert await connection.fetchval("SHOW idle_in_transaction_session_timeout") == "7s"
        await hasty.close()

    asyncio.run(check())


def test_a_pooler_in_statement_mode_is_refused_with_its_own_message(
    server: PostgresServer,
    dsn: str,
) -> None:
    async def check(uri: str) -> None:
        with pytest.raises(ArchiveError, match="statement pooling mode"):
            await Postgres(lambda: PostgresOptions(uri)).open(CLUSTER)

    with pgbouncer(server, "statement", SESSIONS) as pooler:
        asyncio.run(check(pooler.dsn(dsn)))
