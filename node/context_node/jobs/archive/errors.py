"""The archive's error types, and the conversion of asyncpg, network and TLS errors to them.

No error message contains a password or the text of a conversation.
"""

from collections.abc import Iterator, Mapping
from contextlib import contextmanager

import asyncpg  # type: ignore[import-untyped]

from context_node.jobs.archive import schema as sql
from context_node.storage.migrations import OLDEST_RELEASE, WHERE_OLDEST_IS, both_versions


class ArchiveError(Exception):
    """A request to the archive failed. `cause` is one word for metrics; the message is for
    people."""

    def __init__(self, cause: str, message: str) -> None:
        super().__init__(message)
        self.cause = cause


class Fenced(ArchiveError):
    """The archive rejected a write, because a newer Raft leader of the shard has already written to
    it."""

    def __init__(self, shard: int) -> None:
        super().__init__("fenced", f"a newer leader of shard {shard} writes to the archive")


class MessagesMissing(ArchiveError):
    """Messages that were archived earlier are gone from Postgres, for example because the database
    was restored from an older backup. `held` maps each affected context id to the last seq that
    Postgres still has."""

    def __init__(self, held: Mapping[str, int]) -> None:
        super().__init__(
            "hole",
            f"the archive lacks confirmed messages of {len(held)} contexts: was it restored from a"
            " backup?",
        )
        self.held = held


def check_version(meta: Mapping[str, str], schema: str) -> int:
    """Return the archive's schema version, given the rows of its `meta` table. Raises
    `ArchiveError` if this release cannot use that version."""
    found, own, release = int(meta.get("version", 0)), len(sql.MIGRATIONS), meta.get("release")
    text = f"schema {schema} {both_versions(release, 'archive version', found, own)}"
    if found > own:
        raise ArchiveError("newer_schema", f"{text}: run that release or a later one")
    if found and release is None:
        raise ArchiveError("foreign", f"{text}: give another archive_schema")
    if (
        found and "view_steps" not in meta
    ):  # Release 0.4 adds this row to each archive that it opens.
        raise ArchiveError(
            "foreign",
            f"{text}: go through release {OLDEST_RELEASE}, which updates the archive when its"
            " cluster starts and can restore it, or give another archive_schema."
            f" {WHERE_OLDEST_IS}",
        )
    return found


@contextmanager
def archive_errors() -> Iterator[None]:
    """Convert errors of asyncpg, the network and TLS to `ArchiveError`."""
    try:
        yield
    except asyncpg.PostgresError as error:
        # Without the error's detail, which may quote a message.
        raise ArchiveError(
            classify_sqlstate(error.sqlstate or ""),
            f"Postgres: {error.args[0] if error.args else 'no reason given'}",
        ) from error
    except TimeoutError as error:
        raise ArchiveError("timeout", "Postgres did not respond in time") from error
    # asyncpg can raise internal errors when a server stops in the middle of a response.
    except (OSError, asyncpg.InterfaceError, asyncpg.InternalClientError) as error:
        what = f"Postgres cannot be reached: {error}"
        if isinstance(error, FileNotFoundError | PermissionError) and "Connect call" not in what:
            # A missing or unreadable file, not a firewall. The error does not name the file.
            files = "sslrootcert, sslcert, sslkey, sslcrl or a socket"
            what += f"; check that the node may read each file that its URI names ({files})"
        raise ArchiveError("unreachable", what) from error


CAUSES = (
    ("28", "login"), ("3D", "login"), ("42501", "permission"), ("53100", "disk_full"),
    ("53300", "too_many_connections"),
    ("57014", "timeout"), ("57", "stopped"), ("08", "unreachable"), ("25006", "read_only"),
    ("25P03", "timeout"),
    ("40", "conflict"), ("55P03", "conflict"),
)  # fmt: skip
"""Maps SQLSTATE prefixes to error causes (PostgreSQL, appendix A). The first match wins."""


def classify_sqlstate(sqlstate: str) -> str:
    """Return the `ArchiveError.cause` for a Postgres error code."""
    return next((cause for beginning, cause in CAUSES if sqlstate.startswith(beginning)), "refused")
