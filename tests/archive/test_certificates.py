"""Postgres with a certificate of a private authority, as database operators on Kubernetes run
it."""

import asyncio
import os
import tempfile
from collections.abc import Iterator
from datetime import UTC, datetime
from pathlib import Path

import pytest

from context_node.jobs.archive.errors import ArchiveError
from context_operator.credentials.certificates import issue, make_authority
from support.archive.archive_rows import CLUSTER, archive
from support.archive.postgres import NOBODY, NOT_DURABLE, PostgresServer, postgres_server

NOW = datetime.now(UTC)
AUTHORITY = make_authority("postgres", NOW)


@pytest.fixture(scope="module")
def encrypted() -> Iterator[PostgresServer]:
    """A server whose certificate is valid for its address."""
    # Postgres runs as another user, which has no access to pytest's temporary folder.
    with tempfile.TemporaryDirectory(prefix="contextstore-tls-") as name:
        folder = Path(name)
        folder.chmod(0o755)
        pair = issue(AUTHORITY, ["127.0.0.1"], NOW)
        (folder / "tls.crt").write_text(pair.certificate)
        key = folder / "tls.key"
        key.write_text(pair.key)
        key.chmod(0o600)
        if os.geteuid() == 0:
            os.chown(key, NOBODY, NOBODY)
        files = f"ssl_cert_file={folder}/tls.crt", f"ssl_key_file={key}"
        with postgres_server(*NOT_DURABLE, "ssl=on", *files) as server:
            yield server


@pytest.mark.parametrize(
    ("query", "variable"),
    [("", "PGSSLROOTCERT"), ("?sslrootcert=system", "SSL_CERT_FILE")],
)
def test_the_environment_completes_a_uri_without_an_authority(
    encrypted: PostgresServer,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    query: str,
    variable: str,
) -> None:
    """As `docs/operating/archive.md` shows it for Kubernetes."""
    uri = encrypted.dsn.partition("?")[0] + query
    trusted = tmp_path / "ca.crt"
    if not query:
        monkeypatch.setenv("PGSSLMODE", "verify-full")
    monkeypatch.setenv(variable, str(trusted))

    async def connect() -> None:
        postgres = archive(uri)
        await postgres.open(CLUSTER)
        await postgres.close()

    trusted.write_text(AUTHORITY.certificate)
    asyncio.run(connect())
    trusted.write_text(make_authority("another", NOW).certificate)
    with pytest.raises(ArchiveError, match="certificate verify failed"):
        asyncio.run(connect())
