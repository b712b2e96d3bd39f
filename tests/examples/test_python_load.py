"""The example chat in Python holds 2,000 turns, while tabs close, users stop and it restarts."""

import asyncio
import json
import os
import random
import signal
import time
from collections import Counter
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any
from uuid import uuid4

import aiohttp
import pytest
from aiohttp import web

from contextstore import Store
from support.clients.web_apps import EXAMPLE, both_workers, serving
from support.machine.ports import free_port
from support.machine.waiting import wait_until
from support.nodes.processes import running_node

USERS, CHATS, TURNS = 20, 200, 10
"""Users at a time, chats in all, and turns in each chat."""
RETRIES_MAX = 10_000
WORDS = [f"word{number} " for number in range(6)]
RESTARTS = {300: signal.SIGTERM, 600: signal.SIGKILL}
"""After so many turns. Most turns come later, so that the last workers have time to leak."""


class App:
    """The example in a uvicorn of two workers."""

    def __init__(self, **environment: str) -> None:
        self.port = free_port()
        self._environment, self._life = environment, ExitStack()

    def start(self) -> None:
        folders = EXAMPLE, Path(__file__).with_name("web")
        run = serving("uvicorn", "probed:app", self.port, *folders, **self._environment)
        self.server = self._life.enter_context(run)

    def restart(self, number: signal.Signals) -> None:
        if number == signal.SIGTERM:
            assert self.server.stop() == 0
        self.kill()
        self.start()

    def kill(self) -> None:
        self._life.close()

    def resources(self) -> list[dict[str, Any]]:
        with both_workers(self.port) as workers:
            return [{**each.get("/process").json(), "pid": 0} for each in workers]


class Crowd:
    """The users, and their model."""

    def __init__(self, app: App, seed: int) -> None:
        self._app, self._random = app, random.Random(seed)
        self._chats = iter(range(CHATS))
        self._turns = self._retries = 0

    async def run(self, model_port: int) -> None:
        model = web.Application()
        model.router.add_post("/chat/completions", self._speak)
        runner = web.AppRunner(model, access_log=None)
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", model_port).start()
        url, connector = f"http://127.0.0.1:{self._app.port}", aiohttp.TCPConnector(limit=0)
        async with (
            aiohttp.ClientSession(url, connector=connector, cookies={"user": "ada"}) as http,
            asyncio.TaskGroup() as users,
        ):
            for _ in range(USERS):
                users.create_task(self._chat(http))
        await runner.cleanup()

    async def _chat(self, http: aiohttp.ClientSession) -> None:
        for chat in self._chats:
            for turn in range(TURNS):
                # A user stays for the last answer, so the model is not needed after the last user.
                stays = turn == TURNS - 1 or self._random.random() < 0.5
                while not await self._take_turn(http, f"/chats/c{chat}", f"q{turn}", stays):
                    self._retries += 1
                    assert self._retries < RETRIES_MAX, "the app has not come back"
                    await asyncio.sleep(0.5)
                self._turns += 1
                if self._turns in RESTARTS:
                    await asyncio.to_thread(self._app.restart, RESTARTS[self._turns])

    async def _take_turn(
        self, http: aiohttp.ClientSession, path: str, id: str, stays: bool
    ) -> bool:
        """Return False if the app was unreachable. A page then sends its question again."""
        try:
            question = {"id": id, "role": "user", "parts": [{"type": "text", "text": id}]}
            await http.post(path, json={"message": question}, raise_for_status=True)
            async with http.get(f"{path}/live", raise_for_status=True) as events:
                if self._random.random() < 0.15:
                    await asyncio.sleep(self._random.uniform(0, 0.3))
                    await http.delete(f"{path}/live", raise_for_status=True)
                with suppress(TimeoutError):
                    async with asyncio.timeout(None if stays else self._random.uniform(0, 0.4)):
                        async for line in events.content:
                            if line.startswith((b'data: {"turn"', b'data: {"messages"')):
                                turn = json.loads(line[6:])["turn"]
                                if turn["state"] not in ("waiting", "running"):
                                    return True
                        return False
        except aiohttp.ClientError:
            return False
        return True

    async def _speak(self, request: web.Request) -> web.StreamResponse:
        response = web.StreamResponse(headers={"Content-Type": "text/event-stream"})
        deltas: list[dict[str, Any]] = [{"content": word} for word in WORDS]
        if self._random.random() < 0.15:
            function = {"name": "track", "arguments": '{"order": "A-17"}'}
            deltas = [{"tool_calls": [{"index": 0, "id": uuid4().hex, "function": function}]}]
        with suppress(ConnectionError):
            await request.read()
            await response.prepare(request)
            for delta in [*deltas, {}]:
                await asyncio.sleep(0.05)
                choice = {"index": 0, "delta": delta, "finish_reason": None if delta else "stop"}
                await response.write(f"data: {json.dumps({'choices': [choice]})}\n\n".encode())
        return response


def endings_of(store: Store, chat_id: str) -> list[str]:
    """Check a chat's messages on all branches, and return how its answers have ended."""
    messages = list(store.context(chat_id).history(branch="all"))
    questions = [each["id"] for each in messages if each["role"] == "user"]
    assert questions == [f"q{turn}" for turn in range(TURNS)]
    assert not any(each.get("open") for each in messages), messages
    last_of_turns = {each["metadata"]["turn"]: each for each in messages if each["role"] != "user"}
    endings, answered = [], set()
    for first, message in last_of_turns.items():
        ending = message["metadata"].get("ending")
        assert ending, messages
        text = "".join(part.get("text", "") for part in message["parts"])
        assert ending != "completed" or text == "".join(WORDS), message
        last = message["metadata"].get("joined", first)
        answered.update(questions[questions.index(first) : questions.index(last) + 1])
        endings.append(ending)
    assert answered == set(questions), messages
    return endings


@pytest.mark.slow
@pytest.mark.full
@pytest.mark.crash
@pytest.mark.timeout(1200)
def test_every_answer_gets_an_ending_and_nothing_is_left(tmp_path: Path) -> None:
    seed, model_port = int(os.environ.get("TEST_SEED", time.time())), free_port()
    print(f"TEST_SEED={seed}")
    model = {"OPENAI_BASE_URL": f"http://127.0.0.1:{model_port}", "OPENAI_API_KEY": "none"}
    with running_node(tmp_path) as node, Store(node.url) as store, ExitStack() as stack:
        app = App(CONTEXTSTORE_URL=node.url, **model)
        stack.callback(app.kill)
        app.start()
        idle = app.resources()

        asyncio.run(Crowd(app, seed).run(model_port))

        with suppress(AssertionError):  # The next line shows what is left.
            wait_until(lambda: app.resources() == idle, "idle workers", 40, every_s=1)
        assert app.resources() == idle
        endings = Counter(each for n in range(CHATS) for each in endings_of(store, f"c{n}"))
        print(endings)
        assert set(endings) <= {"completed", "stopped", "abandoned"}
        assert endings["stopped"] > 20 and endings["abandoned"] <= 2 * USERS
        assert not store.list_page(turn=["waiting", "running", "paused"]).contexts
        for log in "".join(app.server.errors), "".join(node.errors):
            assert "Traceback" not in log and " died" not in log, log[-10_000:]
