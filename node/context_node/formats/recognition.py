"""Finds the format of a client's message by its shape.

A shape that several formats share means the same in all of them, and gets the first one's name.
"""

from collections.abc import Iterator
from typing import Any

from context_node.messages.parts import CALL_AND_RESULT, UNSEEN, part_kind
from context_node.messages.shapes import FormatError

_LANGCHAIN_TYPES = frozenset({"ai", "human", "system", "tool", "function", "chat"})
_RESPONSES_ITEMS = frozenset(
    {
        *("reasoning", "compaction", "item_reference", "program", "additional_tools"),
        *("compaction_trigger", "configuration_update", "current_time_reminder"),
        "reasoning_deadline",
    }
)

# What a part of Gemini can hold (google-genai 3.10.0, `types.Part`), as the API and as Python
# write it.
_GEMINI_MEMBERS = frozenset(
    {
        "text", "thoughtSignature", "thought_signature",
        "functionCall", "functionResponse", "function_call", "function_response",
        "toolCall", "toolResponse", "tool_call", "tool_response",
        "inlineData", "fileData", "inline_data", "file_data",
        "executableCode", "codeExecutionResult", "executable_code", "code_execution_result",
    }
)  # fmt: skip

# The members that name a block of Bedrock (botocore 1.45.8, `ContentBlock`).
_BEDROCK_MEMBERS = frozenset(
    {
        "text", "image", "document", "video", "audio", "toolUse", "toolResult", "guardContent",
        "cachePoint", "reasoningContent", "citationsContent", "searchResult", "toolAddition",
        "toolRemoval",
    }
)  # fmt: skip

# Types of content that only one format has.
_CONTENT = {
    **dict.fromkeys(("image_url", "input_audio", "refusal"), "openai"),
    **dict.fromkeys(("document_url", "video_url", "audio_url"), "openai"),
    **dict.fromkeys(("input_text", "output_text", "input_image", "input_file"), "openai-responses"),
    **dict.fromkeys(("tool-call", "tool-result", "tool-approval-request"), "ai-sdk-model"),
    **dict.fromkeys(("tool-approval-response", "reasoning", "reasoning-file"), "ai-sdk-model"),
    **dict.fromkeys(("tool_use", "tool_result", "thinking", "redacted_thinking"), "anthropic"),
    **dict.fromkeys(("document", "search_result", "server_tool_use"), "anthropic"),
    **dict.fromkeys(("container_upload", "mcp_tool_use", "mcp_tool_listing"), "anthropic"),
    **dict.fromkeys(("compaction", "fallback", "tool_addition", "tool_removal"), "anthropic"),
    "custom": "ai-sdk-model",
}
_OPENAI_MEMBERS = frozenset(
    {"tool_calls", "tool_call_id", "name", "reasoning", "reasoning_content", "reasoning_details"}
)
_MARKED = frozenset({"cache_control", "citations"})
"""What Anthropic's texts can have."""


def recognise(message: Any) -> str:
    """The format of a message. Raises `FormatError` if it has the shape of none."""
    if not isinstance(message, dict):
        raise FormatError("A message must be an object.")
    kind = message.get("type")
    if isinstance(message.get("parts"), list):
        return _by_parts(message["parts"], isinstance(message.get("id"), str))
    if isinstance(message.get("data"), dict) and isinstance(kind, str):
        return "langchain"
    if "lc" in message and isinstance(message.get("kwargs"), dict):
        return "langchain"
    if isinstance(kind, str) and (kind != "message" or "role" not in message):
        is_langchains = kind in _LANGCHAIN_TYPES or kind.endswith("MessageChunk")
        if is_langchains and "content" in message:
            return "langchain"
        if kind in _RESPONSES_ITEMS or kind.endswith(("_call", "_output", "_tools")):
            return "openai-responses"
        if kind.startswith("mcp_") or ("id" in message and "role" not in message):
            return "openai-responses"
    if message.get("role", "") is None and "refusal" in message:
        return "openai"  # Its stream helper leaves the role null if no chunk had one.
    if not isinstance(message.get("role"), str):
        raise FormatError(
            "The message has no role. Give a message of OpenAI, Anthropic, Gemini, Bedrock, the"
            " AI SDK or LangChain, or `role` and `parts`.",
            "role",
        )
    if (kind == "message" or "phase" in message) and isinstance(message.get("content"), str):
        return "openai-responses"
    return next(_by_content(message), "openai")


def _by_parts(parts: list[Any], has_id: bool) -> str:
    is_ui_message = has_id
    for part in parts:
        if not isinstance(part, dict):
            continue
        kind = part.get("type")
        if kind is None and not _GEMINI_MEMBERS.isdisjoint(part):
            return "gemini"
        if not isinstance(kind, str):
            break
        if part_kind(part) in (UNSEEN, CALL_AND_RESULT):
            return "ai-sdk"
        is_ui_message = is_ui_message and kind in ("text", "file", "reasoning")
    return "ai-sdk" if is_ui_message else "parts"


def _by_content(message: dict[str, Any]) -> Iterator[str]:
    content = message.get("content")
    if "providerOptions" in message:
        yield "ai-sdk-model"
    if not _OPENAI_MEMBERS.isdisjoint(message) or not isinstance(content, list):
        return
    for part in content:
        kind = part.get("type") if isinstance(part, dict) else None
        if kind is None and isinstance(part, dict) and not _BEDROCK_MEMBERS.isdisjoint(part):
            yield "bedrock"
        elif kind == "image":
            yield "anthropic" if "source" in part else "ai-sdk-model"
        elif kind == "thinking" and isinstance(part.get("thinking"), list):
            yield "openai"  # Mistral's
        elif kind == "file" and "file" not in part:
            yield "ai-sdk-model"
        elif isinstance(kind, str) and kind in _CONTENT:
            yield _CONTENT[kind]
        elif isinstance(kind, str) and kind.endswith("_tool_result"):
            yield "anthropic"
    if message.get("type") == "message" and "stop_reason" in message:
        yield "anthropic"
    # Gateways take OpenAI's parts with `cache_control` too, so all other parts count first.
    if any(isinstance(part, dict) and not _MARKED.isdisjoint(part) for part in content):
        yield "anthropic"
