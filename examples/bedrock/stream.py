"""Streams an answer from Amazon Bedrock into `respond`, and stores its whole response.

    chat.respond(question, ask_bedrock, format="bedrock", run_tool=run_tool)

boto3 does not put the events of a stream together, so this file does.
"""

import contextlib
import json
from collections.abc import Iterator
from typing import Any

import boto3

from contextstore import Window

Json = dict[str, Any]

bedrock = boto3.client("bedrock-runtime")


def ask_bedrock(window: Window) -> Iterator[str | Json]:
    """Yield the text as it arrives, and then the response that `converse` would have returned."""
    response: Json = {}
    blocks: dict[int, Json] = {}
    events = bedrock.converse_stream(modelId="us.amazon.nova-pro-v1:0", **window.request)["stream"]
    for event in events:
        (body,) = event.values()
        if piece := body.get("start") or body.get("delta"):
            yield piece.get("text", "")
            extend(blocks.setdefault(body["contentBlockIndex"], {}), piece)
        elif "messageStop" in event or "metadata" in event:
            response |= body
    content = [whole(block) for block in blocks.values()]
    yield response | {"output": {"message": {"role": "assistant", "content": content}}}


def extend(block: Json, piece: Json) -> None:
    """Add the start or a delta of a content block to what has arrived of that block."""
    for name, value in piece.items():
        if name == "citation":
            block.setdefault("citations", []).append(value)
        elif name == "toolResult" and isinstance(value, list):  # of a tool that Bedrock runs
            block[name].setdefault("content", []).extend(value)
        elif isinstance(value, dict):
            extend(block.setdefault(name, {}), value)
        else:
            block[name] = block[name] + value if name in block else value


def whole(block: Json) -> Json:
    """Return a finished block in the shape that it has outside a stream."""
    if "toolUse" in block:
        with contextlib.suppress(ValueError):  # The node judges arguments that are no JSON.
            block["toolUse"]["input"] = json.loads(block["toolUse"].get("input") or "{}")
    elif "citations" in block:
        content = [{"text": block.pop("text", "")}]
        return {"citationsContent": {"content": content, **block}}
    elif (thought := block.get("reasoningContent")) and "redactedContent" not in thought:
        return {"reasoningContent": {"reasoningText": {"text": "", **thought}}}
    return block
