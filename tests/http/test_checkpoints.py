"""A node that has not rendered a long window goes on from the checkpoint in a client's base."""

import json
import shutil
from base64 import urlsafe_b64decode
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from context_node.service.windows.checkpoints import SEPARATOR, Checkpoint, Checkpoints
from context_windows import formats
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
@pytest.mark.parametrize("format", formats.FORMATS)
async def test_a_client_that_has_the_window_does_not_make_the_node_write_it_again(
    format: str, tmp_path: Path
) -> None:
    async with restarted(tmp_path, format) as (node, held):
        counts = node.node.node.windows.counts
        for _ in range(2):
            await append(node, steps(1))
            patch = await read(node, format, held["base"])
            held = patched(held, patch) | {"base": patch["base"]}

        assert (counts.restores, counts.writes_from_nothing) == (1, 0)
        assert await read(node, format) | {"base": held["base"]} == held
        assert counts.writes_from_nothing == 1, "for the client without a base"


async def test_a_base_with_a_checkpoint_and_without_its_prefixes_gets_the_whole_window(
    tmp_path: Path,
) -> None:
    async with restarted(tmp_path, "anthropic") as (node, held):
        patch = await read(node, "anthropic", "none." + held["base"].partition(SEPARATOR)[2])

        assert patch["keep"] == {} and patched({}, patch) == await read(node, "anthropic")


async def test_a_checkpoint_is_of_no_use_after_a_change_of_the_window(tmp_path: Path) -> None:
    async with restarted(tmp_path, "anthropic") as (node, held):
        assert (await node.api.call("DELETE", "/v1/contexts/c/messages/5")).status == 200

        window = patched(held, await read(node, "anthropic", held["base"]))

        assert not node.node.node.windows.counts.restores
        assert window == await read(node, "anthropic")


async def test_a_checkpoint_of_messages_that_a_disk_has_lost_is_of_no_use(tmp_path: Path) -> None:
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


async def test_a_base_has_no_words_of_a_document(tmp_path: Path) -> None:
    source = {"type": "text", "media_type": "text/plain", "data": "A diagnosis."}
    document = {"type": "document", "title": "Of Ada", "source": source}
    async with served(tmp_path) as node:
        await node.api.call("PUT", "/v1/contexts/c", SETTINGS)
        await append(node, [*steps(40), {"role": "user", "content": [document]}, *steps(40)])
        base = (await read(node, "anthropic", "none"))["base"]

    checkpoint = urlsafe_b64decode(base.partition(SEPARATOR)[2] + "==")
    assert checkpoint and b"Ada" not in checkpoint and b"diagnosis" not in checkpoint


def test_a_checkpoint_is_valid_only_with_its_key_its_release_and_its_origin() -> None:
    checkpoint = Checkpoint(7, b"last", (5, b"a"), (0, b"b"), {}, 0, b"writer")
    base = "none" + (Checkpoints(lambda: (b"old",), "1").signed(checkpoint, "c") or b"").decode()
    rotated = Checkpoints(lambda: (b"new", b"old"), "1")

    assert rotated.verified(base, "c") == checkpoint
    assert rotated.verified(base, "other") is None
    assert rotated.verified(base[:-4] + "AAAA", "c") is None
    assert Checkpoints(lambda: (b"new",), "1").verified(base, "c") is None
    assert Checkpoints(lambda: (b"old",), "2").verified(base, "c") is None


def test_without_a_key_or_room_there_is_no_checkpoint() -> None:
    def full_disk() -> tuple[bytes, ...]:
        raise OSError

    small, large = (Checkpoint(7, b"", (5, b""), (0, b""), {}, 0, bytes(n)) for n in (9, 3_000))
    assert Checkpoints(full_disk, "1").signed(small, "c") is None
    assert Checkpoints(lambda: (b"key",), "1").signed(large, "c") is None
