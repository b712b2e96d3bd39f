"""The app of `make bench NAME=answers`. It reads a plan from standard input, holds one turn in each
chat, and prints what it has measured. It also runs with the previous release's client."""

import asyncio
import json
import sys
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, aclosing
from itertools import accumulate
from typing import Any

import aiohttp

from contextstore import AsyncContext, AsyncStore

DRAFT_S = 2
SAVE_DRAFT = "UPDATE chats SET draft = $2 WHERE id = $1"

plan = json.load(sys.stdin)
measured: dict[str, list[float]] = {"window_s": [], "lag_s": [], "updates": []}


class Model:
    """Says the pieces of one answer at a steady pace, and knows when it said each."""

    def __init__(self, pieces: list[str]) -> None:
        self.pieces, self.text = pieces, "".join(pieces)
        self._unseen: dict[int, float] = {}
        self._updates, self._asked_at = 0, time.monotonic()

    def note_window(self) -> None:
        measured["window_s"].append(time.monotonic() - self._asked_at)

    async def stream(self) -> AsyncIterator[str]:
        for piece, length in zip(self.pieces, accumulate(map(len, self.pieces)), strict=True):
            await asyncio.sleep(plan["piece_s"])
            self._unseen[length] = time.monotonic()
            yield piece

    async def whole(self) -> str:
        await asyncio.sleep(plan["piece_s"] * len(self.pieces))
        return self.text

    def is_shown_whole(self, text: str) -> bool:
        """Note what a follower shows now."""
        new = [length for length in self._unseen if length <= len(text)]
        measured["lag_s"] += [time.monotonic() - self._unseen.pop(length) for length in new]
        self._updates += bool(new)
        if text == self.text:
            measured["updates"].append(self._updates)
        return text == self.text


class WithStore:
    """The recipes of the manual."""

    async def open(self, stack: AsyncExitStack) -> None:
        unlimited = aiohttp.TCPConnector(limit=0) if plan["way"] == "aiohttp" else None
        http = aiohttp.ClientSession(connector=unlimited) if unlimited else None
        self._store = await stack.enter_async_context(AsyncStore(plan["urls"], http=http))

    async def answer(self, id: str, question: dict[str, str], model: Model) -> None:
        def ask(window: object) -> object:
            model.note_window()
            return model.whole() if plan["mode"] == "saved whole" else model.stream()

        chat = self._store.context(id, model=plan["model"], budget=plan["budget"])
        answer = await (await chat.respond({**question, "id": "new"}, ask)).result()
        assert (answer.ending, answer.text) == ("completed", model.text), answer

    async def follow(self, id: str, last_seq: int, model: Model) -> None:
        from contextstore.events import TextEvent

        async with aclosing(self._store.context(id).events(last_seq)) as events:
            text = ""
            async for event in events:
                if isinstance(event, TextEvent):
                    text = text[: event.offset] + event.text
                    if model.is_shown_whole(text):
                        return

    async def page(self, id: str) -> None:
        await self._store.context(id).page(limit=20)


class WithPreviousStore(WithStore):
    """The recipes of the manual of 0.3."""

    async def answer(self, id: str, question: dict[str, str], model: Model) -> None:
        chat = self._store.context(id, model=plan["model"], budget=plan["budget"])
        async with await chat.turn({**question, "id": "new"}) as turn:
            window = await chat.window("openai")
            model.note_window()
            if plan["mode"] == "saved whole":
                answer = {"role": "assistant", "content": await model.whole()}
                return await turn.append(answer, window=window)
            async for piece in model.stream():
                await turn.write(piece, window=window)

    async def follow(self, id: str, last_seq: int, model: Model) -> None:
        async with aclosing(self._store.context(id).follow(last_seq)) as messages:
            async for message in messages:
                is_answer = message["role"] == "assistant"
                if is_answer and model.is_shown_whole(message["parts"][0]["text"]):
                    return


