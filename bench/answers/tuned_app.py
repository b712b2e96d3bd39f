"""The same backend on Postgres and Redis, tuned by hand.

It has the features that the recipe uses, and saves work wherever our client and nodes do:

- It checks the chat's owner, and holds a lock on the chat during a turn.
- Messages have a full-text index, and are stored with their token counts.
- A tool call is stored before it runs. The window is read once for all steps.
- It decodes the bytes under the SDK's stream with msgspec, and reads all streams once a tick.
- One request carries the text and the heartbeats of all turns: every 90 ms for the turns that a
  tab follows, and twice a second for all.
- Text stays in memory, and a draft is saved every ten seconds.
- A tab can join in the middle of an answer. All tabs of the process share one connection.

It also passes the window as `extra_body`, which the SDK does not walk through. It has no queue for
a second question, no retries and no branches, which the workload never needs.
"""

import asyncio
import json
import time
from collections import defaultdict
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from itertools import count
from typing import Any
from uuid import uuid4

import asyncpg  # type: ignore[import-untyped]
import msgspec
from fastapi import BackgroundTasks, FastAPI, HTTPException
from fastapi.responses import StreamingResponse
from openai import AsyncOpenAI
from redis.asyncio import Redis

from context_windows.tokens.tokenizers import encoding
from postgres_table import APPEND, SCHEMA, WINDOW
from shop import BUDGET_TOKENS, MODEL, SERVER_URLS, TRACK, Field, Json, User, track

TICK_S, HEARTBEAT_TICKS = 0.09, 5
READ_BEFORE_S = 0.002
"""How long before a tick the models' streams are read."""
DRAFT_S, LOCK_S = 10, 12

MORE_SCHEMA = """
ALTER TABLE chats ADD owner text, ADD draft text;
CREATE INDEX ON messages USING gin (to_tsvector('english', message ->> 'content'))
"""
CREATE = "INSERT INTO chats VALUES ($1, 0, $2) ON CONFLICT DO NOTHING"
OWNER = "SELECT owner FROM chats WHERE id = $1"
NEWEST = "SELECT message FROM messages WHERE chat_id = $1 ORDER BY seq DESC LIMIT 50"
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
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    postgres_url, redis_url = SERVER_URLS
    async with (
        asyncpg.create_pool(postgres_url, reset=_keep_session) as pool,
        Redis.from_url(redis_url) as redis,
        redis.pubsub() as subscriber,
        asyncio.TaskGroup() as tasks,
    ):
        await pool.execute(f"{SCHEMA};{MORE_SCHEMA}")
        await subscriber.connect()
        live, tabs = LiveText(redis), Tabs(subscriber)
        loops = [tasks.create_task(live.keep_reporting()), tasks.create_task(tabs.keep_reading())]
        app.state.chats = Chats(pool, redis, live, tabs)
        yield
        for loop in loops:
            loop.cancel()


async def _keep_session(connection: asyncpg.Connection) -> None:
    """By default, the pool spends a second round trip after each query to reset the session."""


app = FastAPI(lifespan=lifespan)


@app.put("/chats/{chat_id}")
async def fill(chat_id: str, user: User, messages: list[Json]) -> None:
    await app.state.chats.create(chat_id, user)
    await app.state.chats.append(chat_id, *messages)


@app.post("/chats/{chat_id}")
async def send(chat_id: str, user: User, id: Field, text: Field, tasks: BackgroundTasks) -> None:
    await app.state.chats.check_owner(chat_id, user)
    draft = await app.state.chats.begin(chat_id, {"role": "user", "content": text})
    tasks.add_task(app.state.chats.answer, draft)


@app.get("/chats/{chat_id}")
async def events(chat_id: str, user: User) -> StreamingResponse:
    await app.state.chats.check_owner(chat_id, user)
    return StreamingResponse(app.state.chats.events(chat_id), media_type="text/event-stream")


class Delta(msgspec.Struct):
    content: str | None = None
    tool_calls: list[Json] = []


class Choice(msgspec.Struct):
    delta: Delta


class Chunk(msgspec.Struct):
    choices: list[Choice]


