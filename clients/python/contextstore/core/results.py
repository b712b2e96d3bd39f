"""Turns what `run_tool` returns or raises into the message with its result.

Source of MCP's shapes: https://modelcontextprotocol.io/specification/2025-11-25/server/tools
"""

import json
import re
import reprlib
from collections.abc import Iterator, Mapping, Sequence, Set, ValuesView
from contextlib import suppress
from itertools import islice
from typing import Any

from contextstore.core.exchange import logger
from contextstore.core.lazy_results import ITEMS_MAX, read
from contextstore.core.messages import JsonObject, json_value
from contextstore.core.responses import ToolCall

_ONLY_OF_MCP = frozenset({"isError", "structuredContent", "structured_content", "_meta"})
_ALSO_OF_MCP = frozenset({"content", "is_error", "resultType"})
_BLOCK_FIELDS = {
    "text": "text",
    "image": "data",
    "audio": "data",
    "resource": "resource",
    "resource_link": "uri",
}
"""By the type of each of MCP's content blocks, a field that it must have."""
_FOR_THE_APP = "_meta", "meta", "annotations", "icons"
_ADDRESS = re.compile(" at 0x[0-9a-fA-F]+(?=[>;,])")


def result_message(call: ToolCall, output: Any) -> JsonObject:
    """Return the message for a tool's output. Of an MCP result, the model gets no `_meta`."""
    is_error = False
    if (mcp := _mcp_result(output)) is not None:
        output, is_error = _mcp_content(mcp), bool(mcp.get("isError") or mcp.get("is_error"))
    else:
        output = as_text(output)
    if is_error or not isinstance(output, str):
        return _message(call, output, is_error)
    return {"role": "tool", "tool_call_id": call.id, "content": output}


def error_message(call: ToolCall, text: str) -> JsonObject:
    return _message(call, text, is_error=True)


def as_text(output: Any) -> str:
    """The tool has run, so a value that JSON lacks, such as a `Decimal`, must not fail the turn."""
    if isinstance(output, str):
        return output
    # It may have a cycle, or keys that are no strings.
    with suppress(TypeError, ValueError, RecursionError):
        return json.dumps(output, default=_as_json, ensure_ascii=False, separators=(",", ":"))
    with suppress(RecursionError):
        return _ADDRESS.sub("", str(output))
    return _ADDRESS.sub("", reprlib.repr(output))  # It has "..." for the deeper levels.


def _as_json(value: Any) -> Any:
    with suppress(TypeError):
        return json_value(value)
    if isinstance(value, Iterator):
        return read(value)
    if isinstance(value, Sequence | Set | ValuesView):
        return [*islice(value, ITEMS_MAX)]
    if _is_readable(value):
        return str(value)
    logger.error("A tool has returned a %s, which is no JSON and has no text.", type(value))
    return f"[A value of the type {type(value).__name__} cannot be shown.]"


def _is_readable(value: Any) -> bool:
    """Whether its text is more than a description such as `<Order object at 0x7f3a>`."""
    text = str(value)
    is_description = text.startswith("<") and text == repr(value)
    return not (is_description or _ADDRESS.search(text))


def _message(call: ToolCall, output: Any, is_error: bool) -> JsonObject:
    part = {"type": "tool_result", "tool_call_id": call.id, "output": output}
    return {"role": "tool", "parts": [{**part, "is_error": True} if is_error else part]}


def _mcp_result(output: Any) -> JsonObject | None:
    """Return the fields of a `CallToolResult` of `mcp` or `fastmcp`, or of the same as a dict.
    Returns None for any other value, because an app's own data must lose no field."""
    fields = _fields(output)
    if not isinstance(fields.get("content"), list):
        return None
    blocks = [*map(_fields, fields["content"])]
    if fields.keys() & _ONLY_OF_MCP:
        is_mcp = all(isinstance(block.get("type"), str) for block in blocks)
    else:  # A server may leave out all fields but the content.
        is_mcp = bool(blocks) and fields.keys() <= _ALSO_OF_MCP and all(map(_is_block, blocks))
    return {**fields, "content": blocks} if is_mcp else None


def _is_block(block: JsonObject) -> bool:
    return _BLOCK_FIELDS.get(str(block.get("type"))) in block


def _mcp_content(result: JsonObject) -> str | list[JsonObject]:
    """Return a text, or blocks if there are media."""
    blocks = [block for block in map(_mcp_block, result["content"]) if block.get("text") != ""]
    structured = result.get("structuredContent", result.get("structured_content"))
    texts = [block["text"] for block in blocks if block["type"] == "text"]
    if structured is not None and not _repeats(texts, structured):
        blocks.append({"type": "text", "text": as_text(structured)})
    if all(block["type"] == "text" for block in blocks):
        return "\n".join(block["text"] for block in blocks)
    return blocks


def _repeats(texts: list[str], structured: Any) -> bool:
    """Whether the texts have all of the structured content. A server wraps a value that is no
    object as `result`, and gives each item of a list its own text."""
    if any(_says(text, structured) for text in texts):
        return True
    if not (isinstance(structured, dict) and structured.keys() == {"result"}):
        return False
    value = structured["result"]
    is_list = isinstance(value, list) and 0 < len(value) == len(texts)
    return _repeats(texts, value) or (is_list and all(map(_says, texts, value, strict=False)))


def _says(text: str, value: Any) -> bool:
    with suppress(ValueError, RecursionError):
        return bool(text == value or json.loads(text) == value)
    return False


def _mcp_block(block: JsonObject) -> JsonObject:
    kind, resource = block["type"], _fields(block.get("resource"))
    file = resource or block
    data, media_type = file.get("blob") or file.get("data"), _media_type(file)
    if kind == "text":
        text = as_text(block.get("text", ""))
    elif kind in ("image", "audio", "resource") and isinstance(data, str):
        return {"type": "file", "mediaType": media_type, "data": data}
    elif "text" in resource:
        text = f"{resource.get('uri')}\n{resource['text']}"
    else:
        shown = {name: value for name, value in block.items() if name not in _FOR_THE_APP}
        text = as_text({name: value for name, value in shown.items() if value is not None})
    return {"type": "text", "text": text}


def _media_type(file: JsonObject) -> str:
    return str(file.get("mimeType") or file.get("mime_type") or "application/octet-stream")


def _fields(value: Any) -> JsonObject:
    return dict(value if isinstance(value, Mapping) else getattr(value, "__dict__", {}))
