"""Single queries to an archive, and single requests to the node that fills it."""

import asyncio
import re
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import asyncpg  # type: ignore[import-untyped]

from support.api.cluster_calls import call, download
from support.archive import archive_rows
from support.machine.waiting import wait_until
from support.nodes.processes import RunningNode

QUICK = ("--archive-flush-s", "0.05")


def query(dsn: str, statement: str, *values: Any) -> list[Any]:
    """`archive_rows.query` for tests without an event loop."""
    return asyncio.run(archive_rows.query(dsn, statement, *values))


def wait_for_tables(dsn: str, schema: str = "contextstore") -> None:
    """Wait until a node has created its tables. It takes requests before that."""
    exists = "SELECT to_regclass($1) IS NOT NULL"
    wait_until(lambda: query(dsn, exists, f"{schema}.messages") == [(True,)], "the tables")


@contextmanager
def open_transaction(dsn: str, statement: str, *values: Any) -> Iterator[None]:
    """Run a statement in a transaction that keeps its locks until the block ends, and then roll it
    back."""
    with asyncio.Runner() as runner:
        connection = runner.run(asyncpg.connect(dsn))
        try:
            runner.run(connection.execute("BEGIN"))
            runner.run(connection.execute(statement, *values))
            yield
        finally:
            runner.run(connection.close())


def append(node: RunningNode, context_id: str, *texts: str) -> int:
    """Append messages, retrying until the node acknowledges them. Returns the seq of the last one.
    The first 64 characters of a text are its message id."""
    messages = [{"role": "user", "content": text, "id": text[:64]} for text in texts]
    responses: list[Any] = []

    def is_kept() -> bool:
        responses.append(
            call(
                f"{node.url}/v1/contexts/{context_id}/messages?create=true",
                "POST",
                {"messages": messages},
            )
        )
        return bool(responses[-1][0] == 201)

    wait_until(is_kept, "the append to be acknowledged")
    return int(responses[-1][1]["last_seq"])


def history(node: RunningNode, context_id: str) -> list[bytes]:
    """The lines of a context's export."""
    return download(f"{node.url}/v1/contexts/{context_id}/export").splitlines()


def archived(dsn: str, context_id: str) -> list[bytes]:
    """The messages of a context in Postgres."""
    rows = query(
        dsn,
        "SELECT seq, raw FROM contextstore.messages WHERE context_id = $1 ORDER BY"
        " incarnation, seq",
        context_id,
    )
    return [raw.encode() for _, raw in rows]


def has_archived(node: RunningNode, context_id: str) -> int:
    """The `archived_seq` that the node reports for a context."""
    return int(call(f"{node.url}/v1/contexts/{context_id}")[1]["archived_seq"])


def metric(node: RunningNode, name: str, **labels: str) -> float:
    """The sum of a metric over all its series that have these labels. `name` is without the prefix
    `contextstore_`."""
    text = download(f"{node.url}/metrics").decode()
    found = re.findall(rf"^contextstore_{name}(?:{{([^}}]*)}})? (\S+)$", text, re.MULTILINE)
    wanted = [f'{label}="{value}"' for label, value in labels.items()]
    return sum(float(value) for given, value in found if all(one in given for one in wanted))


async def rows_with(dsn: str, text: str) -> list[str]:
    """The tables with a row that contains `text`, also as bytes."""
    connection = await asyncpg.connect(dsn)
    try:
        tables = [
            row[0]
            for row in await connection.fetch(
                "SELECT tablename FROM pg_tables WHERE schemaname = 'contextstore'"
            )
        ]
        found = []
        for table in tables:
            statement = (
                f"SELECT count(*) FROM contextstore.{table} AS one WHERE one::text LIKE $1 OR"
                " one::text LIKE $2"
            )
            if await connection.fetchval(statement, f"%{text}%", f"%{text.encode().hex()}%"):
                found.append(table)
        return found
    finally:
        await connection.close()
