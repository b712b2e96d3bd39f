"""Opens connections to Postgres, either directly or through a pooler such as PgBouncer.

A pooler shares each Postgres session among several clients. When one is detected, we therefore
avoid cached prepared statements and session-level settings.

URIs have libpq's form (PostgreSQL manual, "Connection Strings"). Errors never quote a URI, because
that could leak the password.
"""

import ipaddress
import logging
import os
import re
import ssl
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any
from urllib.parse import parse_qsl, unquote, urlencode, urlsplit

import asyncpg  # type: ignore[import-untyped]

from context_node.jobs.archive.errors import ArchiveError

logger = logging.getLogger("contextstore.archive")

LIBPQ_ONLY_PARAMETERS = frozenset(
    {
        "channel_binding", "client_encoding", "connect_timeout", "fallback_application_name",
        "gssencmode", "keepalives",
        "keepalives_count", "keepalives_idle", "keepalives_interval", "sslcompression", "sslsni",
        "tcp_user_timeout",
    }
)  # fmt: skip
"""URI parameters to remove, because only libpq knows them. asyncpg would send them as server
settings, which Postgres rejects."""

UNSUPPORTED_DEMANDS = re.compile(
    "(channel_binding|gssencmode)=(?!disable$|prefer$)|sslsni=0"
    "|(require_auth|requirepeer|requiressl|sslcertmode|sslcrldir)="
)
"""Matches the parameters that ask for a protection which asyncpg lacks."""

HOW = (
    "write postgresql://user:password@host:5432/database?sslmode=verify-full&sslrootcert=FILE, with"
    " special characters in the password percent-encoded (# as %23, / as %2F, ? as %3F, @ as %40)"
)


class Connector:
    """Opens the connections of an asyncpg pool. Sets `has_pooler` when it detects a connection
    pooler such as PgBouncer."""

    def __init__(self) -> None:
        self.has_pooler = False

    async def __call__(self, dsn: str, *, command_timeout: float, **how: Any) -> Any:
        """Open a connection, with the same arguments and errors as `asyncpg.connect`.

        On a direct connection, this also sets Postgres's `statement_timeout` to `command_timeout`
        seconds. Behind a pooler such as PgBouncer, the caller must set that timeout in each
        transaction.
        """
        how["command_timeout"] = command_timeout
        if not self.has_pooler:
            connection = await asyncpg.connect(dsn, **how)
            try:
                if await _set_session_timeout(connection, command_timeout):
                    return connection
            except BaseException:
                connection.terminate()
                raise
            connection.terminate()
            logger.info(
                "Postgres is behind a connection pooler: no statement is kept prepared",
                extra={"event": "archive_pooler_found"},
            )
            self.has_pooler = True
        return await asyncpg.connect(dsn, **how, statement_cache_size=0)


async def open_pool(
    dsn: str, connector: Connector, size_max: int, timeout_s: float, command_timeout_s: float
) -> Any:
    """Create an asyncpg pool of at most `size_max` connections, which are opened on demand.
    `timeout_s` limits each attempt to connect. Raises asyncpg's errors, or `ArchiveError` for an
    invalid URI."""
    return await asyncpg.create_pool(
        usable(dsn),
        min_size=0,
        max_size=size_max,
        timeout=timeout_s,
        command_timeout=command_timeout_s,
        server_settings={"application_name": "contextstore"},
        reset=_nothing_to_reset,
        connect=connector,
    )


