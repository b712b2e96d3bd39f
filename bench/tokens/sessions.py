"""Compares the store's counts with Claude's bills in two real coding sessions.

    make bench NAME=tokens ARGS=sessions DATA=PATH

PATH is a checkout of the GitHub repository badlogic/pi-mono; the figures in the docs are from its
commit 83378aad. The sessions lack their system prompt and tools, so each step is compared: what was
added between two requests, and by how much the bill grew. Steps with thinking or images are left
out.
"""

import argparse
import json
import statistics
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from context_windows import tokens
from context_windows.models.catalog import model_profile
from context_windows.window.items import MESSAGE_OVERHEAD_TOKENS

Json = dict[str, Any]


def steps(path: Path) -> Iterator[tuple[str, list[Json], int]]:
    """The model of a request, the messages that are new in it, and the growth of the bill."""
    before = 0
    added: list[Json] = []
    for line in path.read_text("utf-8").splitlines():
        message = json.loads(line).get("message")
        if message is None:  # a compaction, or a change of the model
            before = 0
            continue
        if message["role"] == "assistant":
            billed = sum(message["usage"][name] for name in ("input", "cacheRead", "cacheWrite"))
            if 0 < before < billed:
                yield message["model"], added, billed - before
            before, added = billed if message["stopReason"] in ("toolUse", "stop") else 0, []
        added.append(message)


def as_blocks(message: Json) -> list[Json] | None:
    """The content as Claude gets it. None if it has more than text and calls."""
    content = message.get("content")
    if not isinstance(content, list) or any(each["type"] not in _KNOWN for each in content):
        return None
    if message["role"] == "toolResult":
        return [{"type": "tool_result", "tool_use_id": message["toolCallId"], "content": content}]
    return [
        {"type": "tool_use", "id": each["id"], "name": each["name"], "input": each["arguments"]}
        if each["type"] == "toolCall"
        else each
        for each in content
    ]


_KNOWN = ("text", "toolCall")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--data", type=Path, required=True, help="make passes DATA")
    paths = sorted(
        (parser.parse_args().data / "packages/coding-agent/test/fixtures").glob("*.jsonl")
    )
    pairs = []
    for model, added, billed in (step for path in paths for step in steps(path)):
        messages = [blocks for message in added if (blocks := as_blocks(message)) is not None]
        if len(messages) == len(added):
            tokenizer = model_profile(model).tokenizer
            costs = [sum(tokens.count_parts(tokenizer, blocks, model)) for blocks in messages]
            pairs.append((sum(costs) + MESSAGE_OVERHEAD_TOKENS * len(costs), billed))
    if not pairs:
        parser.error("Give a checkout of the GitHub repository badlogic/pi-mono as DATA=PATH.")
    counted, billed = map(sum, zip(*pairs, strict=True))
    shares = statistics.quantiles([count / bill for count, bill in pairs], n=20)
    print(f"{len(pairs)} steps: {counted:,} counted, {billed:,} billed: {counted / billed:.2f}")
    print(f"steps: median {shares[9]:.2f}, 90 % from {shares[0]:.2f} to {shares[-1]:.2f}")


if __name__ == "__main__":
    main()
