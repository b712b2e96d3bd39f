"""Reads the items of OpenAI's Responses API, which appear in the logs of Codex and Open WebUI."""

from typing import Any

from context_windows.formats.dialects.openai import arguments_value
from context_windows.messages.shapes import compact, string_or_empty
from context_windows.readers.transcripts import Transcript, objects

CALLS = ("function_call", "custom_tool_call", "local_shell_call", "tool_search_call")
RESULTS = ("function_call_output", "custom_tool_call_output", "tool_search_output")


def add_to_answer(transcript: Transcript, item: dict[str, Any]) -> None:
    """Add an item that the model produced to the transcript: a tool call, reasoning or a
    message."""
    if (kind := item.get("type")) in CALLS:
        given = item.get("input", item.get("action"))
        arguments = arguments_value(item["arguments"]) if "arguments" in item else given
        name = string_or_empty(item.get("name")) or kind.removesuffix("_call")
        transcript.add_call(name, arguments, string_or_empty(item.get("call_id")))
    elif kind == "reasoning":
        found = texts(transcript, item.get("content") or item.get("summary"))
        transcript.add_text("assistant", "\n\n".join(found), "reasoning")
        encrypted_blocks = 1 if item.get("encrypted_content") else 0
        transcript.left_out["blocks of encrypted reasoning"] += encrypted_blocks
    else:
        transcript.add_text("assistant", "\n".join(texts(transcript, item.get("content"))))


def output(transcript: Transcript, item: dict[str, Any]) -> str:
    """Return the output of a tool result item as text. Structured output is serialized as JSON."""
    value = item.get("output", item.get("tools"))
    blocks = objects(value)
    if blocks and all(str(block.get("type")).startswith("input_") for block in blocks):
        return "\n".join(texts(transcript, value))
    return value if isinstance(value, str) else compact(value)


def texts(transcript: Transcript, content: Any) -> list[str]:
    """Return the text of each content block. An image becomes a placeholder, and unknown blocks are
    counted in the transcript's `left_out`."""
    found = [content] if isinstance(content, str) else []
    for block in objects(content):
        if "text" in block:
            found.append(string_or_empty(block["text"]))
        elif block.get("type") == "input_image":
            found.append(transcript.missing_file("image"))
        else:
            transcript.left_out[f"blocks of the type {block.get('type')}"] += 1
    return found
