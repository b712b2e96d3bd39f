"""The same backend on Postgres and Redis, as a good team would write it.

It has the features that the recipe uses, and saves work wherever our client and nodes do:

- It checks the chat's owner, and holds a lock on the chat during a turn.
- Messages have a full-text index, and are stored with their token counts.
- One request carries the text and the heartbeats of all turns: every 40 ms for the turns that a
  tab follows, and twice a second for all.
- Text stays in memory, and a draft is saved every ten seconds.
- A tab can join in the middle of an answer. All tabs of the process share one connection.

It has no queue for a second question, no retries and no branches, which the workload never needs.
"""

import asyncio
import json
import time
from collections import defaultdict
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from itertools import count
from typing import Any
from uuid import uuid4

import asyncpg  # type: ignore[import-untyped]
from redis.asyncio import Redis

from context_windows.tokens.tokenizers import encoding
from postgres_table import APPEND, WINDOW
from workload import BUDGET_TOKENS, Json

TICK_S, HEARTBEAT_TICKS = 0.04, 12
DRAFT_S, LOCK_S = 10, 12

OWNER = "SELECT owner FROM chats WHERE id = $1"
NEWER = "SELECT seq, message FROM messages WHERE chat_id = $1 AND seq > $2 ORDER BY seq"
SAVE_DRAFT = "UPDATE chats SET draft = $2 WHERE id = $1"

REPORT = f"""
local followers = {{}}
for index, turn in ipairs(cjson.decode(ARGV[1])) do
    local chat, token, event = unpack(turn)
    if redis.call('GET', 'lock:' .. chat) == token then
        if event ~= '' then
            redis.call('APPEND', 'events:' .. chat, event)
            redis.call('PUBLISH', chat, event)
        end
        redis.call('EXPIRE', 'lock:' .. chat, {LOCK_S})
        redis.call('EXPIRE', 'events:' .. chat, {LOCK_S})
    end
    followers[index] = redis.call('PUBSUB', 'NUMSUB', chat)[2]
end
return followers
"""
"""Renews each turn's lock and publishes its new text. Returns the number of its subscribers."""

FINISH = """
local chat, token, event = unpack(ARGV)
if redis.call('GET', 'lock:' .. chat) == token then
    redis.call('PUBLISH', chat, event)
    redis.call('DEL', 'lock:' .. chat, 'events:' .. chat)
end
"""
"""Publishes the stored answer, and releases the lock."""


@asynccontextmanager
async def connect(urls: list[str]) -> AsyncIterator["Peer"]:
    postgres_url, redis_url = urls
    async with (
        asyncpg.create_pool(postgres_url, reset=_keep_session) as pool,
        Redis.from_url(redis_url) as redis,
        redis.pubsub() as subscriber,
        asyncio.TaskGroup() as tasks,
    ):
        await subscriber.connect()
        live, tabs = LiveText(redis), Tabs(subscriber)
        loops = [tasks.create_task(live.keep_reporting()), tasks.create_task(tabs.keep_reading())]
        yield Peer(pool, redis, live, tabs)
        for loop in loops:
            loop.cancel()


async def _keep_session(connection: asyncpg.Connection) -> None:
    """By default, the pool spends a second round trip after each query to reset the session."""


class Peer:
    """See `Backend` in chat_app.py."""

    def __init__(self, pool: asyncpg.Pool, redis: Redis, live: "LiveText", tabs: "Tabs") -> None:
        self._pool = pool
        self._redis = redis
        self._live = live
        self._tabs = tabs
        self._tokenizer = encoding("o200k_base")

    async def send(
        self, chat_id: str, user: str, question: Json, model: Callable[[list[Json]], Any]
    ) -> Awaitable[object]:
        await self._check_owner(chat_id, user)
        token = uuid4().hex
        if not await self._redis.set(f"lock:{chat_id}", token, nx=True, ex=LOCK_S):
            raise RuntimeError(f"{chat_id} has an answer in progress.")
        question_seq = await self._append(chat_id, question)
        draft = Draft(chat_id, token, seq=question_seq + 1)
        return asyncio.create_task(self._answer(draft, model))

    async def events(
        self, chat_id: str, user: str, last_event_id: str
    ) -> AsyncGenerator[bytes, None]:
        await self._check_owner(chat_id, user)
        return self._events(chat_id, int(last_event_id))

    async def _check_owner(self, chat_id: str, user: str) -> None:
        if await self._pool.fetchval(OWNER, chat_id) != user:
            raise LookupError("There is no such chat.")

    async def _append(self, chat_id: str, message: Json) -> int:
        tokens = len(self._tokenizer.encode_ordinary(message["content"]))
        seq: int = await self._pool.fetchval(APPEND, chat_id, [json.dumps(message)], [tokens])
        return seq

    async def _answer(self, draft: "Draft", model: Callable[[list[Json]], Any]) -> None:
        self._live.add(draft)
        rows = await self._pool.fetch(WINDOW, draft.chat_id, BUDGET_TOKENS)
        response = model([json.loads(row[0]) for row in reversed(rows)])
        if isinstance(response, AsyncIterator):
            await self._stream(draft, response)
            text = draft.text
        else:
            text = await response
        answer = {"role": "assistant", "content": text, "ending": "completed"}
        await self._append(draft.chat_id, answer)
        if draft.is_saved:
            await self._pool.execute(SAVE_DRAFT, draft.chat_id, None)
        await self._live.finish(draft, _message_event(draft.seq, answer))

    async def _stream(self, draft: "Draft", pieces: AsyncIterator[str]) -> None:
        save_at = time.monotonic() + DRAFT_S
        async for piece in pieces:
            draft.text += piece
            if time.monotonic() >= save_at:
                await self._pool.execute(SAVE_DRAFT, draft.chat_id, draft.text)
                draft.is_saved = True
                save_at += DRAFT_S

    async def _events(self, chat_id: str, after_seq: int) -> AsyncGenerator[bytes, None]:
        # Subscribing comes first, so that no event is missed. An event may then arrive twice,
        # which does no harm because it has its offset.
        async with self._tabs.subscribed(chat_id) as events:
            for seq, message in await self._pool.fetch(NEWER, chat_id, after_seq):
                yield _message_event(seq, json.loads(message)).encode()
            if earlier := await self._redis.get(f"events:{chat_id}"):
                yield earlier
            while True:
                yield await events.get()


