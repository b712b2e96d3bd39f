"""The app of `make bench NAME=answers`, with its scripted model and its users' tabs.

It reads a `Plan` from standard input, and prints an empty line when the run starts. After the last
turn it prints the `Waits` of all turns. It fails if a model or a tab has got the wrong text.
"""

import asyncio
import gc
import json
import re
import sys
import time
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable
from contextlib import AbstractAsyncContextManager, aclosing
from itertools import accumulate
from typing import Any, Protocol

import msgspec

from workload import PIECE_S, Json, Mode, Plan, Turn, Waits

LATE_S = 60
"""A turn fails if it takes this much longer than its model."""
LAST_EVENT = re.compile(rb'"(ending|state)":"completed"')


class WrongText(Exception):
    """A model has got a wrong window, or a tab a wrong answer."""


class Backend(Protocol):
    """The routes of a chat. Each checks that the user owns the chat."""

    async def send(
        self, chat_id: str, user: str, question: Json, model: Callable[[list[Json]], Any]
    ) -> Awaitable[object]:
        """Store the question, and answer it in the background. Awaiting the result waits until the
        answer is stored. `model` gets the window's messages, and returns a stream or a coroutine.
        """

    async def events(
        self, chat_id: str, user: str, last_event_id: str
    ) -> AsyncGenerator[bytes, None]:
        """Return the server-sent events for a tab that has the messages up to `last_event_id`."""


class Exchange:
    """Plays the model and the tab of one turn. It only takes notes during the run, so that the
    checks do not count as the app's CPU time."""

    def __init__(self, turn: Turn) -> None:
        self._turn = turn
        self._asked_at = self._called_at = self._stored_at = 0.0
        self._window: list[tuple[str, str]] = []
        self._said_at: list[float] = []
        self._received: list[tuple[float, bytes]] = []

    async def play(self, backend: Backend) -> None:
        turn = self._turn
        question = {"id": "new", "role": "user", "content": turn.question}
        async with asyncio.timeout(len(turn.pieces) * PIECE_S + LATE_S):
            self._asked_at = time.monotonic()
            stored = await backend.send(turn.chat_id, turn.user, question, self._call_model)
            async with asyncio.TaskGroup() as tasks:
                if turn.mode in (Mode.FOLLOWED, Mode.JOINED):
                    tasks.create_task(self._follow(backend))
                await stored
                self._stored_at = time.monotonic()

    def waits(self) -> Waits:
        """Check the notes, and return the turn's times. Raises `WrongText`."""
        turn = self._turn
        (previous_role, _), newest = self._window
        if (previous_role, newest) != ("assistant", ("user", turn.question)):
            raise WrongText(f"The window of {turn.chat_id} does not end with its question.")
        return Waits(
            window_s=self._called_at - self._asked_at,
            save_s=self._stored_at - self._said_at[-1],
            lags_s=self._lags_s() if turn.mode in (Mode.FOLLOWED, Mode.JOINED) else [],
        )

    def _call_model(self, messages: list[Json]) -> AsyncIterator[str] | Awaitable[str]:
        self._called_at = time.monotonic()
        self._window = [(each["role"], each["content"]) for each in messages[-2:]]
        return self._say_whole() if self._turn.mode == Mode.WHOLE else self._say_pieces()

    async def _say_whole(self) -> str:
        await asyncio.sleep(len(self._turn.pieces) * PIECE_S)
        self._said_at.append(time.monotonic())
        return self._turn.answer

    async def _say_pieces(self) -> AsyncIterator[str]:
        for piece in self._turn.pieces:
            await asyncio.sleep(PIECE_S)
            self._said_at.append(time.monotonic())
            yield piece

    async def _follow(self, backend: Backend) -> None:
        turn = self._turn
        if turn.mode == Mode.JOINED:
            await asyncio.sleep(len(turn.pieces) * PIECE_S / 2)
        events = await backend.events(turn.chat_id, turn.user, str(turn.last_seq))
        async with aclosing(events):
            async for chunk in events:
                self._received.append((time.monotonic(), chunk))
                if LAST_EVENT.search(chunk):
                    return

    def _lags_s(self) -> list[float]:
        """Apply the tab's events as the manual's page does, and find when each piece appeared."""
        turn = self._turn
        answer = turn.answer
        ends = list(accumulate(map(len, turn.pieces)))
        shown = ""
        shown_at: list[float] = []
        for received_at, chunk in self._received:
            for name, data in re.findall(r"event: (\w+)\ndata: (.*)", chunk.decode()):
                shown = _apply(name, json.loads(data), shown)
                if not answer.startswith(shown):
                    raise WrongText(f"The tab of {turn.chat_id} has shown a wrong text.")
            pieces_shown = sum(end <= len(shown) for end in ends)
            shown_at += [received_at] * (pieces_shown - len(shown_at))
        if shown != answer:
            raise WrongText(f"The tab of {turn.chat_id} lacks a part of the answer.")
        return [at - said_at for at, said_at in zip(shown_at, self._said_at, strict=True)]


def _apply(name: str, data: Json, shown: str) -> str:
    """Return the answer's text after an event. The peer and 0.4 have offsets, and no parts."""
    if name == "text":
        return f"{shown[: data.get('offset')]}{data['text']}"
    message = data["messages"][-1] if name == "page" else data.get("message")
    if message is None or message["role"] != "assistant":
        return shown
    texts = [each["text"] for each in (message, *message.get("parts", ())) if "text" in each]
    return str(texts[0]) if texts else shown


def _connect(plan: Plan) -> AbstractAsyncContextManager[Backend]:
    # Each side has only its own packages.
    if plan.is_peer:
        import peer

        return peer.connect(plan.urls)
    import recipe

    return recipe.connect(plan.urls)


async def main(plan: Plan) -> None:
    exchanges = [Exchange(turn) for turn in plan.turns]
    async with _connect(plan) as backend, asyncio.TaskGroup() as tasks:
        gc.freeze()  # A real app has no plan for the collector to walk through.
        print(flush=True)
        started_at = time.monotonic()
        for turn, exchange in zip(plan.turns, exchanges, strict=True):
            await asyncio.sleep(started_at + turn.begins_s - time.monotonic())
            tasks.create_task(exchange.play(backend))
    waits = [exchange.waits() for exchange in exchanges]
    print(msgspec.json.encode(waits).decode())


if __name__ == "__main__":
    asyncio.run(main(msgspec.json.decode(sys.stdin.buffer.read(), type=Plan)))
