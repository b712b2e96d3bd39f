"""A node in the test's process with its HTTP API, and a clock that the test moves."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from context_node.security.api_keys import KeyRing
from support.nodes.http_api import Api, http_api
from support.nodes.running_nodes import Clock, NodeLife, life, list_ids


@dataclass
class Served:
    node: NodeLife
    api: Api
    clock: Clock

    @property
    def url(self) -> str:
        return self.api.server.url

    async def ask(self, method: str, path: str, body: Any = None) -> Any:
        """The JSON of a successful request to a path below /v1."""
        response = await self.api.call(method, f"/v1{path}", body)
        assert response.status < 300, response.body
        return response.json if response.body else None

    async def chat(self, context_id: str, *texts: str, **settings: Any) -> None:
        await self.ask("PUT", f"/contexts/{context_id}", settings)
        for text in texts:
            message = {"role": "user", "content": text}
            await self.ask("POST", f"/contexts/{context_id}/messages", {"message": message})

    async def fork(self, source_id: str, **body: Any) -> str:
        return str((await self.ask("POST", f"/contexts/{source_id}/fork", body))["id"])

    async def purge(self, context_id: str) -> None:
        await self.ask("DELETE", f"/contexts/{context_id}?purge=true")

    async def ids(self) -> set[str]:
        return set(await list_ids(self.node.service, status="any"))


@asynccontextmanager
async def served(
    path: Path, clock: Clock | None = None, keyring: KeyRing | None = None, **options: Any
) -> AsyncIterator[Served]:
    node = life(path, **options)
    node.clock = clock = clock or Clock()
    await node.start()
    try:
        keys = {"keyring": keyring} if keyring else {}
        async with http_api(node.service, overview=node.node.overview, **keys) as api:
            yield Served(node, api, clock)
    finally:
        await node.stop()
