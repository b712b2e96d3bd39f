"""Rows that were changed in Postgres stop no shard, get into no window, and never replace
acknowledged messages (H1, S1)."""

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from context_node.jobs.archive import cold as cold_reads
from context_node.jobs.archive.cold import WAITING_MAX, ColdReads
from context_node.jobs.archive.errors import ArchiveError
from context_node.jobs.archive.postgres import Postgres, PostgresOptions
from context_node.jobs.archive.rows import ArchivedContext, column_values, message_row
from context_node.state.api.errors import ArchiveUnavailable, ContextNotFound
from context_node.state.api.requests import Compact, PolicyChoice, PutContext, ReadWindow
from context_node.state.shard.commands import StoredMessage
from support.api.service_calls import append
from support.archive.archive_rows import query
from support.archive.archived_nodes import ArchivedNode, archived_node
from support.machine.waiting import until
from support.nodes.in_process import run


async def filled(node: ArchivedNode, count: int = 30) -> None:
    await node.service.writes.put_context(
        "talk", PutContext(policy=PolicyChoice("last_n", {"limit": 2}))
    )
    for number in range(count):
        await append(node.service, "talk", f"message {number}")
    await node.archived()
    # Until they are stored, messages are read from memory.
    await node.life.flush_all()


@pytest.mark.slow
@pytest.mark.parametrize(
    "damage",
    [
        "raw = 'not json'",
        "raw = replace(raw, '\"seq\":3', '\"seq\":99')",
        "raw = '{\"seq\":3}'",
        r"node_data = '\x00'",
        r"node_data = '\x92c40100c0'",
        "node_data = ''",
        "raw = replace(raw, 'message 2', 'message 9')",
        "node_data = set_bit(node_data, 100, 1 - get_bit(node_data, 100))",
    ],
    ids=[
        "no JSON",
        "another seq",
        "members missing",
        "no node data",
        "broken costs",
        "empty node data",
        "another text",
        "one bit of the node data",
    ],
)
def test_s1_a_damaged_row_is_refused_and_stops_no_shard(
    dsn: str, tmp_path: Path, damage: str
) -> None:
    async def check() -> None:
        async with archived_node(tmp_path, dsn, tail_keep=5, cache_bytes=0) as node:
            await filled(node)
            await query(dsn, f"UPDATE contextstore.messages SET {damage} WHERE seq = 3")
            for question in (
                node.service.reads.page("talk", 1, 10, False),
                node.service.writes.pin("talk", 3, True),
                node.service.compactions.compact("talk", Compact(rebuild=True)),
            ):
                with pytest.raises(ArchiveUnavailable, match="damaged"):
                    await question
            assert len((await node.service.reads.page("talk", 20, 10, False)).messages) == 10
            await append(node.service, "talk", "still works")
            assert all(replica.failure is None for replica in node.life.replicas)

    run(check())


@pytest.mark.slow
def test_h1_an_archived_message_never_replaces_a_different_acknowledged_one(
    dsn: str, tmp_path: Path
) -> None:
    """A data directory was restored from a copy, and the archive has messages that were written
    after the copy."""

    async def check() -> None:
        async with archived_node(tmp_path, dsn, tail_keep=2) as node:
            await filled(node, 6)
            other = (
                '{"seq":8,"role":"user","parts":[],"metadata":{},"token_count":4,'
                '"inserted_at":"2030-01-01T00:00:00.000Z"}'
            )
            await query(
                dsn,
                "INSERT INTO contextstore.messages SELECT context_id, incarnation, 8, role, 4,"
                f" inserted_at, NULL, '{other}', node_data FROM contextstore.messages WHERE"
                " seq = 6",
            )
            trimmed = node.trimmed_seq("talk")
            for number in range(6, 12):
                await append(node.service, "talk", f"message {number}")
            await until(
                lambda: node.archiver.health.failures.get("differs"),
                "the difference to be noticed",
            )
            # Other shards are not delayed.
            await until(lambda: node.archiver.health.failures["differs"] > 2, "another attempt")
            assert node.archiver._is_open
            assert node.archiver._failures == 0
            assert not node.archiver.health.view.is_healthy
            assert "different messages 8" in node.archiver.health.view.reason
            assert node.trimmed_seq("talk") <= max(trimmed, 7)
            page = await node.service.reads.page("talk", 7, 10, False)
            assert [
                b"message %d" % (number - 1) in body for number, body in enumerate(page.messages, 7)
            ] == [True] * 6

    run(check())


