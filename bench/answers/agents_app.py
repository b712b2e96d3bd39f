"""A backend on OpenAI's Agents SDK, with its `SQLAlchemySession` on Postgres.

The answer streams only in the response to its question, so a reload or a second tab misses it.
"""

import json
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from agents import Agent, RunConfig, Runner, SessionSettings, function_tool, set_default_openai_api
from agents.extensions.memory import SQLAlchemySession
from fastapi import FastAPI, HTTPException
from fastapi.responses import StreamingResponse
from sqlalchemy import text as sql
from sqlalchemy.ext.asyncio import create_async_engine

from shop import BUDGET_TOKENS, MODEL, SERVER_URLS, Field, Json, User, track

NEWEST_ITEMS, TOKEN_CHARS = 200, 4
OWNER = sql("SELECT owner FROM chats WHERE id = :id")
CREATE = sql("INSERT INTO chats VALUES (:id, :owner) ON CONFLICT DO NOTHING")

url = SERVER_URLS[0].replace("postgresql:", "postgresql+asyncpg:").replace("sslmode", "ssl")
engine = create_async_engine(url, pool_size=10)
agent = Agent(name="Shop", model=MODEL, tools=[function_tool(track)])
set_default_openai_api(os.environ["API"])


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    async with engine.begin() as connection:
        await connection.execute(sql("CREATE TABLE chats (id text PRIMARY KEY, owner text)"))
    await SQLAlchemySession("", engine=engine, create_tables=True).get_items()
    yield
    await engine.dispose()


app = FastAPI(lifespan=lifespan)


@app.put("/chats/{chat_id}")
async def fill(chat_id: str, user: User, messages: list[Json]) -> None:
    async with engine.begin() as connection:
        await connection.execute(CREATE, {"id": chat_id, "owner": user})
    await SQLAlchemySession(chat_id, engine=engine).add_items(messages)


@app.post("/chats/{chat_id}")
async def send(chat_id: str, user: User, id: Field, text: Field) -> StreamingResponse:
    async with engine.connect() as connection:
        if await connection.scalar(OWNER, {"id": chat_id}) != user:
            raise HTTPException(404)
    config = RunConfig(
        session_settings=SessionSettings(limit=NEWEST_ITEMS),
        call_model_input_filter=trim,
        tracing_disabled=True,
    )
    session = SQLAlchemySession(chat_id, engine=engine)
    run = Runner.run_streamed(agent, text, session=session, run_config=config)
    return StreamingResponse(events(run), media_type="text/event-stream")


def trim(call: Any) -> Any:
    """Keep the newest whole turns that fit the budget, by an estimate from their length."""
    items, chars, first = call.model_data.input, 0, 0
    for index in reversed(range(len(items))):
        chars += len(str(items[index]))
        if chars > BUDGET_TOKENS * TOKEN_CHARS:
            break
        if items[index].get("role") == "user":
            first = index
    call.model_data.input = items[first:]
    return call.model_data


async def events(run: Any) -> AsyncIterator[str]:
    async for event in run.stream_events():
        if event.type == "raw_response_event" and event.data.type == "response.output_text.delta":
            yield f"data: {json.dumps({'type': 'text-delta', 'delta': event.data.delta})}\n\n"
        elif event.type == "run_item_stream_event" and event.name == "tool_output":
            yield f"data: {json.dumps({'type': 'tool-output', 'output': event.item.output})}\n\n"