class Chats:
    """Stores and answers chats."""

    def __init__(self, pool: asyncpg.Pool, redis: Redis, live: LiveText, tabs: Tabs) -> None:
        self._pool = pool
        self._redis = redis
        self._live = live
        self._tabs = tabs
        self._tokenizer = encoding("o200k_base")
        self._completions = AsyncOpenAI().chat.completions.with_streaming_response

    async def create(self, chat_id: str, user: str) -> None:
        await self._pool.execute(CREATE, chat_id, user)

    async def check_owner(self, chat_id: str, user: str) -> None:
        if await self._pool.fetchval(OWNER, chat_id) != user:
            raise HTTPException(404)

    async def append(self, chat_id: str, *messages: Json) -> None:
        tokens = [len(self._tokenizer.encode_ordinary(each["content"])) for each in messages]
        await self._pool.execute(APPEND, chat_id, [*map(json.dumps, messages)], tokens)

    async def begin(self, chat_id: str, question: Json) -> Draft:
        token = uuid4().hex
        if not await self._redis.set(f"lock:{chat_id}", token, nx=True, ex=LOCK_S):
            raise HTTPException(409)
        await self._add(chat_id, question)
        return Draft(chat_id, token)

    async def answer(self, draft: Draft) -> None:
        self._live.add(draft)
        rows = await self._pool.fetch(WINDOW, draft.chat_id, BUDGET_TOKENS)
        window = [msgspec.json.decode(row[0]) for row in reversed(rows)]
        while window[0]["role"] != "user":
            del window[0]
        while calls := await self._call_model(draft, window):
            window.append({"role": "assistant", "content": "", "tool_calls": calls})
            await self._add(draft.chat_id, window[-1])
            for call in calls:
                result = await track(**json.loads(call["function"]["arguments"]))
                window.append({"role": "tool", "tool_call_id": call["id"], "content": result})
                await self._add(draft.chat_id, window[-1])
        answer = {"role": "assistant", "content": draft.text}
        await self.append(draft.chat_id, answer)
        if draft.is_saved:
            await self._pool.execute(SAVE_DRAFT, draft.chat_id, None)
        await self._live.finish(draft, _message_event(answer))

    async def events(self, chat_id: str) -> AsyncIterator[str | bytes]:
        # Subscribing comes first, so that no event is missed. A text may then arrive twice, which
        # does no harm because it has its offset.
        async with self._tabs.subscribed(chat_id) as events:
            rows = await self._pool.fetch(NEWEST, chat_id)
            yield _event("page", messages=[json.loads(row[0]) for row in reversed(rows)])
            if earlier := await self._redis.get(f"events:{chat_id}"):
                yield earlier
            while True:
                yield await events.get()

    async def _add(self, chat_id: str, message: Json) -> None:
        await self.append(chat_id, message)
        await self._redis.publish(chat_id, _message_event(message))

    async def _call_model(self, draft: Draft, window: list[Json]) -> list[Json]:
        """Stream the model's text into the draft. Returns its tool calls."""
        calls: list[Json] = []
        save_at = time.monotonic() + DRAFT_S
        async with self._completions.create(
            model=MODEL,
            messages=[],
            stream=True,
            stream_options={"include_usage": True},
            extra_body={"messages": window, "tools": [{"type": "function", "function": TRACK}]},
        ) as response:
            async for delta in _deltas(response.iter_bytes()):
                draft.text += delta.content or ""
                for call in delta.tool_calls:
                    if (index := call.pop("index")) == len(calls):
                        calls.append(call)
                    else:
                        calls[index]["function"]["arguments"] += call["function"]["arguments"]
                if time.monotonic() >= save_at:
                    await self._pool.execute(SAVE_DRAFT, draft.chat_id, draft.text)
                    draft.is_saved = True
                    save_at += DRAFT_S
        return calls


async def _deltas(body: AsyncIterator[bytes]) -> AsyncIterator[Delta]:
    rest, asked_at = b"", time.monotonic()
    async for piece in body:
        # The SDK gives one chunk at a time, so only a wait shows that nothing is buffered.
        has_waited = time.monotonic() - asked_at > READ_BEFORE_S
        *lines, rest = (rest + piece).split(b"\n")
        has_text = False
        for line in lines:
            if line.startswith(b"data: {"):
                for choice in msgspec.json.decode(line[6:], type=Chunk).choices:
                    has_text = bool(choice.delta.content)
                    yield choice.delta
        if has_text and has_waited:
            await asyncio.sleep(TICK_S - (time.monotonic() + READ_BEFORE_S) % TICK_S)
        asked_at = time.monotonic()


@dataclass(slots=True, eq=False)
class Draft:
    """An answer in progress."""

    chat_id: str
    token: str
    """The value of the chat's lock."""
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
            await asyncio.sleep(TICK_S - time.monotonic() % TICK_S)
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
            event = text and _event("text", offset=draft.sent_chars, text=text)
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


def _message_event(message: Json) -> str:
    parts = message.get("tool_calls") or [{"type": "text", "text": message["content"]}]
    return _event("message", message={"role": message["role"], "parts": parts, "metadata": {}})


def _event(name: str, **data: object) -> str:
    """A server-sent event in the form of our client's. Redis carries it as the tab gets it."""
    return f"event: {name}\ndata: {json.dumps(data, separators=(',', ':'))}\n\n"
