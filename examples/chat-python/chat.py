"""The backend of a chat: it answers with a model, and every open page follows the conversation."""

import asyncio
import json
import os
from contextlib import suppress
from pathlib import Path

from aiohttp import web
from fake_model import fake_model
from openai import AsyncOpenAI
from openai.types.chat import ParsedChatCompletion

from contextstore import AsyncContext, AsyncStore, Window

MODEL = os.environ.get("MODEL", "gpt-5.5")
PAGE = Path(__file__).with_name("page.html")
ORDER = {"type": "object", "properties": {"order": {"type": "string"}}, "required": ["order"]}
TRACK = {"name": "track", "description": "Say where an order is.", "parameters": ORDER}
TOOLS = [{"type": "function", "function": TRACK}]

model = AsyncOpenAI() if "OPENAI_API_KEY" in os.environ else fake_model()
store = AsyncStore()


def track(order: str) -> str:
    return f"{order} arrives tomorrow."


def open_chat(request: web.Request) -> AsyncContext:
    """The chat of a request. Check here who may use it.

    Its window is so small that you can watch it. Leave out the budget for a real model."""
    return store.context(request.match_info["id"], model=MODEL, budget=550, tools=TOOLS)


async def ask(request: web.Request) -> web.StreamResponse:
    """Stream the answer to a message such as {"id": "m-1", "role": "user", "content": "Hello"}."""
    question = await request.json()
    response = web.StreamResponse(headers={"Content-Type": "text/plain; charset=utf-8"})
    await response.prepare(request)
    # A closed page cancels this handler, but not the answer.
    await asyncio.shield(answer(open_chat(request), question, response))
    return response


async def answer(chat: AsyncContext, question: dict, response: web.StreamResponse) -> None:
    async with await chat.turn(question) as turn:
        if turn.answer is not None:  # The question was repeated.
            await write(response, turn.answer)
        window = await chat.window("openai")
        while turn.answer is None:
            results = [
                {"role": "tool", "tool_call_id": call["id"], "content": track(**call["input"])}
                for call in window.waiting_calls
            ]
            said = results or [await speak(window, response)]
            window = await turn.step("openai", *said, window=window)


async def speak(window: Window, response: web.StreamResponse) -> ParsedChatCompletion:
    """Let the model go on, and send its words to the page."""
    async with model.chat.completions.stream(model=MODEL, **window.request) as stream:
        async for event in stream:
            if event.type == "content.delta":
                await write(response, event.delta)
        return await stream.get_final_completion()


async def write(response: web.StreamResponse, text: str) -> None:
    with suppress(ConnectionResetError):  # The page was closed.
        await response.write(text.encode())


async def history(request: web.Request) -> web.Response:
    """The newest messages, or those before a seq."""
    before_seq = request.query.get("before_seq")
    page = await open_chat(request).page(before_seq=before_seq and int(before_seq), limit=20)
    return web.json_response(vars(page))


async def follow(request: web.Request) -> web.StreamResponse:
    """Send each new message, as events for the browser's `EventSource`."""
    response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
    await response.prepare(request)
    after_seq = request.headers.get("Last-Event-ID") or request.query["after_seq"]
    async for message in open_chat(request).follow(int(after_seq)):
        await response.write(f"id: {message['seq']}\ndata: {json.dumps(message)}\n\n".encode())
    return response


async def look(request: web.Request) -> web.Response:
    """What the model sees now."""
    return web.json_response((await open_chat(request).window("parts")).body)


async def page(request: web.Request) -> web.FileResponse:
    return web.FileResponse(PAGE)


app = web.Application()
app.add_routes(
    [
        web.get("/", page),
        web.get("/chats/{id}/messages", history),
        web.post("/chats/{id}/messages", ask),
        web.get("/chats/{id}/live", follow),
        web.get("/chats/{id}/window", look),
    ]
)

if __name__ == "__main__":
    port = int(os.environ.get("PORT", "3000"))
    web.run_app(app, host="localhost", port=port, handler_cancellation=True, shutdown_timeout=1)
