"""The table in Postgres that an app's first version has: a row for each message.

Another table has the last seq of each chat. An append locks that row, so two writers never take the
same seq. It is a single statement, so it needs one round trip and one commit.
"""

import argparse
import asyncio
from collections import defaultdict
from collections.abc import AsyncGenerator
from typing import Any

import asyncpg  # type: ignore[import-untyped]
import orjson

from context_node.tokens.counting import encoding

SCHEMA = """
CREATE TABLE chats (id text PRIMARY KEY, last_seq bigint NOT NULL);
CREATE TABLE messages (
    chat_id text NOT NULL,
    seq bigint NOT NULL,
    message json NOT NULL,
    tokens integer NOT NULL,
    created_at timestamptz NOT NULL DEFAULT now(),
    PRIMARY KEY (chat_id, seq)
)
"""

APPEND = """
WITH chat AS (
    INSERT INTO chats AS old VALUES ($1, cardinality($2::json[]))
    ON CONFLICT (id) DO UPDATE SET last_seq = old.last_seq + excluded.last_seq
    RETURNING last_seq
), added AS (
    INSERT INTO messages (chat_id, seq, message, tokens)
    SELECT $1, last_seq - cardinality($2::json[]) + number, message, tokens
    FROM chat, unnest($2::json[], $3::integer[]) WITH ORDINALITY AS new (message, tokens, number)
)
SELECT last_seq FROM chat
"""

APPEND_AND_TELL = APPEND.replace(
    "SELECT last_seq FROM chat", "SELECT last_seq, pg_notify('messages', $1) FROM chat"
)

WINDOW = """
SELECT message FROM (
    SELECT message, seq, sum(tokens) OVER (ORDER BY seq DESC ROWS UNBOUNDED PRECEDING) AS total
    FROM messages WHERE chat_id = $1
) AS newest
WHERE total <= $2 ORDER BY seq DESC
"""

CONNECTIONS = 20


class PostgresTable:
    def __init__(self, pool: asyncpg.Pool, listener: asyncpg.Connection, token_budget: int) -> None:
        self._pool = pool
        self._listener = listener
        self._budget = token_budget
        self._tokenizer = encoding("o200k_base")
        self._followers: defaultdict[str, set[asyncio.Event]] = defaultdict(set)

    async def append(
        self, chat: str, messages: list[dict[str, Any]], statement: str = APPEND
    ) -> dict[str, int]:
        texts = [orjson.dumps(message).decode() for message in messages]
        tokens = [len(self._tokenizer.encode_ordinary(text)) for text in texts]
        return {"last_seq": await self._pool.fetchval(statement, chat, texts, tokens)}

    async def append_and_tell(self, chat: str, messages: list[dict[str, Any]]) -> dict[str, int]:
        # NOTIFY makes commits wait for each other, so only chats with live streams use it.
        return await self.append(chat, messages, APPEND_AND_TELL)

    async def window(self, chat: str) -> list[orjson.Fragment]:
        rows = await self._pool.fetch(WINDOW, chat, self._budget)
        return [orjson.Fragment(row[0]) for row in reversed(rows)]

    async def follow(self, chat: str) -> AsyncGenerator[str]:
        is_new = asyncio.Event()
        self._followers[chat].add(is_new)
        last = "SELECT coalesce(max(seq), 0) FROM messages WHERE chat_id = $1"
        return self._events(chat, await self._pool.fetchval(last, chat), is_new)

    async def _events(self, chat: str, seq: int, is_new: asyncio.Event) -> AsyncGenerator[str]:
        newer = "SELECT seq, message FROM messages WHERE chat_id = $1 AND seq > $2 ORDER BY seq"
        try:
            while True:
                await is_new.wait()
                is_new.clear()
                rows = await self._pool.fetch(newer, chat, seq)
                for seq, message in rows:  # noqa: B007 - the next query begins after it
                    yield message
        finally:
            self._followers[chat].discard(is_new)

    def told(self, _connection: object, _pid: int, _channel: str, chat: str) -> None:
        for is_new in self._followers.get(chat, ()):
            is_new.set()


async def opened(options: argparse.Namespace) -> PostgresTable:
    pool = await asyncpg.create_pool(options.postgres, min_size=CONNECTIONS, max_size=CONNECTIONS)
    await pool.execute(SCHEMA)
    listener = await asyncpg.connect(options.postgres)
    store = PostgresTable(pool, listener, options.token_budget)
    await listener.add_listener("messages", store.told)
    return store
