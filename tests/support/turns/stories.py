"""Plays a short story about turns against one node, over HTTP and in virtual time."""

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

from support.api.memory_http import MemoryHttp
from support.machine.tokenizers import preload
from support.machine.virtual_time import InlineWorker, run_virtually
from support.nodes.in_process import NodeLife, options
from support.turns.outputs import Json, OpenAi

MODEL = OpenAi("answer")


class Chat:
    """A question's text is also its id and, by default, its worker's token."""

    def __init__(self, http: MemoryHttp, node: NodeLife, id: str = "c") -> None:
        self.http, self.node, self.id = http, node, id

    async def call(self, method: str, path: str, key: str | None = None, **body: Any) -> Any:
        status, told = await self.http.send(
            method, f"/v1/contexts/{self.id}{path}", body or None, key
        )
        assert status < 300 or status == 409, told
        return told

    async def ask(self, text: str, **fields: Any) -> Any:
        message = {"id": text, "role": "user", "content": text}
        return await self.call(
            "POST", "/turns?create=true", message=message, **{"token": text} | fields
        )

    async def write(self, token: str, messages: list[Json] | None = None, **fields: Any) -> Any:
        return await self.call("POST", f"/turns/{token}/messages", messages=messages, **fields)

    async def talk(self, text: str, answer: str, **fields: Any) -> None:
        await self.write((await self.ask(text, **fields))["token"], MODEL.answer(answer))

    async def page(self) -> list[str]:
        """Each text, and each ending other than `completed`."""
        lines = []
        for message in (await self.call("GET", "/messages"))["messages"]:
            lines += [part["text"] for part in message["parts"] if part.get("text")]
            ending = message["metadata"].get("ending", "completed")
            lines += [f"[{ending}]"] * (ending != "completed")
        return lines


def in_virtual_time(story: Callable[[Chat], Awaitable[None]]) -> Callable[[Path], None]:
    async def play(folder: Path) -> None:
        node = await NodeLife(options(folder, shards=1), _now_ms, make_worker=InlineWorker).start()
        try:
            await story(Chat(MemoryHttp(node.service), node))
        finally:
            await node.kill()

    def test(tmp_path: Path) -> None:
        preload()
        run_virtually(play(tmp_path))

    return test


def _now_ms() -> int:
    return 1_700_000_000_000 + int(asyncio.get_running_loop().time() * 1000)
