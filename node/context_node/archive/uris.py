"""Connection URIs of Postgres, in libpq's form (PostgreSQL, "Connection Strings").

Errors never quote a URI, because any part of it may be part of the password.
"""

import ipaddress
import os
import ssl
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import parse_qsl, unquote, urlencode, urlsplit

from context_node.archive.errors import ArchiveError

NOT_ASKED = frozenset(
    {
        "channel_binding", "client_encoding", "connect_timeout", "fallback_application_name",
        "gssencmode", "keepalives",
        "keepalives_count", "keepalives_idle", "keepalives_interval", "sslcompression", "sslsni",
        "tcp_user_timeout",
    }
)  # fmt: skip
"""Parameters that only libpq knows. asyncpg would send them as settings, and the server refuses."""

HOW = (
    "write postgresql://user:password@host:5432/database?sslmode=verify-full&sslrootcert=FILE, with"
    " special characters in the password percent-encoded (# as %23, / as %2F, ? as %3F, @ as %40)"
)


def usable(given: str) -> str:
    """The URI without the parameters that asyncpg does not know. Raises `ArchiveError`."""
    uri = given.strip()
    if not uri:
        raise ArchiveError("login", f"the URI of the archive is empty; {HOW}")
    if not uri.startswith(("postgresql://", "postgres://")):
        raise ArchiveError(
            "login", f"the URI of the archive does not begin with postgresql://; {HOW}"
        )
    before, separator, query = uri.partition("?")
    kept = [
        (name, value)
        for name, value in parse_qsl(query, keep_blank_values=True)
        if name not in NOT_ASKED
    ]
    return before + (separator + urlencode(kept) if kept else "")


@contextmanager
def uri_errors() -> Iterator[None]:
    """Convert asyncpg's errors about URIs. Their text quotes the URI, so it is dropped."""
    try:
        yield
    except ssl.SSLError:
        raise  # also a ValueError, for a certificate that is not trusted
    except ValueError:
        raise ArchiveError("login", f"the URI of the archive cannot be read; {HOW}") from None


def unchecked_hosts(given: str) -> list[str]:
    """The remote hosts of a URI whose certificate would not be checked.

    Every name but `localhost` counts as remote. Empty if the URI cannot be parsed: connecting
    reports that.
    """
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
    named = unquote(uri.netloc.rpartition("@")[2]) or query.get("host")
    hosts = [_without_port(one) for one in (named or os.environ.get("PGHOST", "")).split(",")]
    return [host for host in hosts if not _is_local(host)]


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


def read_file(path: Path) -> str:
    """Read a URI from a file. Raises `ArchiveError`."""
    try:
        return path.read_text(encoding="utf-8-sig")
    except OSError as error:
        raise ArchiveError("login", f"{path} cannot be read: {error.strerror}") from error
    except UnicodeDecodeError:
        raise ArchiveError("login", f"{path} is not UTF-8 text; {HOW}") from None
