"""The most common request, an append with its window, is short enough to follow in the source."""

import sys
import threading
from pathlib import Path
from types import FrameType

from support.nodes.running_nodes import BY_HAND, run
from support.nodes.served_nodes import Served, served

FILES_MAX = 62
WARM_UP_STEPS = 20


def test_an_append_with_its_window_passes_through_few_files(tmp_path: Path) -> None:
    files: set[str] = set()

    def note_file(frame: FrameType, event: str, _: object) -> None:
        if event == "call" and "/context_node/" in frame.f_code.co_filename:
            files.add(frame.f_code.co_filename.rpartition("/context_node/")[2])

    async def trace() -> None:
        async with served(tmp_path, maintenance=BY_HAND) as node:
            await node.chat("c", model="gpt-5.2", token_budget=8_000)
            base = "none"
            for number in range(WARM_UP_STEPS + 1):
                files.clear()
                base = await step(node, number, base)
            passed.extend(sorted(files))

    passed: list[str] = []
    threading.setprofile(note_file)
    sys.setprofile(note_file)
    try:
        run(trace())
    finally:
        sys.setprofile(None)
        threading.setprofile(None)
    assert 0 < len(passed) <= FILES_MAX, "\n".join([f"{len(passed)} files:", *passed])


async def step(node: Served, number: int, base: str) -> str:
    """Append a message and get the patch of the window, as the clients do. Returns the new base."""
    message = {"role": "assistant" if number % 2 else "user", "content": f"Message {number}. " * 5}
    body = {"message": message, "window": {"format": "openai", "base": base}}
    key = {"Idempotency-Key": f"k{number}"}
    response = await node.api.call("POST", "/v1/contexts/c/messages?format=openai", body, key)
    return str(response.json["window"]["base"])
