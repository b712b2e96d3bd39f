"""The formats by name, and which messages go from one to another as they came."""

from typing import Any, Protocol

from context_node.formats.acceptance import ModelRules
from context_node.formats.dialects import (
    ai_sdk,
    ai_sdk_model,
    anthropic,
    bedrock,
    gemini,
    langchain,
    openai,
    responses,
)
from context_node.formats.originals import request_members
from context_node.formats.source import rebuild_original
from context_node.formats.turns import Arrangement, Omissions
from context_node.messages.shapes import (
    FormatError,
    Message,
    ParsedMessage,
)


class Dialect(Protocol):
    """What each module in `dialects` has."""

    def parse_message(self, message: dict[str, Any], /) -> ParsedMessage: ...

    def detect_style(self, message: dict[str, Any], /) -> str | None: ...

    def build_message(self, message: Message, style: str | None, /) -> dict[str, Any]: ...

    def build_body(
        self, arranged: Arrangement, rules: ModelRules, omitted: Omissions, /
    ) -> dict[str, Any]: ...


DIALECTS: dict[str, Dialect] = {
    "openai": openai,
    "openai-responses": responses,
    "anthropic": anthropic,
    "gemini": gemini,
    "bedrock": bedrock,
    "ai-sdk": ai_sdk,
    "ai-sdk-model": ai_sdk_model,
    "langchain": langchain,
}
LISTS = {"openai-responses": "input", "gemini": "contents"}
"""Where the messages are in a body, if not in `messages`."""

PARTS = "parts"
"""The store's own messages, which go in and out as they are."""
FORMATS = (*DIALECTS, PARTS)


def find_dialect(format: str) -> Dialect:
    if format not in DIALECTS:
        raise FormatError(f"format must be one of {', '.join(FORMATS)}.", "format")
    return DIALECTS[format]


def sent_original(format: str, model: str, message: Message) -> dict[str, Any] | None:
    """The message as it came, if that was in this format or in a shape that is the same in both.
    A request has no use for ids and metadata."""
    source = message.get("source")
    is_bare = source is None or (len(source) == 1 and source["format"] in WITH_CONTENT)
    if is_bare and format in WITH_CONTENT and is_text(message):
        return {"role": message["role"], "content": message["parts"][0]["text"]}
    if source is None:
        return None
    came_in = source["format"]
    if came_in == format:
        return rebuild_original(message, DIALECTS[format].build_message)
    if came_in not in WITH_CONTENT or format not in WITH_CONTENT:
        return None
    # Gateways take `cache_control` in OpenAI's messages for these models.
    takes_marks = (
        format == "anthropic" or not model or model.startswith(("claude", "gemini", "qwen"))
    )
    for part in message["parts"]:
        if part["type"] != "text" or (len(part) > 2 and not takes_marks):
            return None
    said = request_members(rebuild_original(message, DIALECTS[came_in].build_message))
    return said if is_text_alone(said, came_in, format) else None


def is_text(message: Message) -> bool:
    parts = message["parts"]
    return (
        len(parts) == 1
        and len(parts[0]) == 2
        and "text" in parts[0]
        and message["role"] in ("user", "assistant", "system")
    )


WITH_CONTENT = ("openai", "anthropic", "ai-sdk-model", "openai-responses")


def is_text_alone(original: dict[str, Any], *formats: str) -> bool:
    """Whether a message has only a role and text, which these formats write alike."""
    if original.keys() != {"role", "content"}:
        return False
    if original["role"] not in ("user", "assistant", "system", "developer"):
        return False
    content = original["content"]
    if not isinstance(content, list) or "openai-responses" in formats:
        return isinstance(content, str)
    known = {"type", "text"}
    if "ai-sdk-model" not in formats:  # Gateways take it in OpenAI's messages too.
        known.add("cache_control")
    return all(block.get("type") == "text" and block.keys() <= known for block in content)
