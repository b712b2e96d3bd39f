"""Reads the items of OpenAI's Responses API, which appear in the logs of Codex and Open WebUI."""

from typing import Any

from context_windows.formats.dialects.openai import arguments_value
from context_windows.messages.media import GENERATED_IMAGE, MEDIA_TYPES
from context_windows.messages.shapes import compact, string_or_empty
from context_windows.readers.attachments import Content, file_in_base64, inline_file, with_notes
from context_windows.readers.transcripts import Transcript, objects

CALLS = ("function_call", "custom_tool_call", "local_shell_call", "tool_search_call")
OUTPUTS = (*CALLS, "reasoning", GENERATED_IMAGE)
"""The items that only a model writes."""
RESULTS = ("function_call_output", "custom_tool_call_output", "tool_search_output")


def add_to_answer(transcript: Transcript, item: dict[str, Any]) -> None:
    """Add an item that the model produced to the transcript: a tool call, reasoning, an image or
    a message."""
    if (kind := item.get("type")) in CALLS:
        given = item.get("input", item.get("action"))
        arguments = arguments_value(item["arguments"]) if "arguments" in item else given
        name = string_or_empty(item.get("name")) or kind.removesuffix("_call")
        transcript.add_call(name, arguments, string_or_empty(item.get("call_id")))
    elif kind == "reasoning":
        found = content(transcript, item.get("content") or item.get("summary"))
        transcript.add_text("assistant", with_notes(found, "\n\n"), "reasoning")
        encrypted_blocks = 1 if item.get("encrypted_content") else 0
        transcript.left_out["blocks of encrypted reasoning"] += encrypted_blocks
    elif kind == GENERATED_IMAGE:
        image = file_in_base64("an image", "image/png", item.get("result"))
        transcript.add_content("assistant", [image])
    else:
        transcript.add_content("assistant", content(transcript, item.get("content")))


def output(transcript: Transcript, item: dict[str, Any]) -> Content:
    """Return the output of a tool result item. Structured output is serialized as JSON."""
    value = item.get("output", item.get("tools"))
    blocks = objects(value)
    if blocks and all(str(block.get("type")).startswith("input_") for block in blocks):
        return content(transcript, value)
    return [value if isinstance(value, str) else compact(value)]


def content(transcript: Transcript, given: Any) -> Content:
    """Return the text or file of each content block. Unknown blocks are counted in the transcript's
    `left_out`."""
    found: Content = [given] if isinstance(given, str) else []
    for block in objects(given):
        if "text" in block:
            found.append(string_or_empty(block["text"]))
        elif media_type := MEDIA_TYPES.get(string_or_empty(block.get("type"))):
            found.append(inline_file(media_type.kind, block))
        else:
            transcript.left_out[f"blocks of the type {block.get('type')}"] += 1
    return found