class BarePeer:
    """A table in Postgres, and Redis pub/sub. It saves no draft, and takes no lease."""

    async def open(self, stack: AsyncExitStack) -> None:
        import asyncpg  # type: ignore[import-untyped]
        import redis.asyncio

        self._pool = await stack.enter_async_context(asyncpg.create_pool(plan["urls"][0]))
        client = redis.asyncio.from_url(plan["urls"][1], max_connections=10_000)
        self._redis = await stack.enter_async_context(client)

    async def answer(self, id: str, question: dict[str, str], model: Model) -> None:
        await self._append(id, question)
        await self._read(plan["window_sql"], id, plan["budget"])
        model.note_window()
        if plan["mode"] == "saved whole":
            await model.whole()
        else:
            async for piece in model.stream():
                await self._redis.publish(id, piece)
        await self._append(id, {"role": "assistant", "content": model.text})

    async def follow(self, id: str, last_seq: int, model: Model) -> None:
        async with self._redis.pubsub(ignore_subscribe_messages=True) as channel:
            await channel.subscribe(id)
            text = ""
            async for message in channel.listen():
                if model.is_shown_whole(text := text + message["data"].decode()):
                    return

    async def page(self, id: str) -> None:
        newest = "SELECT message FROM messages WHERE chat_id = $1 ORDER BY seq DESC LIMIT $2"
        await self._read(newest, id, 20)

    async def _append(self, id: str, message: dict[str, str]) -> None:
        from context_windows import tokens

        count = tokens.count_text(tokens.DEFAULT_TOKENIZER, message["content"])
        await self._pool.execute(plan["append_sql"], id, [json.dumps(message)], [count])

    async def _read(self, query: str, *values: object) -> list[Any]:
        return [json.loads(row[0]) for row in await self._pool.fetch(query, *values)]


class FairPeer(BarePeer):
    """Also has a full-text index, a lock, saved drafts, and a stream that a reader can resume."""

    async def answer(self, id: str, question: dict[str, str], model: Model) -> None:
        assert await self._redis.set(f"lock:{id}", "worker", nx=True, ex=12)
        await self._append(id, question)
        await self._read(plan["window_sql"], id, plan["budget"])
        model.note_window()
        text, saved_at = "", time.monotonic()
        if plan["mode"] == "saved whole":
            await model.whole()
        else:
            async for piece in model.stream():
                text += piece
                await self._redis.xadd(id, {"text": piece})
                if time.monotonic() - saved_at >= DRAFT_S:
                    await self._pool.execute(SAVE_DRAFT, id, text)
                    saved_at = time.monotonic()
            await self._redis.expire(id, 60)
        await self._append(id, {"role": "assistant", "content": model.text})
        await self._redis.delete(f"lock:{id}")

    async def follow(self, id: str, last_seq: int, model: Model) -> None:
        text, position = "", b"0"
        while not model.is_shown_whole(text):
            for _, entries in await self._redis.xread({id: position}, block=2000):
                text += "".join(fields[b"text"].decode() for _, fields in entries)
                position = entries[-1][0]


async def hold_turns(app: WithStore | BarePeer, chats: list[dict[str, Any]]) -> None:
    began = time.monotonic()
    async with asyncio.TaskGroup() as tasks:
        for number, chat in enumerate(chats):
            await asyncio.sleep(began + number / plan["turns_per_s"] - time.monotonic())
            model, question = Model(chat["pieces"]), {"role": "user", "content": chat["question"]}
            if plan["mode"] == "followed":
                tasks.create_task(app.follow(chat["id"], chat["last_seq"], model))
            if number % 4 == 0:
                tasks.create_task(app.page(chat["id"]))
            tasks.create_task(app.answer(chat["id"], question, model))


async def main() -> None:
    async with AsyncExitStack() as stack:
        ours = WithStore() if hasattr(AsyncContext, "respond") else WithPreviousStore()
        app = {"bare": BarePeer(), "fair": FairPeer()}.get(plan["way"], ours)
        await app.open(stack)
        await hold_turns(app, plan["warm_up"])
        for values in measured.values():
            values.clear()
        print("warm", flush=True)
        began_s = time.process_time()
        await hold_turns(app, plan["chats"])
        print(json.dumps({**measured, "cpu_s": time.process_time() - began_s}), flush=True)


asyncio.run(main())
