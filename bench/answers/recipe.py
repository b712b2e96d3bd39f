"""The backend of docs/clients/python.md: the bodies of its routes `send` and `events`.

Keep it the same as the manual. It adds only the budget, and lacks FastAPI, as the peer does.
"""

from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

from contextstore import AsyncStore, ToolCall
from workload import BUDGET_TOKENS, MODEL, Json

ORDER = {"type": "object", "properties": {"order": {"type": "string"}}}
TOOLS = [{"name": "track", "description": "Say where an order is.", "parameters": ORDER}]
SETTINGS: Json = {"model": MODEL, "tools": TOOLS, "budget": BUDGET_TOKENS}


@asynccontextmanager
async def connect(urls: list[str]) -> AsyncIterator["Recipe"]:
    async with AsyncStore(urls) as store:
        yield Recipe(store)


class Recipe:
    """See `Backend` in chat_app.py."""

    def __init__(self, store: AsyncStore) -> None:
        self._store = store

    async def send(
        self, chat_id: str, user: str, question: Json, model: Callable[[list[Json]], Any]
    ) -> Awaitable[object]:
        def ask(window: Any) -> Any:
            return model(window.request["messages"])

        chat = self._store.context(chat_id, **SETTINGS)
        if hasattr(chat, "sse"):  # A side with the client of 0.4.
            chat = await self._store.open_chat(chat_id, user, "create", **SETTINGS)
            reply = await chat.respond(question, ask, run_tool=_run_tool)
        else:
            reply = await chat.respond(question, ask, owner=user, run_tool=_run_tool)
        return reply.result()

    async def events(
        self, chat_id: str, user: str, last_event_id: str
    ) -> AsyncGenerator[bytes, None]:
        chat: Any = await self._store.open_chat(chat_id, user, "read")
        body: AsyncGenerator[bytes, None]
        if hasattr(chat, "sse"):  # A side with the client of 0.4.
            body = chat.sse(last_event_id)
        else:  # The other sides' tabs also get only the question and its answer.
            body = (await chat.serve("/", {}, limit=2)).body
        return body


async def _run_tool(call: ToolCall) -> str:
    return "There is no such tool."
