"""Cheap checks on a message in its SDK's format, which neither parse nor validate it."""

from typing import Any

from context_windows.messages.shapes import object_or_empty, string_or_empty

_OPENAI_FIELDS = frozenset(
    {"tool_calls", "tool_call_id", "function_call", "name", "refusal", "reasoning_content"}
)


def is_plain_text(message: dict[str, Any]) -> bool:
    """Whether a message is only a role and text, and so is valid in the formats of several SDKs."""
    # The row of a table has all its columns, so a field without a value means nothing.
    if any(message.get(name) is not None for name in ("type", "parts", *_OPENAI_FIELDS)):
        return False
    content = message.get("content")
    if isinstance(content, list):
        return all(block.get("type") == "text" for block in content)
    return isinstance(content, str)


def call_ids(message: dict[str, Any]) -> tuple[set[str], set[str]]:
    """Return the ids of an OpenAI or Anthropic message's tool calls, and the ids of the calls that
    its tool results answer."""
    calls, content = message.get("tool_calls"), message.get("content")
    blocks = [*map(object_or_empty, content)] if isinstance(content, list) else []
    called = [object_or_empty(call).get("id") for call in calls] if isinstance(calls, list) else []
    called += [block.get("id") for block in blocks if block.get("type") == "tool_use"]
    answered = [message.get("tool_call_id"), *(block.get("tool_use_id") for block in blocks)]
    (answered if "output" in message else called).append(message.get("call_id"))
    ids_of_calls = {*filter(None, map(string_or_empty, called))}
    ids_of_results = {*filter(None, map(string_or_empty, answered))}
    return ids_of_calls, ids_of_results
