"""The users of `make bench NAME=answers`, who ask an app and watch its answers.

Every app has these routes, and takes the header `User` as its login:

    PUT  /chats/ID   stores a list of earlier messages
    POST /chats/ID   answers `{"id": …, "text": …}`, and may stream the answer as the AI SDK does
    GET  /chats/ID   streams the chat's events to a tab, if the app can do that
"""

import asyncio
import json
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import aiohttp

from workload import Json, Turn

BATCH = 100


class WrongAnswer(Exception):
    """An app has failed, or has shown another text than the model's."""


class User:
    """A user with one chat."""

    def __init__(self, http: aiohttp.ClientSession, app_url: str, chat_id: str) -> None:
        self.chat_id = chat_id
        self.last_answer = ""
        self._http = http
        self._url = f"{app_url}/chats/{chat_id}"
        self._login = {"User": f"owner-of-{chat_id}"}
        self._tab: AsyncIterator[tuple[str, Json]] | None = None

    async def store(self, history: list[Json]) -> None:
        for first in range(0, len(history), BATCH):
            batch = history[first : first + BATCH]
            async with self._http.put(self._url, json=batch, headers=self._login):
                self.last_answer = batch[-1]["content"]

    @asynccontextmanager
    async def open_tab(self) -> AsyncIterator[None]:
        """Load the chat, and follow it until the block ends."""
        async with self._http.get(self._url, headers=self._login) as response:
            self._tab = _events(response)
            await anext(self._tab)
            yield

    async def ask(self, turn: Turn) -> None:
        """Return when the whole answer is stored and shown. Raises `WrongAnswer`."""
        turn.asked_at = time.monotonic()
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._post(turn))
            if self._tab:
                tasks.create_task(_watch_tab(self._tab, turn))
        self.last_answer = turn.answer

    async def _post(self, turn: Turn) -> None:
        question, shown = {"id": turn.id, "text": turn.question}, ""
        async with self._http.post(self._url, json=question, headers=self._login) as response:
            if self._tab and response.content_type != "text/event-stream":
                return
            async for _, data in _events(response):
                if data["type"] == "text-delta":
                    shown += data["delta"]
                    if not self._tab:
                        turn.shown_at.append(time.monotonic())
        _check(turn, shown)


async def _watch_tab(events: AsyncIterator[tuple[str, Json]], turn: Turn) -> None:
    """Apply the events of docs/api/streams.md. The hand-tuned app's texts also have an offset."""
    shown = ""
    async for name, data in events:
        if name == "text":
            shown = shown[: data.get("offset")] + data["text"]
            turn.shown_at.append(time.monotonic())
        elif name == "message" and data["message"]["role"] == "assistant":
            message = data["message"]
            for part in message["parts"]:
                if part["type"] == "text" and part["text"] != shown:
                    shown = part["text"]
                    turn.shown_at.append(time.monotonic())
            metadata = message["metadata"]
            if not metadata.get("unfinished") and (shown or metadata.get("ending")):
                break
    _check(turn, shown)


def _check(turn: Turn, shown: str) -> None:
    if shown != turn.answer:
        raise WrongAnswer(f"The user of turn {turn.id} has seen {shown!r}.")


async def _events(response: aiohttp.ClientResponse) -> AsyncIterator[tuple[str, Json]]:
    name = ""
    async for line in response.content:
        if line.startswith(b"event: "):
            name = line[7:].decode().strip()
        elif line.startswith(b"data: {"):
            yield name, json.loads(line[6:])
