"""The chat's route in Python, with a model like the fake one: `python backend.py PORT`."""

import asyncio
import sys
from collections.abc import AsyncIterator
from typing import Any

from aiohttp import web

from contextstore import SSE_HEADERS, AsyncStore, ChatRequest, NotFound, ToolCall, Window

STORE = web.AppKey("store", AsyncStore)
routes = web.RouteTableDef()


async def ask(window: Window[Any]) -> AsyncIterator[Any]:
    last = window.messages[-1]
    content = last["content"]
    said = content if isinstance(content, str) else content[-1].get("text", "")
    if last["role"] == "tool":
        yield "Then I leave it as it is." if "denied" in said else "Done. The money is on its way."
    elif "refund" in said:
        function = {"name": "refund", "arguments": '{"order": "A-17"}'}
        call = {"id": f"c{len(window.messages)}", "type": "function", "function": function}
        yield {"role": "assistant", "tool_calls": [call]}
    elif said == "Fail":
        raise RuntimeError("The fake model was asked to fail.")
    elif said.startswith("Count"):
        for number in range(int(said.removeprefix("Count").removeprefix(" to ") or 1000)):
            await asyncio.sleep(0.25)
            yield f" {number + 1}" if number else "1"
    else:
        yield f"You asked: “{said}”"


async def refund(call: ToolCall) -> str:
    return "It is paid back."


async def open_chat(request: web.Request, access: Any) -> Any:
    id, user = request.match_info["id"], request.cookies["guest"]
    try:
        return await request.app[STORE].open_chat(id, user, access)
    except NotFound:
        raise web.HTTPNotFound from None


@routes.get("/api/chats/{id}")
async def follow(request: web.Request) -> web.Response:
    chat = await open_chat(request, "follow")
    body, status, headers = await chat.serve(str(request.url), request.headers, limit=30)
    return web.Response(body=body, status=status, headers=headers)


@routes.post("/api/chats/{id}")
async def answer(request: web.Request) -> web.Response:
    chat, body = await open_chat(request, "create"), await request.json()
    question = ChatRequest(body, branches="messages" in body)
    reply = await chat.respond(question, ask, run_tool=refund, needs_approval=["refund"])
    return web.Response(body=reply.sse(), headers=SSE_HEADERS)


@routes.delete("/api/chats/{id}")
async def stop(request: web.Request) -> web.Response:
    await (await open_chat(request, "write")).stop()
    return web.Response(status=204)


@routes.get("/ready")
async def ready(_: web.Request) -> web.Response:
    return web.Response()


async def create_app() -> web.Application:
    app = web.Application(client_max_size=8 << 20)
    app[STORE] = AsyncStore()
    app.add_routes(routes)
    return app


if __name__ == "__main__":
    web.run_app(create_app(), host="localhost", port=int(sys.argv[1]))
