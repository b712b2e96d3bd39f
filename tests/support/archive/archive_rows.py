"""Rows for the archive, and direct access to its database."""

import asyncio
import json
from collections.abc import Awaitable, Callable
from typing import Any

import asyncpg  # type: ignore[import-untyped]

from context_node.jobs.archive.postgres import Postgres, PostgresOptions
from context_node.jobs.archive.rows import (
    ArchivedContext,
    ArchivedMessage,
    column_values,
    message_row,
)

CLUSTER = "c" * 32


def message(
    seq: int,
    text: str = "hello",
    context_id: str = "talk",
    incarnation: int = 7,
    role: str = "user",
    tokens: int = 3,
) -> ArchivedMessage:
    parts = [{"type": "text", "text": text}]
    fields = json.dumps(
        {"seq": seq, "role": role, "parts": parts, "metadata": {}, "token_count": tokens},
        ensure_ascii=False,
    )
    inserted_at = f"2030-01-01T00:00:{seq % 60:02}.123{seq % 1000:03}Z"
    raw = f'{fields[:-1]},"inserted_at":"{inserted_at}"}}'.encode()
    return message_row(
        context_id, incarnation, seq, raw, b"info %d" % seq, column_values(raw), None
    )


def mark(context_id: str, incarnation: int, seq: int, revision: int = 1) -> ArchivedContext:
    return ArchivedContext(
        context_id,
        incarnation,
        seq,
        0,
        revision,
        "active",
        b'{"who":"me"}',
        1_900_000_000_000,
        1_900_000_000_001,
        b"record",
    )


async def read(
    postgres: Postgres, context_id: str, incarnation: int, first: int, last: int, **named: Any
) -> list[tuple[int, bytes]]:
    rows = await postgres.read(
        context_id, incarnation, first, last, **{"bytes_max": 1 << 20, **named}
    )
    assert all(row.info == b"info %d" % row.seq for row in rows)
    return [(row.seq, row.body) for row in rows]


def archive(dsn: str, name: str = "contextstore") -> Postgres:
    return Postgres(lambda: PostgresOptions(dsn, name))


def run(dsn: str, check: Callable[[Postgres], Awaitable[None]]) -> None:
    async def bounded() -> None:
        async with asyncio.timeout(60):
            postgres = archive(dsn)
            await postgres.open(CLUSTER)
            try:
                await check(postgres)
            finally:
                await postgres.close()

    asyncio.run(bounded())


async def query(dsn: str, statement: str, *values: Any) -> list[Any]:
    """Run one statement on a new connection and return its rows."""
    connection = await asyncpg.connect(dsn)
    try:
        return [tuple(row) for row in await connection.fetch(statement, *values)]
    finally:
        await connection.close()


async def execute(dsn: str, script: str) -> None:
    """Run any number of statements on a new connection."""
    connection = await asyncpg.connect(dsn)
    try:
        await connection.execute(script)
    finally:
        await connection.close()


async def until_found(dsn: str, statement: str, rows: list[Any]) -> None:
    """Repeat a query until it returns `rows`. `run` limits the time."""
    while True:
        if await query(dsn, statement) == rows:
            return
        await asyncio.sleep(0.02)
