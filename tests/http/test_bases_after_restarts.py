"""A node that has not rendered a long window still sends a correct patch for a client's base."""

import json
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from support.contexts.rendered_windows import patched
from support.nodes.in_process import Served, served

Json = dict[str, Any]

TOOLS = [{"name": "look", "description": "Looks. " * 200, "input_schema": {"type": "object"}}]
SETTINGS = {"token_budget": 500_000, "instructions": "Be brief.", "tools": TOOLS}


def steps(count: int, said: str = "Where is my bag?") -> list[Json]:
    """All calls have the same id, so some formats number them through the whole window."""
    call = {"id": "call_0", "type": "function", "function": {"name": "look", "arguments": "{}"}}
    return count * [
        {"role": "user", "content": said},
        {"role": "assistant", "content": None, "tool_calls": [call]},
        {"role": "tool", "tool_call_id": "call_0", "content": "On belt four. " * 200},
        {"role": "assistant", "content": "It is on the belt."},
    ]


async def append(node: Served, messages: list[Json], id: str = "c") -> None:
    response = await node.api.call("POST", f"/v1/contexts/{id}/messages", {"messages": messages})
    assert response.status == 201, response.json


async def read(node: Served, format: str, base: str | None = None, id: str = "c") -> Json:
    query = f"format={format}" + ("" if base is None else f"&base={base}")
    window: Json = (await node.api.get(f"/v1/contexts/{id}/context?{query}")).json
    return window


@asynccontextmanager
async def restarted(folder: Path, format: str) -> AsyncIterator[tuple[Served, Json]]:
    """A node with a long chat, and the window that a client read before the node's restart."""
    async with served(folder) as node:
        await node.api.call("PUT", "/v1/contexts/c", SETTINGS)
        await append(node, steps(40))
        held = await read(node, format, "none")
    async with served(folder) as node:
        yield node, held


@pytest.mark.sampled
async def test_a_client_keeps_its_window_through_a_restart(tmp_path: Path) -> None:
    async with restarted(tmp_path, "anthropic") as (node, held):
        await append(node, steps(1))

        patch = await read(node, "anthropic", held["base"])

        assert patch["keep"]["messages"] > 150 and patch["keep"]["tools"]
        assert patched(held, patch) == await read(node, "anthropic")


@pytest.mark.slow
async def test_a_patch_replaces_messages_that_a_disk_has_lost(tmp_path: Path) -> None:
    async with restarted(tmp_path / "now", "openai"):
        pass
    shutil.copytree(tmp_path / "now", tmp_path / "snapshot")
    async with served(tmp_path / "now") as node:
        await append(node, steps(40, "Lost."))
        held = await read(node, "openai", "none")
    async with served(tmp_path / "snapshot") as node:
        await append(node, steps(41, "Said again."))

        window = patched(held, await read(node, "openai", held["base"]))

        assert "Lost." not in json.dumps(window) and window == await read(node, "openai")
