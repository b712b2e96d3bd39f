"""Turns what `run_tool` returns or raises into the message with its result."""

import json
from typing import Any

from contextstore.core.messages import JsonObject, json_value
from contextstore.core.responses import ToolCall


def result_message(call: ToolCall, output: Any) -> JsonObject:
    """The tool has run, so a value that JSON lacks, such as a `Decimal`, must not fail the turn."""

    def as_json(value: Any) -> Any:
        try:
            return json_value(value)
        except TypeError:
            return str(value)

    text = output
    if not isinstance(output, str):
        try:
            text = json.dumps(output, default=as_json, ensure_ascii=False, separators=(",", ":"))
        except (TypeError, ValueError):  # It has a cycle, or keys that are no strings.
            text = str(output)
    return {"role": "tool", "tool_call_id": call.id, "content": text}


def error_message(call: ToolCall, text: str) -> JsonObject:
    part = {"type": "tool_result", "tool_call_id": call.id, "output": text, "is_error": True}
    return {"role": "tool", "parts": [part]}