@dataclass(slots=True, eq=False)
class Draft:
    """An answer in progress."""

    chat_id: str
    token: str
    """The value of the chat's lock."""
    seq: int
    text: str = ""
    sent_chars: int = 0
    is_followed: bool = True
    """The first words go out at once, and the response says whether a tab is open."""
    is_saved: bool = False


class LiveText:
    """Sends the text and the heartbeats of all drafts to Redis, in one request for each tick."""

    def __init__(self, redis: Redis) -> None:
        self._drafts: set[Draft] = set()
        self._report = redis.register_script(REPORT)
        self._finish = redis.register_script(FINISH)

    def add(self, draft: Draft) -> None:
        self._drafts.add(draft)

    async def finish(self, draft: Draft, event: str) -> None:
        self._drafts.remove(draft)
        await self._finish(args=[draft.chat_id, draft.token, event])

    async def keep_reporting(self) -> None:
        for tick in count(1):
            await asyncio.sleep(TICK_S)
            is_heartbeat = tick % HEARTBEAT_TICKS == 0
            due = [
                draft
                for draft in self._drafts
                if is_heartbeat or (draft.is_followed and len(draft.text) > draft.sent_chars)
            ]
            if due:
                await self._send(due)

    async def _send(self, drafts: list[Draft]) -> None:
        turns = []
        for draft in drafts:
            text = draft.text[draft.sent_chars :]
            event = text and _event("text", seq=draft.seq, offset=draft.sent_chars, text=text)
            turns.append((draft.chat_id, draft.token, event))
            draft.sent_chars += len(text)
        counts = await self._report(args=[json.dumps(turns)])
        for draft, followers in zip(drafts, counts, strict=True):
            draft.is_followed = followers > 0 or not draft.sent_chars


class Tabs:
    """Passes the events of one connection to Redis on to the open tabs."""

    def __init__(self, subscriber: Any) -> None:
        self._subscriber = subscriber
        self._queues: defaultdict[bytes, set[asyncio.Queue[bytes]]] = defaultdict(set)
        self._confirmed: defaultdict[bytes, asyncio.Event] = defaultdict(asyncio.Event)

    @asynccontextmanager
    async def subscribed(self, chat_id: str) -> AsyncIterator[asyncio.Queue[bytes]]:
        """Yield a queue that gets all events of the chat from now on."""
        channel = chat_id.encode()
        queue: asyncio.Queue[bytes] = asyncio.Queue()
        self._queues[channel].add(queue)
        try:
            await self._subscriber.subscribe(channel)
            await self._confirmed[channel].wait()
            yield queue
        finally:
            self._queues[channel].remove(queue)
            if not self._queues[channel]:
                del self._queues[channel], self._confirmed[channel]
                await self._subscriber.unsubscribe(channel)

    async def keep_reading(self) -> None:
        while True:
            message = await self._subscriber.get_message(timeout=None)
            if message["type"] == "subscribe":
                self._confirmed[message["channel"]].set()
            elif message["type"] == "message":
                for queue in self._queues.get(message["channel"], ()):
                    queue.put_nowait(message["data"])


def _message_event(seq: int, message: Json) -> str:
    shown = {"seq": seq, "role": message["role"], "text": message["content"]}
    return _event("message", message={**shown, "ending": message.get("ending")})


def _event(name: str, **data: object) -> str:
    """A server-sent event in the form of our client's. Redis carries it as the tab gets it."""
    return f"event: {name}\ndata: {json.dumps(data, separators=(',', ':'))}\n\n"