def usable(given: str) -> str:
    """Return a Postgres URI without the libpq parameters that asyncpg does not support. Raises
    `ArchiveError` if `given` is not a Postgres URI, or asks for security that it would not get."""
    uri = given.strip()
    if not uri:
        raise ArchiveError("login", f"the URI of the archive is empty; {HOW}")
    if not uri.startswith(("postgresql://", "postgres://")):
        raise ArchiveError(
            "login", f"the URI of the archive does not begin with postgresql://; {HOW}"
        )
    before, _, query = uri.partition("?")
    parameters = dict(parse_qsl(query, keep_blank_values=True))
    for name, value in parameters.items():
        if UNSUPPORTED_DEMANDS.match(f"{name}={value}"):
            raise ArchiveError(
                "login",
                f"the URI of the archive has {name}, which is not supported; remove it, and let"
                " sslmode=verify-full with sslrootcert=system or a file verify the server",
            )
    kept = {name: value for name, value in parameters.items() if name not in LIBPQ_ONLY_PARAMETERS}
    if _trusts_system(kept):
        if kept.setdefault("sslmode", os.environ.get("PGSSLMODE", "verify-full")) != "verify-full":
            raise ArchiveError("login", "sslrootcert=system needs sslmode=verify-full")
        paths = ssl.get_default_verify_paths()
        kept["sslrootcert"] = paths.cafile or paths.openssl_cafile
    return f"{before}?{urlencode(kept)}" if kept else before


@contextmanager
def uri_errors() -> Iterator[None]:
    """Replace asyncpg's error about a malformed URI with an `ArchiveError`. The original text is
    dropped, because it may quote the password."""
    try:
        yield
    except ssl.SSLError:
        raise  # also a ValueError, for a certificate that is not trusted
    except ValueError:
        raise ArchiveError("login", f"the URI of the archive cannot be read; {HOW}") from None


def unchecked_hosts(given: str) -> list[str]:
    """Return the remote hosts that a Postgres URI would connect to without verifying their TLS
    certificates. An invalid URI gives an empty list."""
    try:
        uri = urlsplit(given.strip())
    except ValueError:
        return []
    if "@" in uri.path + uri.query + uri.fragment:
        return []  # a password that is not encoded: part of it is in the place of the host
    query = dict(parse_qsl(uri.query))
    # asyncpg also takes missing values from the environment.
    mode = (query.get("sslmode") or os.environ.get("PGSSLMODE", "")).replace("_", "-")
    if mode in ("verify-ca", "verify-full") or (mode == "require" and "sslrootcert" in query):
        return []
    if _trusts_system(query):
        return []
    named = unquote(uri.netloc.rpartition("@")[2]) or query.get("host")
    hosts = [_without_port(one) for one in (named or os.environ.get("PGHOST", "")).split(",")]
    return [host for host in hosts if not _is_local(host)]


def read_file(path: Path) -> str:
    """Read the Postgres connection URI from a file. Raises `ArchiveError` if the file is unreadable
    or is not UTF-8."""
    try:
        return path.read_text(encoding="utf-8-sig")
    except OSError as error:
        raise ArchiveError("login", f"{path} cannot be read: {error.strerror}") from error
    except UnicodeDecodeError:
        raise ArchiveError("login", f"{path} is not UTF-8 text; {HOW}") from None


def _trusts_system(parameters: Mapping[str, str]) -> bool:
    """Whether a URI asks for the system's authorities. asyncpg would look for a file `system`."""
    return parameters.get("sslrootcert", os.environ.get("PGSSLROOTCERT")) == "system"


async def _set_session_timeout(connection: Any, statement_timeout_s: float) -> bool:
    """Set the Postgres session's statement timeout and return True. Behind a connection pooler,
    where sessions are shared, change nothing and return False."""
    # A pooler reports a process id that differs from the session's. The timeout is not sent as a
    # start-up parameter, because poolers reject it there.
    asked = await connection.prepare(
        f"SELECT CASE WHEN pg_backend_pid() = {connection.get_server_pid()}"
        f" THEN set_config('statement_timeout', '{round(1000 * statement_timeout_s)}', false) END",
        name="",  # an unnamed statement lasts only until the next one of its session
    )
    return await asked.fetchval() is not None


async def _nothing_to_reset(_connection: Any) -> None:
    """Skip asyncpg's reset of a connection that returns to the pool, which would cost a round trip.

    There is nothing to reset: our settings either end with their transaction or are the same for
    every caller, and a connection is closed after an error.
    """


def _without_port(host: str) -> str:
    return host[1:].partition("]")[0] if host.startswith("[") else host.partition(":")[0]


def _is_local(host: str) -> bool:
    """Whether the host is a Unix socket or a loopback address."""
    if host in ("", "localhost") or host.startswith("/"):
        return True
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return False
