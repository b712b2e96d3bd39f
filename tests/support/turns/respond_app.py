"""The chat app of `apps.py`, written with `respond` of Python's async client."""

import asyncio
import json
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import contextmanager
from typing import Any

import httpx
from anyio.from_thread import start_blocking_portal

from contextstore import AsyncStore, Conflict, Decision, Takeover, ToolCall, Window
from support.turns.puppet import Json

PAY = {"name": "pay", "parameters": {"type": "object"}, "needs_approval": True}
READING_WORK = {"name": "work", "parameters": {"type": "object"}, "read_only": True}


def asked_in(request: Json) -> Any:
    """Return what an app's request asks, as the Python client takes it."""
    if "decision" in request:
        return Decision(**request["decision"])
    return request.get("question") or request["message"]


@contextmanager
def respond_app(store_url: str, model_url: str) -> Iterator[Callable[[Json], Json]]:
    completions = f"{model_url}/v1/chat/completions"

    async def serve(request: Json) -> Json:
        if "worker" not in request:
            return await answer(store, request, asked_in(request))
        async with AsyncStore(store_url, app=request["worker"]) as named:
            if not request.get("takes_over"):
                return await answer(named, request, asked_in(request))
            answers = asyncio.Queue[Json]()

            async def resume(takeover: Takeover) -> None:
                answers.put_nowait(await answer(named, request, takeover))

            for _ in range(3_000):
                if await named.take_over(resume):
                    break
                await asyncio.sleep(0.02)
            return answers.get_nowait()

    async def answer(store: AsyncStore, request: Json, question: Any) -> Json:
        tools: Json = {"tools": [READING_WORK]} if request.get("reads") else {}
        headers = {"X-Chat": request["chat"]}

        async def ask_whole(window: Window[Any]) -> Any:
            response = await http.post(completions, json=window.request, headers=headers)
            return response.raise_for_status().json()

        async def ask_stream(window: Window[Any]) -> AsyncIterator[Json]:
            body = {**window.request, "stream": True}
            async with http.stream("POST", completions, json=body, headers=headers) as response:
                async for line in response.aiter_lines():
                    if line.startswith("data: {"):
                        yield json.loads(line[6:])

        async def run_tool(call: ToolCall) -> Any:
            response = await http.post(f"{model_url}/tool", json=call.arguments, headers=headers)
            return response.raise_for_status().json()["choices"][0]["message"]["content"]

        try:
            reply = await store.context(request["chat"], **tools).respond(
                question,
                ask_stream if request["stream"] else ask_whole,
                run_tool=run_tool,
                needs_approval=[] if request.get("approval") == "forgotten" else ["pay"],
                steps_max=request.get("steps_max", 9),
                answer_s=request.get("answer_s", 600),
                replaces=request.get("replaces"),
                regenerate=request.get("regenerate"),
                if_busy=request.get("if_busy", "wait"),
            )
        except Conflict as error:
            return {"status": error.status}
        result = await reply.result()
        return {"ending": result.ending, "answer": "" if result.error else result.text}

    with (
        start_blocking_portal() as portal,
        portal.wrap_async_context_manager(httpx.AsyncClient(timeout=60, verify=False)) as http,
        portal.wrap_async_context_manager(AsyncStore(store_url)) as store,
    ):
        yield lambda request: portal.call(serve, request)
