"""Refuses messages that look like a known format, but would be misread as it."""

import re
from typing import Any

from context_windows.formats.reading.message_fields import KNOWN_FIELDS
from context_windows.formats.turns import RESPONSE_FIELDS, STORE_FIELDS
from context_windows.messages.shapes import FormatError, Part, object_or_empty

_CALL_FIELDS = {
    "toolCalls": "tool_calls",
    "toolCallId": "tool_call_id",
    "functionCall": "function_call",
}
"""How AG-UI and the TypeScript SDK of Mistral spell the fields of OpenAI's messages."""
_UNIONS = {"role", "call_id", "summary", "arguments"}, {"text", "thinking", "tool_use_id", "input"}
"""Fields that no item of OpenAI, and no block of Anthropic, has together. The unions of their Go
SDKs have the fields of all kinds."""
_VARIANT = re.compile(r"Of[A-Z]")
UNDERSTOOD_FIELDS = KNOWN_FIELDS | STORE_FIELDS | RESPONSE_FIELDS | {"role"}


def check_spelling(message: dict[str, Any]) -> None:
    """Raise `FormatError` if an SDK has serialized a message otherwise than its API takes it."""
    content = message.get("content")
    blocks = map(object_or_empty, content if isinstance(content, list) else ())
    has_variants = any(map(_VARIANT.match, object_or_empty(message.get("arguments"))))
    if has_variants or any(
        union <= each.keys() for each in (message, *blocks) for union in _UNIONS
    ):
        raise FormatError(
            "The message has the fields of all kinds, as json.Marshal writes a union of a Go SDK."
            " Send its RawJSON() instead."
        )
    is_item = message.get("type") == "message" and isinstance(content, list)
    if is_item and any(isinstance(each, str) for each in message["content"]):
        raise FormatError(
            "content must be a string or a list of objects. If this is an item of LiveKit, send the"
            ' messages of ChatContext.to_provider_format("openai") instead.',
            "content",
        )
    for name, ours in _CALL_FIELDS.items():
        if message.get(name) and not message.get(ours):
            raise FormatError(f"{name} is not a field of OpenAI's messages. Name it {ours}.", name)


def check_not_blank(message: dict[str, Any], parts: list[Part]) -> None:
    """Raise `FormatError` if a message was read as blank, but has content in an unknown field."""
    if any(part["type"] != "text" or part["text"].strip() for part in parts):
        return
    if message.get("images") and message.get("role") != "assistant":
        raise FormatError(
            "images is a field of Ollama's own API, and needs a text beside it. Or put each image"
            ' into content, as {"type": "image_url", "image_url": {"url": "data:…"}}.',
            "images",
        )
    kinds = list | dict if "content" in message else list | dict | str
    for name, value in message.items():
        if value and isinstance(value, kinds) and name not in UNDERSTOOD_FIELDS:
            raise FormatError(
                f"{name} is not a known field, and the message has nothing else. Put its text into"
                " content, its calls into tool_calls, and your own data into metadata.",
                name,
            )
