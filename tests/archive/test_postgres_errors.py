"""Schema, errors and timeouts of the archive in Postgres."""

import asyncio
import ssl

import asyncpg
import pytest

from context_node.jobs.archive import schema
from context_node.jobs.archive.connections import uri_errors
from context_node.jobs.archive.errors import ArchiveError, archive_errors
from context_node.jobs.archive.postgres import Postgres, PostgresOptions
from support.archive.archive_rows import (
    CLUSTER,
    archive,
    mark,
    message,
    query,
    read,
    run,
    until_found,
)
from support.archive.postgres import PostgresServer
from support.machine.tcp_proxy import tcp_proxy
from support.machine.waiting import until


@pytest.mark.slow
def test_nodes_that_start_together_create_the_schema_once(dsn: str) -> None:
    async def check(_postgres: Postgres) -> None:
        others = [archive(dsn, "another") for _ in range(4)]
        await asyncio.gather(*(other.open(CLUSTER) for other in others))
        for other in others:
            await other.open(CLUSTER)
            await other.close()
        assert await query(dsn, "SELECT value FROM another.meta WHERE key = 'version'") == [
            (str(len(schema.MIGRATIONS)),)
        ]

    run(dsn, check)


@pytest.mark.slow
def test_an_older_schema_is_migrated_once_and_keeps_its_rows(
    dsn: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def check(postgres: Postgres) -> None:
        archive_id = await postgres.open(CLUSTER)
        await query(dsn, "INSERT INTO contextstore.fences VALUES (3, 7)")
        fails_if_repeated = "ALTER TABLE {schema}.fences ADD note text DEFAULT 'new'"
        monkeypatch.setattr(schema, "MIGRATIONS", (*schema.MIGRATIONS, fails_if_repeated))
        for _ in range(2):
            assert await postgres.open(CLUSTER) == archive_id
            assert await query(dsn, "SELECT * FROM contextstore.fences") == [(3, 7, "new")]

    run(dsn, check)


@pytest.mark.slow
def test_postgres_keeps_no_statistics_about_the_texts_of_messages(dsn: str) -> None:
    async def check(_postgres: Postgres) -> None:
        without = await query(
            dsn,
            "SELECT attname FROM pg_attribute WHERE attrelid = 'contextstore.messages'::regclass"
            " AND attnum > 0 AND attstattarget = 0 ORDER BY attnum",
        )
        assert without == [("body",), ("raw",), ("node_data",)]

    run(dsn, check)


def test_a_newer_schema_and_that_of_another_cluster_are_left_unchanged(dsn: str) -> None:
    async def check(_postgres: Postgres) -> None:
        with pytest.raises(ArchiveError, match=f"holds the archive of cluster {CLUSTER}") as error:
            await archive(dsn).open("d" * 32)
        assert error.value.cause == "foreign"
        await query(dsn, "UPDATE contextstore.meta SET value = '99' WHERE key = 'version'")
        with pytest.raises(ArchiveError, match="version 99") as error:
            await archive(dsn).open(CLUSTER)
        assert error.value.cause == "newer_schema"

    run(dsn, check)


@pytest.mark.slow
def test_each_error_has_a_cause_and_no_message_contains_the_password(dsn: str) -> None:
    async def check(postgres: Postgres) -> None:
        async def cause(uri: str) -> str:
            with pytest.raises(ArchiveError) as error:
                await archive(uri).open(CLUSTER)
            assert "hunter2" not in str(error.value)
            return error.value.cause

        assert await cause(dsn.replace("a%20password%20of%20a%20test", "hunter2")) == "login"
        assert await cause(dsn.replace("/test_", "/no_such_test_")) == "login"
        assert await cause("postgresql://u:hunter2@127.0.0.1:1/postgres") == "unreachable"
        assert await cause("nonsense hunter2") == "login"
        await query(dsn, "CREATE ROLE reader LOGIN PASSWORD 'hunter2'")
        assert (
            await cause(dsn.replace("contextstore:a%20password%20of%20a%20test", "reader:hunter2"))
            == "permission"
        )
        await postgres.close()
        with pytest.raises(ArchiveError, match="not connected"):
            await read(postgres, "talk", 7, 1, 1)

    run(dsn, check)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("ended", "cause", "words"),
    [
        ("pg_terminate_backend", "unreachable", "terminating connection"),
        ("pg_cancel_backend", "timeout", "canceling statement"),
    ],
)
def test_a_statement_ended_by_the_server_is_reported_with_postgres_message(
    dsn: str, ended: str, cause: str, words: str
) -> None:
    async def check(postgres: Postgres) -> None:
        locker = await asyncpg.connect(dsn)
        try:
            async with locker.transaction():
                await locker.execute("LOCK TABLE contextstore.contexts IN ACCESS EXCLUSIVE MODE")
                waiting = asyncio.create_task(
                    postgres.write(0, 1, [message(1)], [mark("talk", 7, 1)])
                )
                await until_found(
                    dsn,
                    "SELECT count(*) FROM pg_stat_activity WHERE wait_event_type = 'Lock'",
                    [(1,)],
                )
                await query(
                    dsn, f"SELECT {ended}(pid) FROM pg_stat_activity WHERE wait_event_type = 'Lock'"
                )
                with pytest.raises(ArchiveError, match=words) as error:
                    await waiting
                assert error.value.cause == cause
        finally:
            await locker.close()
        await postgres.write(0, 1, [message(1)], [mark("talk", 7, 1)])

    run(dsn, check)


