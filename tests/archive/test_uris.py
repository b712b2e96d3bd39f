"""URIs as people write them. Errors explain the format and quote nothing of the URI."""

import asyncio
import logging
from pathlib import Path

import asyncpg
import pytest

from context_node.jobs.archive.connections import (
    LIBPQ_ONLY_PARAMETERS,
    read_file,
    unchecked_hosts,
    usable,
)
from context_node.jobs.archive.errors import ArchiveError
from context_node.jobs.archive.postgres import Postgres, PostgresOptions
from support.archive.archive_calls import QUICK, metric
from support.archive.postgres import PostgresServer
from support.machine.waiting import wait_until
from support.nodes.processes import run_command, running_node


@pytest.mark.parametrize(
    "given",
    [
        "",
        " \n",
        "jdbc:postgresql://host/db",
        "host=db user=me",
        "\N{ZERO WIDTH NO-BREAK SPACE}postgresql://host/db",
    ],
)
def test_a_string_that_is_no_uri_is_refused_with_an_example(given: str) -> None:
    with pytest.raises(ArchiveError, match="write postgresql://") as error:
        usable(given)
    assert error.value.cause == "login"


def test_only_parameters_for_libpq_itself_are_removed() -> None:
    assert (
        usable("postgres://u:p@host/db?channel_binding=prefer&sslmode=require&connect_timeout=10\n")
        == "postgres://u:p@host/db?sslmode=require"
    )
    assert usable("postgresql://u:p@a:1,b:2/db") == "postgresql://u:p@a:1,b:2/db"
    query = "&".join(f"{name}=disable" for name in sorted(LIBPQ_ONLY_PARAMETERS))
    assert usable(f"postgresql://h/db?{query}") == "postgresql://h/db"
    assert (
        usable("postgresql:///db?host=%2Ftmp&options=-c%20geqo%3Doff")
        == "postgresql:///db?host=%2Ftmp&options=-c+geqo%3Doff"
    )


@pytest.mark.parametrize(
    "query",
    [
        "channel_binding=require&sslmode=require",
        "gssencmode=require",
        "require_auth=scram-sha-256",
        "sslrootcert=system&sslmode=require",
    ],
)
def test_a_demand_for_security_is_never_dropped(query: str) -> None:
    with pytest.raises(ArchiveError, match=query.partition("=")[0]):
        usable(f"postgresql://u:p@host/db?{query}")


@pytest.mark.parametrize("password", ["pass#secret", "pass/secret", "pass?secret", "pa:ss@sec/ret"])
def test_no_part_of_an_unencoded_password_is_shown(
    password: str, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG)

    async def check() -> None:
        postgres = Postgres(
            lambda: PostgresOptions(
                f"postgresql://user:{password}@127.0.0.1:1/db", connect_timeout_s=1.0
            )
        )
        with pytest.raises(ArchiveError) as error:
            await postgres.open("c" * 32)
        assert error.value.cause in ("login", "unreachable")
        assert "sec" not in str(error.value).replace("seconds", "")
        assert error.value.__cause__ is None or "secret" not in str(error.value.__cause__)

    asyncio.run(check())
    assert "secret" not in caplog.text


@pytest.mark.parametrize(
    ("uri", "hosts"),
    [
        ("postgresql://u:secret@db.example/x", ["db.example"]),
        ("postgresql://u:secret@pg.svc:5432,10.0.0.7/x?sslmode=require", ["pg.svc", "10.0.0.7"]),
        ("postgresql://u:sec@ret@db.example/x?sslmode=prefer\n", ["db.example"]),
        ("postgresql://u:secret@[2001:db8::1]:5432,[::1]:5432/x", ["2001:db8::1"]),
        ("postgresql:///x?host=db.example&sslmode=disable", ["db.example"]),
        ("postgresql://u:secret@db.example/x?sslmode=verify-full&sslrootcert=/ca.crt", []),
        ("postgresql://u:secret@db.example/x?sslmode=verify-ca&sslrootcert=/ca.crt", []),
        ("postgresql://u:secret@db.example/x?sslmode=require&sslrootcert=/ca.crt", []),
        ("postgresql://u:secret@127.0.0.2:5432,localhost/x?sslmode=disable", []),
        ("postgresql://u:secret@%2Frun%2Fpostgresql/x", []),
        ("postgresql:///x", []),
        ("postgresql://u:p@secret/word@db.example/x", []),
        ("postgresql://u:p@secret?word@db.example/x", []),
        ("postgresql://u:p@secret#word@db.example/x", []),
        ("postgresql://u:[secret@db.example/x", []),
    ],
)
def test_hosts_with_an_unchecked_certificate_are_listed(
    uri: str,
    hosts: list[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.delenv("PGHOST", raising=False)
    monkeypatch.delenv("PGSSLMODE", raising=False)
    assert unchecked_hosts(uri) == hosts
    monkeypatch.setenv("PGSSLMODE", "verify-full")
    assert unchecked_hosts(uri) == (hosts if "sslmode" in uri else [])


@pytest.mark.slow
def test_a_node_warns_once_about_an_unchecked_certificate(tmp_path: Path) -> None:
    # Names that end in .invalid do not exist.
    uri = "postgresql://user:secret@127.0.0.1:1,db.invalid:1/history?sslmode=require"
    with running_node(tmp_path / "data", *QUICK, CONTEXTSTORE_ARCHIVE_POSTGRES=uri) as node:
        wait_until(
            lambda: metric(node, "service_failures_total", service="archive") > 1,
            "two attempts to connect",
        )
        warnings = [line for line in node.errors if "archive_host_not_verified" in line]
        assert len(warnings) == 1
        assert "db.invalid" in warnings[0] and "sslmode=verify-full" in warnings[0]
        assert "secret" not in "".join(node.errors)


@pytest.mark.slow
def test_commands_report_a_wrong_uri_without_a_traceback(tmp_path: Path) -> None:
    file = tmp_path / "uri"
    file.write_text("postgresql://user:pass#secret@127.0.0.1:1/db")
    for words in (("archive", "verify"), ("archive", "restore")):
        done = run_command(
            *words, "--archive-postgres-file", str(file), "--url", "http://127.0.0.1:1"
        )
        output = (done.stdout + done.stderr).decode()
        assert done.returncode == 2
        assert "Traceback" not in output
        assert "secret" not in output


def test_a_file_with_a_uri_may_have_a_bom_and_line_ends_but_must_be_utf_8(tmp_path: Path) -> None:
    file = tmp_path / "uri"
    file.write_bytes(b"\xef\xbb\xbfpostgresql://host/db\r\n\n")
    assert usable(read_file(file)) == "postgresql://host/db"
    file.write_bytes(b"postgresql://\xff\xfe")
    with pytest.raises(ArchiveError, match="not UTF-8 text") as error:
        read_file(file)
    assert error.value.cause == "login"
    with pytest.raises(ArchiveError, match="cannot be read"):
        read_file(tmp_path / "missing")


@pytest.mark.slow
def test_a_database_that_cannot_store_every_text_is_refused(server: PostgresServer) -> None:
    async def check() -> None:
        connection = await asyncpg.connect(server.dsn)
        await connection.execute("CREATE DATABASE latin ENCODING 'LATIN1' TEMPLATE template0")
        await connection.close()
        postgres = Postgres(lambda: PostgresOptions(server.dsn.replace("/postgres?", "/latin?")))
        with pytest.raises(ArchiveError, match="ENCODING 'UTF8'") as error:
            await postgres.open("c" * 32)
        assert error.value.cause == "encoding"

    asyncio.run(check())