@pytest.mark.slow
def test_a_leader_that_stays_fenced_off_reports_it(dsn: str, tmp_path: Path) -> None:
    async def check() -> None:
        async with archived_node(tmp_path, dsn, tail_keep=None) as node:
            await filled(node, 3)
            await query(dsn, "UPDATE contextstore.fences SET term = 1000")
            await append(node.service, "talk", "one more")
            await until(
                lambda: node.archiver.health.failures.get("fenced"), "the fence to be reported"
            )
            assert "this node leads it" in node.archiver.health.view.reason

    run(check())


@pytest.mark.slow
def test_commits_always_wait_for_the_disk(dsn: str) -> None:
    async def check() -> None:
        name = dsn.rpartition("/")[2].partition("?")[0]
        await query(dsn, f"ALTER DATABASE {name} SET synchronous_commit = off")
        postgres = Postgres(lambda: PostgresOptions(dsn))
        await postgres.open("c" * 32)
        async with postgres._fenced(0, 1) as (connection, _):
            assert await connection.fetchval("SHOW synchronous_commit") == "on"
        # The setting at the commit: of a batch that is written in steps, and of one that is written
        # in one statement.
        for statement in (
            "CREATE TABLE at_commit(setting text)",
            (
                "CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN INSERT INTO"
                " at_commit VALUES (current_setting('synchronous_commit')); RETURN NULL; END $$"
            ),
            (
                "CREATE CONSTRAINT TRIGGER noted AFTER INSERT ON contextstore.messages DEFERRABLE"
                " INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION note()"
            ),
        ):
            await query(dsn, statement)
        for seq in (1, 2):
            raw = b'{"role":"user","token_count":1,"inserted_at":"2030-01-01T00:00:00.123Z"}'
            await postgres.write(
                0,
                1,
                [message_row("talk", 7, seq, raw, b"", column_values(raw), None)],
                [ArchivedContext("talk", 7, seq, seq - 1, seq, "active", b"{}", 0, 0, b"")],
            )
        assert await query(dsn, "SELECT setting FROM at_commit") == [("on",), ("on",)]
        await postgres.close()

    asyncio.run(check())


class Frozen:
    """A Postgres that accepts connections and never responds."""

    def __init__(self) -> None:
        self.opened = 0
        self.asked = 0
        self.response = asyncio.Event()

    async def open(self, _cluster_id: str, *, only_reads: bool = False) -> str:
        self.opened += 1
        await self.response.wait()
        raise ArchiveError("timeout", "Postgres did not respond in time")

    async def close(self) -> None:
        pass

    async def read(self, *_arguments: Any, **_named: Any) -> list[StoredMessage]:
        self.asked += 1
        return []


def in_time(check: Callable[[], Any]) -> None:
    async def bounded() -> None:
        async with asyncio.timeout(30):
            await check()

    asyncio.run(bounded())


