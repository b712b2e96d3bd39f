"""The example chat with more routes: the recipes of release 0.3, and a look into its process."""

import asyncio
import gc
import os
import threading
from contextlib import suppress
from pathlib import Path

from chat import MODEL, app, model, store
from fastapi.responses import StreamingResponse
from openai import OpenAI

from contextstore import Store

QUESTION = {"id": "q", "role": "user", "content": "Oslo?"}
sync_store, sync_model = Store(), OpenAI()


@app.get("/old/{chat_id}/sync")
def old_recipe(chat_id: str):
    def stream():
        with sync_store.context(chat_id).turn(QUESTION) as turn:
            request = turn.window("openai").request
            with sync_model.chat.completions.create(model=MODEL, stream=True, **request) as chunks:
                for choice in (choice for chunk in chunks for choice in chunk.choices):
                    turn.write(choice.delta.content, finish_reason=choice.finish_reason)
                    yield choice.delta.content or ""

    return StreamingResponse(stream())


@app.get("/old/{chat_id}/async")
async def old_async_recipe(chat_id: str):
    async def stream():
        async with await store.context(chat_id).turn(QUESTION) as turn:
            request = (await turn.window("openai")).request
            chunks = await model.chat.completions.create(model=MODEL, stream=True, **request)
            async with chunks:
                async for chunk in chunks:
                    await turn.write(chunk.choices[0].delta.content)
                    yield chunk.choices[0].delta.content or ""

    return StreamingResponse(stream())


@app.get("/old/{chat_id}/events")
def sync_events(chat_id: str):
    return StreamingResponse(*sync_store.context(chat_id).serve("/", {}))


@app.post("/gc/disable")
async def disable_collector():
    gc.disable()


@app.post("/gc/collect")
def collect_under_the_lock():
    """Collect garbage at the worst moment, and return how many streams the sync client has."""
    with sync_store._transport._http._transport._pool._optional_thread_lock:
        # The lock is reentrant, so only another thread shows whether a finalizer waits for it.
        (collector := threading.Thread(target=gc.collect)).start()
        collector.join(10)
        assert not collector.is_alive(), "a finalizer waits for the lock"
    return len(sync_store._transport._streams)


@app.get("/process")
async def process():
    """Idle pooled connections and the threads of asyncio's executor are bounded, so they do not
    count. OpenAI's client starts one such thread at its first call."""
    idle = sum(each.is_idle() for each in model._client._transport._pool.connections)
    for session, _ in store._transport._opened.values():
        idle += sum(
            each.is_connected() for pool in session.connector._conns.values() for each, _ in pool
        )
    sockets = 0
    for file in Path("/proc/self/fd").iterdir():  # noqa: ASYNC240 (a thread would be counted)
        with suppress(FileNotFoundError):
            sockets += os.readlink(file).startswith("socket:")
    return {
        "pid": os.getpid(),
        "tasks": sorted(task.get_coro().__qualname__ for task in asyncio.all_tasks()),
        "threads": sorted(
            each.name for each in threading.enumerate() if "asyncio" not in each.name
        ),
        "sockets": sockets - idle,
    }
