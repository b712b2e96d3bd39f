"""The chats of a user on a node with several shards, for the tests of memory across chats."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from support.api.http_api import Api
from support.nodes.in_process import NodeLife, http_api, life


class Chats:
    def __init__(self, node: NodeLife, api: Api) -> None:
        self.node, self.api = node, api

    async def call(self, method: str, path: str, body: Any = None) -> Any:
        response = await self.api.call(method, f"/v1/contexts/{path}", body)
        assert response.status < 300, response.body
        return response.json if response.body else None

    async def open(self, name: str, *texts: str, recall: Any = None, **metadata: Any) -> None:
        policy = {"strategy": "last_n", **({"recall": recall} if recall else {})}
        body = {"token_budget": 1_000, "policy": policy, "metadata": {"user": "ana", **metadata}}
        await self.call("PUT", name, body)
        for text in texts:
            await self.say(name, text)

    async def say(self, name: str, text: str, /, role: str = "user", **more: Any) -> Any:
        message = {"role": role, "content": text, **more}
        return await self.call("POST", f"{name}/messages", {"message": message})

    async def window(self, name: str, query: str = "") -> str:
        messages = (await self.call("GET", f"{name}/context{query}"))["messages"]
        return "\n".join(each["parts"][0].get("text", "") for each in messages)


@asynccontextmanager
async def served(folder: Path, **options: Any) -> AsyncIterator[Chats]:
    node = await life(folder, shards=3, recall_timeout_ms=60_000).start()
    try:
        async with http_api(node.service, **options) as api:
            yield Chats(node, api)
    finally:
        await node.stop()
