"""Lists the known message fields of each format, to distinguish them from an app's custom
fields."""

from typing import Any

from context_windows.formats.reading.registry import PARTS
from context_windows.formats.turns import RESPONSE_FIELDS

CALL_FIELDS = ("tool_calls", "tool_call_id")
STRUCTURED_FIELDS = ("tool_calls", "function_call", "parts", "metadata", "usage")
"""Message fields whose values are lists or objects, never strings."""

_OF_ANTHROPIC = ("clear_at", "output_config")
# Sources: the types of openai 3.72.0, anthropic 2.23.0 and langchain-core 1.9.5. For the other
# formats, these are the fields that the dialects read.
_FIELDS = {
    PARTS: {"parts"},
    "openai": {
        *("content", "name", "tool_calls", "tool_call_id", "function_call", "refusal", "audio"),
        *("annotations", "reasoning", "reasoning_content", "reasoning_details", "extra_content"),
        *_OF_ANTHROPIC,  # Anthropic's plain text messages are detected as OpenAI's.
    },
    "openai-responses": {
        *("type", "content", "status", "phase", "object", "call_id", "name", "namespace", "caller"),
        *("arguments", "input", "output", "summary", "encrypted_content", "created_by"),
    },
    "anthropic": {
        *("type", "content", "model", "diagnostics", "input_transformations"),
        *_OF_ANTHROPIC,
        *RESPONSE_FIELDS,
    },
    "gemini": {"parts"},
    "bedrock": {"content"},
    "ai-sdk": {"parts"},
    "ai-sdk-model": {"content", "providerOptions"},
    "langchain": {
        *("type", "data", "lc", "kwargs", "content", "name", "additional_kwargs", "tool_calls"),
        *("invalid_tool_calls", "tool_call_id", "artifact", "status", "response_metadata"),
        *("usage_metadata", "tool_call_chunks", "chunk_position"),
    },
}
"""Maps each format's name to the top-level fields that its messages can have."""

KNOWN_FIELDS = frozenset[str]().union(
    *_FIELDS.values(),
    ("cache_control", "prefix", "partial", "images", "thinking_blocks", "provider_specific_fields"),
    ("tools", "parsed"),
)
"""The message fields of all formats, plus the fields that compatible servers and proxies add."""

_ITEM_FIELDS = frozenset(
    {
        *("acknowledged_safety_checks", "action", "actions", "approval_request_id", "approve"),
        *("async", "background", "code", "compression", "container_id", "current_time", "deadline"),
        *("end_seconds", "environment", "error", "execution", "file_id", "fingerprint", "frames"),
        *("max_output_length", "modalities", "operation", "output_format", "outputs", "quality"),
        *("pending_safety_checks", "queries", "reason", "reasoning", "result", "results", "size"),
        *("revised_prompt", "server_label", "start_seconds", "svg_usage", "text", "tools"),
        *("video_id", "async_", "author", "recipient"),
    }
)
"""Additional fields of the Responses API's items other than messages (`ResponseInputItem`)."""


def format_fields(message: dict[str, Any], format: str) -> set[str]:
    """Return the names of the top-level fields that `format` defines for `message`. Fields that
    every format accepts, such as `role`, `id` and the store's own, are not listed."""
    # The Responses API's items that are not messages, such as tool calls, have additional fields.
    is_item = format == "openai-responses" and message.get("type", "message") != "message"
    return _FIELDS[format] | _ITEM_FIELDS if is_item else _FIELDS[format]
