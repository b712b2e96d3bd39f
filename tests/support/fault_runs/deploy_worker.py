"""A worker of an app whose answers use tools: `python deploy_worker.py WAY URL JOURNAL`.

It answers the chats whose ids it reads, takes over those of other workers, and shuts down at
SIGTERM. WAY is `async` or `sync`. Each call of the model and of a tool adds a line to JOURNAL.
"""

import asyncio
import json
import os
import signal
import sys
import time
from collections.abc import AsyncIterator, Iterator
from typing import Any

from contextstore import AsyncStore, Store, Takeover, ToolCall, Window

PLAN = "search", "pay", "search"
TOOL_S = {"search": 1.5, "pay": 0.5}
WORDS, WORD_S = [f"{number} " for number in range(20)], 0.15
OPTIONS: dict[str, Any] = {"safe_tools": ["search"]}
QUESTION = {"id": "q", "role": "user", "content": "Find it, and pay."}


def note(chat_id: str, what: str) -> None:
    line = json.dumps({"chat": chat_id, "what": what, "pid": os.getpid(), "at": time.time()})
    with open(sys.argv[3], "a", encoding="utf-8") as journal:
        journal.write(line + "\n")


def response(chat_id: str, window: Window[Any]) -> Iterator[Any]:
    """The model repeats each call whose outcome it does not know."""
    note(chat_id, "model")
    results = [each["content"] for each in window.messages if each["role"] == "tool"]
    if not (left := PLAN[results.count("done") :]):
        yield from WORDS
        return
    function = {"name": left[0], "arguments": "{}"}
    call = {"id": f"call-{len(results)}", "type": "function", "function": function}
    yield from ("One ", "moment.")
    yield {"role": "assistant", "content": "One moment.", "tool_calls": [call]}


async def work_in_tasks() -> None:
    async def answer(chat: Any, question: Any) -> None:
        async def ask(window: Window[Any]) -> AsyncIterator[Any]:
            for item in response(chat.id, window):
                await asyncio.sleep(WORD_S)
                yield item

        async def run_tool(call: ToolCall) -> str:
            note(chat.id, call.name)
            await asyncio.sleep(TOOL_S[call.name])
            return "done"

        await chat.respond(question, ask, run_tool=run_tool, **OPTIONS)

    loop, lines = asyncio.get_running_loop(), asyncio.StreamReader()
    loop.add_signal_handler(signal.SIGTERM, lines.feed_eof)
    await loop.connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
    async with AsyncStore(sys.argv[2], app="shop", shutdown_s=2) as store:
        store.keep_taking_over(lambda takeover: answer(takeover.chat, takeover))
        print("ready", flush=True)
        async for line in lines:
            await answer(store.context(line.decode().strip()), QUESTION)


def work_in_threads() -> None:
    def answer(chat: Any, question: Takeover | dict[str, str]) -> None:
        def ask(window: Window[Any]) -> Iterator[Any]:
            for item in response(chat.id, window):
                time.sleep(WORD_S)
                yield item

        def run_tool(call: ToolCall) -> str:
            note(chat.id, call.name)
            time.sleep(TOOL_S[call.name])
            return "done"

        chat.respond(question, ask, run_tool=run_tool, **OPTIONS)

    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    store = Store(sys.argv[2], app="shop", shutdown_s=2)  # It is closed when the process ends.
    store.keep_taking_over(lambda takeover: answer(takeover.chat, takeover))
    print("ready", flush=True)
    for line in sys.stdin:
        answer(store.context(line.strip()), QUESTION)


if __name__ == "__main__":
    asyncio.run(work_in_tasks()) if sys.argv[1] == "async" else work_in_threads()
