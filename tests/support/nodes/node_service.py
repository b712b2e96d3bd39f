"""Runs a real node behind an HTTP server, in the test's process."""

import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

from support.nodes.http_api import Api, http_api
from support.nodes.running_nodes import SHARDS, life


@asynccontextmanager
async def node_api(data_dir: Path, *, shards: int = SHARDS, **options: Any) -> AsyncIterator[Api]:
    """Run a node with an HTTP server on a free port. A fatal error of the node fails the test."""
    node = life(data_dir, shards=shards)
    node.clock = lambda: time.time_ns() // 10**6
    await node.start()
    try:
        async with http_api(node.service, **options) as api:
            yield api
    finally:
        await node.stop()


def text(words: str, role: str = "user", **fields: Any) -> dict[str, Any]:
    """A message with one text part."""
    return {"role": role, "parts": [{"type": "text", "text": words}], **fields}


async def appended(api: Api, context_id: str, count: int) -> None:
    """Append `count` short messages to a context, which may be new."""
    for start in range(0, count, 100):
        batch = [
            text(f"message {number}") for number in range(start + 1, min(count, start + 100) + 1)
        ]
        response = await api.call(
            "POST", f"/v1/contexts/{context_id}/messages?create=true", {"messages": batch}
        )
        assert response.status == 201, response.body
