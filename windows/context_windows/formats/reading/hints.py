"""Quick looks at a message as its SDK wrote it, without parsing or validating it."""

from typing import Any

from context_windows.messages.shapes import object_or_empty, string_or_empty

_OPENAI_FIELDS = frozenset(
    {"tool_calls", "tool_call_id", "function_call", "name", "refusal", "reasoning_content"}
)


def is_plain_text(message: dict[str, Any]) -> bool:
    """Whether a message is a role and text, which several SDKs write alike."""
    if "type" in message or "parts" in message or not _OPENAI_FIELDS.isdisjoint(message):
        return False
    content = message.get("content")
    if isinstance(content, list):
        return all(block.get("type") == "text" for block in content)
    return isinstance(content, str)


def call_ids(message: dict[str, Any]) -> tuple[set[str], set[str]]:
    """The ids of a message's tool calls and of its results, for OpenAI and Anthropic."""
    calls, content = message.get("tool_calls"), message.get("content")
    blocks = [*map(object_or_empty, content)] if isinstance(content, list) else []
    called = [object_or_empty(call).get("id") for call in calls] if isinstance(calls, list) else []
    called += [block.get("id") for block in blocks if block.get("type") == "tool_use"]
    answered = [message.get("tool_call_id"), *(block.get("tool_use_id") for block in blocks)]
    (answered if "output" in message else called).append(message.get("call_id"))
    ids_of_calls = {*filter(None, map(string_or_empty, called))}
    ids_of_results = {*filter(None, map(string_or_empty, answered))}
    return ids_of_calls, ids_of_results