def test_internal_errors_of_asyncpg_count_as_a_lost_connection() -> None:
    with pytest.raises(ArchiveError) as error, archive_errors():
        raise asyncpg.InternalClientError("got result for unknown protocol state 3")
    assert error.value.cause == "unreachable"


def test_an_untrusted_certificate_is_not_reported_as_a_wrong_uri() -> None:
    with (
        pytest.raises(ArchiveError, match="self-signed") as error,
        archive_errors(),
        uri_errors(),
    ):
        raise ssl.SSLCertVerificationError("certificate verify failed: self-signed certificate")
    assert error.value.cause == "unreachable"


def test_a_missing_file_of_the_uri_is_named_as_the_reason(dsn: str) -> None:
    async def check() -> None:
        with pytest.raises(ArchiveError, match="may read each file that its URI names"):
            await archive(
                dsn.replace("sslmode=disable", "sslmode=verify-full&sslrootcert=/no/such/file")
            ).open(CLUSTER)

    asyncio.run(check())


@pytest.mark.slow
def test_a_server_that_does_not_respond_is_abandoned_in_time(
    server: PostgresServer, dsn: str
) -> None:
    async def check(_postgres: Postgres) -> None:
        with tcp_proxy(server.port) as wire:
            far = Postgres(
                lambda: PostgresOptions(
                    dsn.replace(f":{server.port}/", f":{wire.port}/"), command_timeout_s=0.3
                )
            )
            await far.open(CLUSTER)
            wire.hold()
            for _ in range(6):  # more than the connections of the pool
                with pytest.raises(ArchiveError) as error:
                    await far.write(0, 1, [message(1)], [mark("talk", 7, 1)])
                assert error.value.cause == "timeout"
            wire.let_go()
            await far.write(0, 1, [message(1)], [mark("talk", 7, 1)])
            assert await read(far, "talk", 7, 1, 9) == [(1, message(1).raw)]
            wire.hold()
            hanging = asyncio.create_task(far.write(0, 1, [message(2)], []))
            await until(lambda: wire.held > 0, "the write to be sent")
            hanging.cancel()
            await asyncio.gather(hanging, return_exceptions=True)
            await far.close()
            wire.let_go()

    run(dsn, check)


@pytest.mark.slow
def test_the_lock_of_a_vanished_leader_is_released(server: PostgresServer, dsn: str) -> None:
    """Its machine lost power during a transaction, so the server sees no end of the connection."""

    async def check(postgres: Postgres) -> None:
        with tcp_proxy(server.port) as wire:
            far = Postgres(
                lambda: PostgresOptions(
                    dsn.replace(f":{server.port}/", f":{wire.port}/"), command_timeout_s=1
                )
            )
            await far.open(CLUSTER)
            with pytest.raises(ArchiveError, match="in time"):
                async with far._fenced(0, 1) as (connection, _):
                    wire.hold()
                    await connection.execute("SELECT 1")
            # The proxy still holds the old leader's data. The next leader waits until the server
            # ends the silent transaction.
            await postgres.write(0, 2, [message(1)], [mark("talk", 7, 1)])
            assert wire.held > 0
            wire.let_go()
            await far.close()

    run(dsn, check)


@pytest.mark.slow
def test_postgres_ends_statements_after_the_clients_timeout(dsn: str) -> None:
    async def check(_: Postgres) -> None:
        hasty = Postgres(lambda: PostgresOptions(dsn, command_timeout_s=7.0))
        await hasty.open(CLUSTER)
        async with hasty._connection() as connection:
            assert await connection.fetchval("SHOW statement_timeout") == "7s"
        await hasty.close()

    run(dsn, check)
