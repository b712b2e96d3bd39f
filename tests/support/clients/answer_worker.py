"""An app with the Python client, of this release or the last. `answer_workers.py` has its jobs."""

import asyncio
import json
import sys
from collections.abc import AsyncIterator
from contextlib import aclosing
from typing import Any

from contextstore import AsyncContext, AsyncStore

Job = dict[str, Any]
CALL = {"id": "c1", "type": "function", "function": {"name": "wait", "arguments": "{}"}}


def tell(job: Job, **news: object) -> None:
    print(json.dumps({"id": job["id"], **news}), flush=True)


async def model(job: Job) -> AsyncIterator[str]:
    for number in range(job["words"]):
        yield f"{job['word']}{number} "
        await asyncio.sleep(job["pause_s"])
    if job["reason"] == "error":
        raise RuntimeError("The model is down.")


async def ask(chat: AsyncContext, job: Job) -> None:
    question, text = {"id": job["question"], "role": "user", "content": "Well?"}, ""
    async with await chat.turn(question, regenerate=job["regenerate"]) as turn:
        if turn.answer is not None:
            return tell(job, text=turn.answer)
        tell(job, has_asked=True)
        if job["tool_s"]:
            await turn.append({"role": "assistant", "tool_calls": [CALL]})
            await asyncio.sleep(job["tool_s"])
            await turn.append({"role": "tool", "tool_call_id": "c1", "content": "Done."})
        async for word in model(job):
            await turn.write(word)
            tell(job, text=(text := text + word))
        if job["reason"] != "stop":
            await turn.write(None, finish_reason=job["reason"])
    tell(job, ending=turn.ending)


async def follow(chat: AsyncContext, job: Job) -> None:
    async with aclosing(chat.follow()) as messages:
        async for message in messages:
            if message["role"] == "assistant":
                tell(job, text="".join(part.get("text", "") for part in message["parts"]))
                # A stopped answer has `lease` until its writer has handed in its text.
                if "ending" in message["metadata"] and "lease" not in message["metadata"]:
                    return tell(job, ending=message["metadata"]["ending"])


async def run(store: AsyncStore, job: Job) -> None:
    chat = store.context(job["chat"])
    try:
        await (chat.stop() if job["do"] == "stop" else globals()[job["do"]](chat, job))
    except Exception as error:
        tell(job, error=repr(error))
    tell(job, is_done=True)


async def main() -> None:
    async with AsyncStore() as store, asyncio.TaskGroup() as tasks:
        while line := await asyncio.to_thread(sys.stdin.readline):
            tasks.create_task(run(store, json.loads(line)))


asyncio.run(main())
