"""Connections to Postgres, direct or through a pooler such as PgBouncer, which is detected.

In transaction mode a pooler runs each transaction in any free session. A session that others use
too must therefore keep no prepared statement and no setting after a transaction.
"""

import logging
from typing import Any

import asyncpg  # type: ignore[import-untyped]

from context_node.archive.uris import usable

logger = logging.getLogger("contextstore.archive")


class Connector:
    """The `connect` of an asyncpg pool. `has_pooler`: a connection led to a pooler."""

    def __init__(self) -> None:
        self.has_pooler = False

    async def __call__(self, dsn: str, *, command_timeout: float, **how: Any) -> Any:
        """Connect with the arguments of `asyncpg.connect`, and raise its errors.

        The server also ends each statement after `command_timeout` seconds. Behind a pooler it does
        so only if the transaction sets this timeout itself.
        """
        how["command_timeout"] = command_timeout
        if not self.has_pooler:
            connection = await asyncpg.connect(dsn, **how)
            try:
                if await _has_limited(connection, command_timeout):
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
    """A pool of at most `size_max` connections. It connects at the first query, within `timeout_s`.
    Raises asyncpg's errors, and `ArchiveError` for an invalid URI."""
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


async def _has_limited(connection: Any, statement_timeout_s: float) -> bool:
    """Set the timeout of the session, and return True, if no pooler is in between.

    Poolers report process ids of their own, which differ from the session's. The timeout is not a
    start-up parameter, because poolers refuse it there.
    """
    asked = await connection.prepare(
        f"SELECT CASE WHEN pg_backend_pid() = {connection.get_server_pid()}"
        f" THEN set_config('statement_timeout', '{round(1000 * statement_timeout_s)}', false) END",
        name="",  # an unnamed statement lasts only until the next one of its session
    )
    return await asked.fetchval() is not None


async def _nothing_to_reset(_connection: Any) -> None:
    """A `reset` for asyncpg's pools that does nothing: the default costs a round trip per batch.

    Settings apply to one transaction, or to all users of a connection. Connections with an error
    are dropped.
    """
