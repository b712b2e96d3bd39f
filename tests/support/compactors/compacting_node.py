"""A node with its compactors behind an HTTP server, in the test's process."""

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from context_node.base.config.settings import CompactorOptions
from context_node.jobs.summaries.runner import Compactors
from context_node.server.node import Node
from support.api.http_api import Api
from support.nodes.in_process import NodeLife, http_api, now_ms, running


@dataclass
class CompactingNode:
    """The parts that tests look at."""

    api: Api
    node: Node
    compactors: Compactors

    async def policy(self, strategy: str, config: dict[str, Any], name: str = "p") -> None:
        """Create or change a named policy."""
        response = await self.api.call(
            "PUT", f"/v1/policies/{name}", {"strategy": strategy, "config": config}
        )
        assert response.status == 200, response.body

    async def delete_policy(self, context_id: str) -> None:
        """Delete the policy, and wait until this context shows it."""
        assert (await self.api.call("DELETE", "/v1/policies/p")).status == 204
        while True:
            if "deleted" in (await self.shown(context_id))["policy"]:
                return
            await asyncio.sleep(0.01)

    async def context(self, context_id: str, token_budget: int = 1000, policy: str = "p") -> None:
        body = {"token_budget": token_budget, "policy": {"ref": policy}}
        response = await self.api.call("PUT", f"/v1/contexts/{context_id}", body)
        assert response.status == 201, response.body

    async def talk(self, context_id: str, turns: int, words: int = 20, word: str = "word") -> None:
        """Append turns of a question and its answer, each of about `words` tokens."""
        for _ in range(turns):
            for role in ("user", "assistant"):
                text = f" {word}" * words
                message = {"role": role, "parts": [{"type": "text", "text": text}]}
                response = await self.api.call(
                    "POST", f"/v1/contexts/{context_id}/messages", {"message": message}
                )
                assert response.status == 201, response.body

    async def window(self, context_id: str) -> Any:
        return (await self.api.get(f"/v1/contexts/{context_id}/context")).json

    async def shown(self, context_id: str) -> Any:
        """The context's view."""
        return (await self.api.get(f"/v1/contexts/{context_id}")).json

    async def summaries(self, context_id: str) -> list[Any]:
        """The summaries in the window."""
        window = await self.window(context_id)
        return [message for message in window["messages"] if "covers" in message]

    async def summarised(self, context_id: str) -> Any:
        """The first summary, as soon as there is one."""
        while True:
            if found := await self.summaries(context_id):
                return found[0]
            await asyncio.sleep(0.01)

    async def failed(self, context_id: str, failures: int = 1) -> Any:
        """What the context shows of its compactor after this number of failures."""
        while True:
            compaction = (await self.shown(context_id)).get("compaction")
            if compaction is not None and compaction["failures"] >= failures:
                return compaction
            await asyncio.sleep(0.01)


@asynccontextmanager
async def compacting_node(
    data_dir: Path,
    keys_dir: Path | None = None,
    *,
    backoff_s: float = 0.02,
    tenant_of: Callable[[str], str] = lambda _: "",
) -> AsyncIterator[CompactingNode]:
    """Run a node until the test ends. A fatal error of the node fails the test."""
    options = CompactorOptions(keys_dir, backoff_s=backoff_s)
    async with (
        running(data_dir, now_ms, compactors=options) as node,
        compacting(node, tenant_of) as compactors,
        http_api(node.service) as api,
    ):
        yield CompactingNode(api, node.node, compactors)


@asynccontextmanager
async def compacting(
    node: NodeLife, tenant_of: Callable[[str], str] = lambda _: ""
) -> AsyncIterator[Compactors]:
    """Run the compactors of a running node, as `server/process.py` does."""
    compactors = Compactors(
        node.node.runs,
        node.service.compactions.compact,
        node.service.files.with_files,
        node.options.compactors,
        now_ms=node.clock,
        jitter=lambda: 0.5,
        tenant_of=tenant_of,
    )
    task = asyncio.create_task(compactors.run())
    try:
        yield compactors
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
