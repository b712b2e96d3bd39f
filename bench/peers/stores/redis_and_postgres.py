"""Redis in front of Postgres. Redis acknowledges the appends and has the newest messages of each
chat. A task copies all messages to Postgres.

With `appendfsync always`, Redis syncs each append before it responds. So a crash loses nothing, and
the copy can be late.
"""

import argparse
import asyncio
from collections import defaultdict
from collections.abc import AsyncGenerator
from typing import Any

import asyncpg  # type: ignore[import-untyped]
import orjson
from redis.asyncio import BlockingConnectionPool, Redis

from context_node.tokens.counting import encoding

SCHEMA = """
CREATE TABLE messages (
    chat_id text NOT NULL,
    seq bigint NOT NULL,
    message json NOT NULL,
    created_at timestamptz NOT NULL DEFAULT now(),
    PRIMARY KEY (chat_id, seq)
)
"""

COPY = """
INSERT INTO messages (chat_id, seq, message)
SELECT * FROM unnest($1::text[], $2::bigint[], $3::json[]) ON CONFLICT DO NOTHING
"""

KEPT = 20_000
"""Number of messages of each chat that stay in Redis."""

UNCOPIED = "uncopied"

APPEND = f"""
local last = redis.call('INCRBY', KEYS[1], #ARGV)
redis.call('RPUSH', KEYS[2], unpack(ARGV))
redis.call('LTRIM', KEYS[2], -{KEPT}, -1)
redis.call('XADD', KEYS[3], '*', 'chat', KEYS[2], 'last', last, 'messages', cjson.encode(ARGV))
"""

TELL = "for _, message in ipairs(ARGV) do redis.call('PUBLISH', KEYS[2], message) end\n"

COPIED_AT_ONCE = 500
CONNECTIONS = 20


class RedisAndPostgres:
    def __init__(self, redis: "Redis", pool: asyncpg.Pool, token_budget: int) -> None:
        self._redis = redis
        self._pool = pool
        self._budget = token_budget
        self._tokenizer = encoding("o200k_base")
        self._append = redis.register_script(APPEND + "return last")
        self._append_and_tell = redis.register_script(APPEND + TELL + "return last")
        self._followers: defaultdict[bytes, set[asyncio.Queue[bytes]]] = defaultdict(set)
        self._tasks = [asyncio.create_task(each) for each in (self._tell(), self._copy())]

    async def append(
        self, chat: str, messages: list[dict[str, Any]], script: Any = None
    ) -> dict[str, int]:
        items = []
        for message in messages:
            text = orjson.dumps(message).decode()
            items.append(f"{len(self._tokenizer.encode_ordinary(text))} {text}")
        keys = [f"last_seq:{chat}", f"chat:{chat}", UNCOPIED]
        return {"last_seq": await (script or self._append)(keys, items)}

    async def append_and_tell(self, chat: str, messages: list[dict[str, Any]]) -> dict[str, int]:
        return await self.append(chat, messages, self._append_and_tell)

    async def window(self, chat: str) -> list[orjson.Fragment]:
        room, window = self._budget, []
        for item in reversed(await self._redis.lrange(f"chat:{chat}", 0, -1)):
            tokens, message = item.split(b" ", 1)
            room -= int(tokens)
            if room < 0:
                break
            window.append(orjson.Fragment(message))
        return window[::-1]

    async def follow(self, chat: str) -> AsyncGenerator[bytes]:
        channel, new = f"chat:{chat}".encode(), asyncio.Queue[bytes]()
        self._followers[channel].add(new)
        return self._events(channel, new)

    async def _events(self, channel: bytes, new: asyncio.Queue[bytes]) -> AsyncGenerator[bytes]:
        try:
            while True:
                yield await new.get()
        finally:
            self._followers[channel].discard(new)

    async def _tell(self) -> None:
        async with self._redis.pubsub() as subscriber:
            await subscriber.psubscribe("chat:*")
            async for event in subscriber.listen():
                if event["type"] == "pmessage":
                    for follower in self._followers.get(event["channel"], ()):
                        follower.put_nowait(event["data"].split(b" ", 1)[1])

    async def _copy(self) -> None:
        while True:
            found = await self._redis.xread({UNCOPIED: 0}, count=COPIED_AT_ONCE, block=1_000)
            for _stream, entries in found:
                rows = [row for _id, entry in entries for row in to_rows(entry)]
                await self._pool.execute(COPY, *map(list, zip(*rows, strict=True)))
                await self._redis.xdel(UNCOPIED, *(number for number, _entry in entries))


def to_rows(entry: dict[bytes, bytes]) -> list[tuple[str, int, str]]:
    items = orjson.loads(entry[b"messages"])
    chat, first = entry[b"chat"].decode().removeprefix("chat:"), int(entry[b"last"]) - len(items)
    return [(chat, seq, item.split(" ", 1)[1]) for seq, item in enumerate(items, first + 1)]


async def opened(options: argparse.Namespace) -> RedisAndPostgres:
    connections = BlockingConnectionPool.from_url(
        options.redis, max_connections=CONNECTIONS, socket_timeout=None
    )
    pool = await asyncpg.create_pool(options.postgres, min_size=1, max_size=2)
    await pool.execute(SCHEMA)
    return RedisAndPostgres(Redis(connection_pool=connections), pool, options.token_budget)
