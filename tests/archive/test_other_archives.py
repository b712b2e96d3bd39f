"""A node whose archive was replaced: by another database, an empty one, or a backup. Nothing is
trimmed that the new archive lacks, and no loss is hidden (H6)."""

import logging
from pathlib import Path

import asyncpg
import pytest

from context_node.state.api.errors import ArchiveUnavailable
from support.api.service_calls import append
from support.archive.archive_rows import query
from support.archive.archived_nodes import ArchivedNode, archived_node
from support.archive.postgres import PostgresServer
from support.machine.waiting import until
from support.nodes.in_process import run

COUNT = 30


async def archived_seqs(dsn: str, context_id: str = "talk") -> list[int]:
    statement = "SELECT seq FROM contextstore.messages WHERE context_id = $1 ORDER BY seq"
    return [seq for (seq,) in await query(dsn, statement, context_id)]


async def fill(node: ArchivedNode, context_id: str = "talk", count: int = COUNT) -> None:
    for number in range(count):
        await append(node.service, context_id, f"message {number} " + "x" * 400)
    await node.archived()


async def whole_history(node: ArchivedNode, context_id: str = "talk") -> int:
    return len((await node.service.reads.page(context_id, 1, 1000, False)).messages)


@pytest.fixture
def other(server: PostgresServer, dsn: str) -> str:
    """Another empty database on the same server."""
    name = dsn.rpartition("/")[2].partition("?")[0]

    async def create() -> None:
        await query(server.dsn, f"CREATE DATABASE {name}_other")

    run(create())
    return dsn.replace(f"/{name}?", f"/{name}_other?")


async def copy_archive(source: str, target: str) -> None:
    """Copy the tables that matter here, as pg_dump and psql would."""
    schema = "contextstore"
    for table in ("messages", "contexts", "meta"):
        there = await asyncpg.connect(source)
        here = await asyncpg.connect(target)
        found = await there.fetch(f"SELECT * FROM {schema}.{table}")
        await here.execute(f"DELETE FROM {schema}.{table}")
        if found:
            await here.copy_records_to_table(
                table,
                schema_name=schema,
                columns=list(found[0].keys()),
                records=[tuple(row) for row in found],
            )
        await there.close()
        await here.close()


@pytest.mark.slow
def test_everything_is_copied_again_into_an_empty_archive(
    dsn: str, other: str, tmp_path: Path
) -> None:
    async def check() -> None:
        async with archived_node(tmp_path, dsn, tail_keep=None) as node:
            await fill(node)
        async with archived_node(tmp_path, other, tail_keep=None) as node:
            await node.archived()
            assert await archived_seqs(other) == list(range(1, COUNT + 1))
            assert (await node.service.reads.get_context("talk")).archived_seq == COUNT
        async with archived_node(tmp_path, other, tail_keep=5) as node:
            await node.archived()
            assert node.trimmed_seq("talk") > 0
            assert await whole_history(node) == COUNT

    run(check())