def test_one_of_many_reads_connects_and_the_number_that_waits_is_limited(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(cold_reads, "RETRY_S", 3600.0)  # however slowly the reads end

    async def check() -> None:
        archive = Frozen()
        cold = ColdReads(archive, lambda: "c" * 32)
        readers = [
            asyncio.create_task(cold.read("talk", 1, 1, 10)) for _ in range(WAITING_MAX + 20)
        ]
        await until(
            lambda: sum(one.done() for one in readers) == 20, "reads above the limit to be refused"
        )
        archive.response.set()
        results = await asyncio.gather(*readers, return_exceptions=True)
        assert all(isinstance(result, ArchiveUnavailable) for result in results)
        assert archive.opened == 1
        assert cold.failures == {"busy": 20, "timeout": WAITING_MAX}

    in_time(check)


@pytest.mark.slow
def test_a_context_purged_during_a_read_of_the_archive_is_not_found(
    dsn: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def check() -> None:
        async with archived_node(tmp_path, dsn, tail_keep=5, cache_bytes=0) as node:
            await filled(node)
            ask = node.cold._archive.read

            async def purge_first(*arguments: Any, **named: Any) -> Any:
                await node.service.writes.purge_context("talk")
                await until(
                    lambda: node.archiver.counters.erased == 1, "the purge to reach the archive"
                )
                return await ask(*arguments, **named)

            monkeypatch.setattr(node.cold._archive, "read", purge_first)
            with pytest.raises(ContextNotFound):
                await node.service.reads.page("talk", 1, 10, False)
            with pytest.raises(ContextNotFound):
                await node.service.reads.page("talk", 1, 10, False)

    run(check())


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["pin", "rebuild", "stream", "export"])
def test_no_data_of_a_purged_context_reaches_the_next_with_its_id(
    dsn: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    """The context is purged and created again while its archived messages are read."""

    async def check() -> None:
        async with archived_node(tmp_path, dsn, tail_keep=5, cache_bytes=0) as node:
            await filled(node)
            ask, service = node.cold._archive.read, node.service

            async def read_and_replace(*arguments: Any, **named: Any) -> Any:
                found = await ask(*arguments, **named)
                monkeypatch.undo()
                await service.writes.purge_context("talk")
                await service.writes.put_context(
                    "talk", PutContext(policy=PolicyChoice("last_n", {"limit": 2}))
                )
                for number in range(30):
                    await append(service, "talk", f"new {number}")
                return found

            monkeypatch.setattr(node.cold._archive, "read", read_and_replace)
            if kind == "pin":
                with pytest.raises(ContextNotFound):
                    await service.writes.pin("talk", 3, True)
            elif kind == "rebuild":
                with pytest.raises(ContextNotFound):
                    await service.compactions.compact("talk", Compact(rebuild=True))
            elif kind == "export":
                assert b"message" not in b"".join(
                    [chunk async for chunk in service.reads.export("talk")]
                )
            else:
                subscription = await service.streams.subscribe("talk", 0)
                frame = await subscription.next(20.0)
                assert frame is not None
                assert frame.event in ("purged", "compaction", "context")
                subscription.close()
            response = await service.windows.window("talk", ReadWindow())
            assert b"message " not in response.body

    run(check())


@pytest.mark.slow
def test_purged_text_leaves_the_files_of_postgres_with_vacuum_full(
    dsn: str, tmp_path: Path
) -> None:
    """The advice in docs/operating/archive.md."""

    async def has_text(vacuum: str) -> bool:
        await query(dsn, f"{vacuum} contextstore.messages, contextstore.contexts")
        await query(dsn, "CHECKPOINT")
        ((found,),) = await query(
            dsn,
            "SELECT bool_or(position('purged text' IN pg_read_binary_file(pg_relation_filepath("
            "oid))) > 0) FROM pg_class WHERE relname IN ('messages', 'contexts', 'pg_statistic')",
        )
        return bool(found)

    async def check() -> None:
        async with archived_node(tmp_path, dsn, tail_keep=None) as node:
            await append(node.service, "stays", "other text")
            await node.archived()
            for name in ("one", "two"):
                await node.service.writes.put_context(
                    name, PutContext(metadata={"title": "purged text"})
                )
                await append(node.service, name, "purged text")
            await node.archived()
            await query(dsn, "ANALYZE")
            for name in ("one", "two"):
                await node.service.writes.purge_context(name)
            await until(lambda: node.archiver.counters.erased == 2, "the purges to be archived")
            assert await has_text("VACUUM")
            assert not await has_text("VACUUM FULL")

    run(check())
