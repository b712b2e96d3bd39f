"""The backend of a chat. Answers go on in the background, and every open page follows them."""

from contextlib import asynccontextmanager
from typing import Annotated

from fake_model import fake_model
from fastapi import Body, FastAPI, Header, Response
from fastapi.responses import StreamingResponse
from login import User, pages
from openai import AsyncOpenAI
from tools import TOOLS, run_tool

from contextstore import SSE_HEADERS, AsyncStore, NotFound

MODEL = "gpt-5.2"
store, model = AsyncStore(), fake_model() or AsyncOpenAI()


@asynccontextmanager
async def lifespan(app: FastAPI):
    async with model, store:  # At a shutdown, the store waits for running answers.
        yield


app = FastAPI(lifespan=lifespan, exception_handlers={NotFound: lambda *_: Response(None, 404)})
app.include_router(pages)


def ask(window):
    return model.chat.completions.create(model=MODEL, stream=True, **window.request)


@app.get("/chats")
async def chats(user: User):
    page = await store.list_page(metadata={"user": user}, newest_first=True)
    return [{"id": chat.id, "title": chat.preview} for chat in page.contexts]


@app.put("/chats/{chat_id}/questions/{id}")
async def send(
    chat_id: str,
    id: str,
    user: User,
    text: Annotated[str, Body(min_length=1)],
    replaces: Annotated[str | None, Body()] = None,
    regenerate: Annotated[str | None, Body()] = None,
):
    chat = await store.open_chat(chat_id, user, "create", model=MODEL, budget=32_000, tools=TOOLS)
    question = {"id": id, "role": "user", "content": text}
    await chat.respond(question, ask, run_tool=run_tool, replaces=replaces, regenerate=regenerate)


@app.get("/chats/{chat_id}/events")
async def events(chat_id: str, user: User, last_event_id: Annotated[str | None, Header()] = None):
    chat = await store.open_chat(chat_id, user, "read")
    return StreamingResponse(chat.sse(last_event_id), headers=SSE_HEADERS)


@app.post("/chats/{chat_id}/stop")
async def stop(chat_id: str, user: User):
    await (await store.open_chat(chat_id, user)).stop()