@pytest.mark.slow
def test_h6_a_node_that_trimmed_refuses_archives_without_the_trimmed_messages(
    dsn: str, other: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def check() -> None:
        async with archived_node(tmp_path, dsn, tail_keep=5) as node:
            await fill(node)
            trimmed = node.trimmed_seq("talk")
            assert trimmed
        async with archived_node(tmp_path, other, tail_keep=5) as node:
            await until(
                lambda: node.archiver.health.failures.get("other_archive"),
                "the other archive to be refused",
            )
            assert "a full copy of it" in node.archiver.health.view.reason
            assert not node.archiver.health.view.is_healthy
            for number in range(10):
                await append(node.service, "talk", f"more {number}")
            assert node.trimmed_seq("talk") == trimmed
            with pytest.raises(ArchiveUnavailable):
                await whole_history(node)
            await copy_archive(dsn, other)
            # The copy has the same id, so it is accepted at the next connection.
            await until(lambda: node.archiver.health.view.is_healthy, "the copy to be accepted")
            await node.archived()
            assert await archived_seqs(other) == list(range(1, COUNT + 11))
            assert await whole_history(node) == COUNT + 10

    run(check())


def test_messages_that_a_backup_lacks_are_copied_again(dsn: str, tmp_path: Path) -> None:
    async def check() -> None:
        async with archived_node(tmp_path, dsn, tail_keep=None) as node:
            await fill(node)
            await query(dsn, "DELETE FROM contextstore.messages WHERE seq > 12")
            await query(dsn, "UPDATE contextstore.contexts SET archived_seq = 12")
            await append(node.service, "talk", "one more")
            await until(lambda: node.archiver.health.failures.get("hole"), "the loss to be noticed")
            await node.archived()

            async def is_whole() -> bool:
                return await archived_seqs(dsn) == list(range(1, COUNT + 2))

            for _ in range(200):
                if await is_whole():
                    break
                await append(node.service, "another", "to have something to do")
                await node.archived()
            assert await is_whole()

    run(check())


@pytest.mark.slow
def test_h6_a_context_with_lost_messages_is_not_trimmed_and_others_continue(
    dsn: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.ERROR)

    async def check() -> None:
        async with archived_node(tmp_path, dsn, tail_keep=5) as node:
            await fill(node)
            await fill(node, "other")
            trimmed = node.trimmed_seq("talk")
            await query(
                dsn, "DELETE FROM contextstore.messages WHERE context_id = 'talk' AND seq > 3"
            )
            await query(
                dsn, "UPDATE contextstore.contexts SET archived_seq = 3 WHERE context_id = 'talk'"
            )
            for number in range(10):
                await append(node.service, "talk", f"more {number}")
                await append(node.service, "other", f"more {number}")
            await until(lambda: node.archiver.health.failures.get("hole"), "the loss to be noticed")
            other = node.life.node.shards.replica_for("other")

            def has_all() -> bool:
                context = other.context("other")
                return context is not None and context.meta.archive.seq == COUNT + 10

            await until(has_all, "the other context to be archived")
            assert node.trimmed_seq("other") >= COUNT
            assert node.trimmed_seq("talk") == trimmed
            assert await archived_seqs(dsn) == [1, 2, 3]
            assert await archived_seqs(dsn, "other") == list(range(1, COUNT + 11))
            assert (
                len((await node.service.reads.page("talk", trimmed + 1, 1000, False)).messages)
                == COUNT + 10 - trimmed
            )

    run(check())
    assert "lost trimmed messages of talk after seq 3" in caplog.text


@pytest.mark.slow
def test_h6_a_context_is_archived_again_once_its_lost_rows_are_restored(
    dsn: str, tmp_path: Path
) -> None:
    """A purged context needs no restored rows: the next with its id is archived at once."""
    late_ms = [0]

    async def check() -> None:
        async with archived_node(
            tmp_path, dsn, tail_keep=5, clock=lambda: 1_900_000_000_000 + late_ms[0]
        ) as node:
            names = ("talk", "other")
            for name in names:
                await fill(node, name)
            await query(dsn, "CREATE TABLE backup AS SELECT * FROM contextstore.messages")
            await query(dsn, "DELETE FROM contextstore.messages WHERE seq > 3")
            await query(dsn, "UPDATE contextstore.contexts SET archived_seq = 3")
            for name in names:
                await append(node.service, name, "one more")
            await until(
                lambda: " 2 contexts" in node.archiver.health.view.reason, "the loss to be reported"
            )
            assert not node.archiver.health.view.is_healthy
            assert node.archiver.health.view.cause == "hole"
            await node.service.writes.purge_context("other")
            await append(node.service, "other", "a new context")
            shards = node.life.node.shards

            def archived_seq(name: str) -> int:
                context = shards.replica_for(name).context(name)
                return 0 if context is None else context.meta.archive.seq

            await until(lambda: archived_seq("other") == 1, "the new context to be archived")
            assert node.archiver.health.view.cause == "hole", "the rows of `talk` are still missing"
            missed = node.archiver.health.failures["hole"]
            late_ms[0] = 60_000
            await until(lambda: node.archiver.health.failures["hole"] > missed, "another check")
            assert archived_seq("talk") == COUNT
            await query(
                dsn,
                "INSERT INTO contextstore.messages SELECT * FROM backup WHERE context_id = 'talk'"
                " AND seq > 3",
            )
            await query(
                dsn,
                f"UPDATE contextstore.contexts SET archived_seq = {COUNT} WHERE context_id ="
                " 'talk'",
            )
            late_ms[0] = 120_000
            await until(
                lambda: archived_seq("talk") == COUNT + 1, "the context to be archived again"
            )
            await until(lambda: node.archiver.health.view.is_healthy, "the archive to be healthy")
            assert await archived_seqs(dsn) == list(range(1, COUNT + 2))
            assert await whole_history(node) == COUNT + 1

    run(check())
