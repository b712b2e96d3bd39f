"""The formats by name, and a client's message in any of them: which format it has, what the store
keeps of it, and which formats get it back as it came."""

import re
from typing import Any, NamedTuple, Protocol

from context_windows.formats.dialects import (
    ai_sdk,
    ai_sdk_model,
    anthropic,
    bedrock,
    gemini,
    langchain,
    openai,
    responses,
)
from context_windows.formats.omissions import Omissions
from context_windows.formats.originals import (
    build_source,
    checksum,
    rebuild_original,
    with_source_metadata,
)
from context_windows.formats.rules.request_rules import Rules
from context_windows.formats.turns import (
    GroupedTurns,
    counted_fields,
    message_fields,
    request_fields,
)
from context_windows.messages.media import SPEECH_TYPES
from context_windows.messages.parts import CALL_AND_RESULT, UNSEEN, part_kind
from context_windows.messages.shapes import (
    NO_ID,
    FormatError,
    Message,
    ParsedMessage,
    Part,
    object_or_empty,
    parse_message,
    string_or_empty,
)
from context_windows.models.profiles import ModelProfile


class Incoming(NamedTuple):
    """A client's message, ready for the store.

    `id` is the one that the SDK gave the message, if any. `source` is kept beside the message and
    given back to `write_history`; it is not for the model and costs no tokens.
    """

    role: str
    parts: list[Part]
    metadata: dict[str, Any]
    id: str | None
    source: dict[str, Any] | None


class Dialect(Protocol):
    """What each module in `dialects` has."""

    def parse_message(self, message: dict[str, Any], /) -> ParsedMessage: ...

    def detect_style(self, message: dict[str, Any], /) -> str | None: ...

    def build_message(self, message: Message, style: str | None, /) -> dict[str, Any]: ...

    def build_body(
        self, grouped: GroupedTurns, rules: Rules, omitted: Omissions, /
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

WITH_CONTENT = ("openai", "anthropic", "ai-sdk-model", "openai-responses")
"""The formats in which a role and a text in `content` are a message."""

PARTS = "parts"
"""The store's own messages, which go in and out as they are."""
FORMATS = (*DIALECTS, PARTS)


def find_dialect(format: str) -> Dialect:
    if format not in DIALECTS:
        raise FormatError(f"format must be one of {', '.join(FORMATS)}.", "format")
    return DIALECTS[format]


def read(message: Any, format: str | None = None) -> list[Incoming]:
    """What the store keeps of a client's message; several for a list of them. Without a format the
    shape tells it. Raises `FormatError`."""
    return [_read(each, format) for each in (message if isinstance(message, list) else [message])]


def _read(message: Any, format: str | None) -> Incoming:
    if _is_plain(message) and format in (None, *WITH_CONTENT):
        text = {"type": "text", "text": message["content"]}
        return Incoming(message["role"], [text], {}, None, {"format": format or "openai"})
    if format is None:
        format = recognise(message)
    if not isinstance(message, dict):
        raise FormatError("A message must be an object.")
    given = message_fields(message)
    message_id = string_or_empty(given.get("id")) or None
    if format == PARTS:
        return Incoming(*parse_message(message), _metadata(given), message_id, None)
    dialect = find_dialect(format)
    role, parts = dialect.parse_message(message)
    parts = [_with_call_id(part) for part in parts] or [{"type": "text", "text": ""}]
    if given.get("type") == "reasoning" and _ID_OF_RESPONSE.fullmatch(message_id or ""):
        message_id = f"{message_id}:{checksum(given.get('encrypted_content') or parts):08x}"
    style = dialect.detect_style(message)
    rebuilt = dialect.build_message({"role": role, "parts": parts}, style)
    source = build_source(format, style, message, rebuilt)
    return Incoming(role, parts, _metadata(given), message_id, source)


_ID_OF_RESPONSE = re.compile(r"rs_[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")
"""xAI gives all reasoning items of a response this one id, so it does not name a message."""


def _with_call_id(part: Part) -> Part:
    """The part with a stand-in for a call's id that is empty."""
    for name in ("id" if part["type"] == "tool_use" else "tool_use_id", "toolCallId"):
        if part.get(name) == "":
            return {**part, name: NO_ID}
    return part


def _is_plain(message: Any) -> bool:
    """Whether a message is a role and a text: most are, and need none of the steps below."""
    return (
        isinstance(message, dict)
        and len(message) == 2
        and isinstance(message.get("content"), str)
        and message.get("role") in ("user", "assistant", "system")
    )


def _metadata(given: dict[str, Any]) -> dict[str, Any]:
    """The message's own metadata, with the model that wrote it if its answer names it."""
    metadata = given.get("metadata")
    metadata = dict(metadata) if isinstance(metadata, dict) else {}
    facts = object_or_empty(given.get("response_metadata"))
    model = given.get("model") or facts.get("model_name")
    return {"model": model, **metadata} if isinstance(model, str) else metadata


def as_it_came(message: Message) -> dict[str, Any]:
    """A message with a `source` as its client wrote it, in the format that the source names."""
    return rebuild_original(message, DIALECTS[message["source"]["format"]].build_message)


def sent_beside(message: Message) -> list[tuple[int, Any, str]]:
    """What a model gets of a message beyond its parts, to be counted with them: the position of a
    part, what is sent, and what of the part that stands for. These are the members that the store
    does not know, and arguments that are not spelled as compact JSON."""
    source = message.get("source")
    if source is None or source["format"] == "ai-sdk":  # Its SDK sends only what it knows.
        return []
    if len(source) == 1 and max(map(len, message["parts"]), default=0) <= 2:
        return []  # Most messages are a plain text.
    found: list[tuple[int, Any, str]] = [(*each, "") for each in counted_fields(message)]
    if source["format"] in ("openai", "openai-responses") and len(source) > 1:
        original = as_it_came(message)
        calls = [each for each in enumerate(message["parts"]) if each[1]["type"] == "tool_call"]
        for (position, part), call in zip(
            calls, original.get("tool_calls") or [original], strict=False
        ):
            text = object_or_empty(call.get("function", call)).get("arguments")
            if isinstance(text, str) and text != (usual := openai.arguments_text(part["input"])):
                found.append((position, text, usual))
    return found


def has_source(message: Message) -> bool:
    """Whether the message's `source` gives the message that has these parts. One that does not
    would make `write_history` fail."""
    source = message["source"]
    format = source.get("format")
    try:
        (reread,) = read(as_it_came(message), format)
    except Exception:  # A client may have sent anything.
        return False
    return bool(reread.parts == message["parts"] and reread.source == source)


def with_metadata(message: Message, metadata: dict[str, Any]) -> Message:
    """A stored message with other metadata. In an SDK's format it has them only if it is a UI
    message, or has such members of the store already: providers refuse them."""
    changed = {**message, "metadata": metadata}
    if (source := message.get("source")) is not None:
        changed["source"] = with_source_metadata(source, metadata, source["format"] == "ai-sdk")
    elif _is_text(message) and not (message["metadata"] or message.get("id")):
        changed["source"] = {"format": "openai"}  # It came as a role and a text.
    return changed


def sent_original(format: str, model: ModelProfile, message: Message) -> dict[str, Any] | None:
    """The message as it came, if that was in this format or in a shape that is the same in both.
    A request has no use for ids and metadata."""
    source = message.get("source")
    is_bare = source is None or (len(source) == 1 and source["format"] in WITH_CONTENT)
    if is_bare and format in WITH_CONTENT and _is_text(message):
        return {"role": message["role"], "content": message["parts"][0]["text"]}
    if source is None:
        return None
    original_format = source["format"]
    if original_format == format:
        return as_it_came(message)
    if original_format not in WITH_CONTENT or format not in WITH_CONTENT:
        return None
    if not _has_only_accepted_text(message, format, model):
        return None
    fields = request_fields(as_it_came(message))
    return fields if _is_text_alone(fields, original_format, format) else None


def _has_only_accepted_text(message: Message, format: str, model: ModelProfile) -> bool:
    """Whether all parts are text, and have extra fields only if the model accepts
    `cache_control`."""
    takes_breakpoints = (
        format == "anthropic" or not model.name or model.caching.accepts_cache_control
    )
    for part in message["parts"]:
        if part["type"] != "text" or (len(part) > 2 and not takes_breakpoints):
            return False
    return True


def shown_original(message: Message, format: str) -> dict[str, Any] | None:
    """The message as it came, if it came in this format or in a shape that is the same in both.
    A history has its id and metadata too."""
    source = message.get("source")
    if source is None:
        if format in WITH_CONTENT and _is_text(message):
            named = {name: message[name] for name in ("id", "metadata") if message.get(name)}
            return {"role": message["role"], "content": message["parts"][0]["text"], **named}
        return ai_sdk.shown_message(message) if format == "ai-sdk" else None
    original_format = source["format"]
    if original_format != format and not (
        original_format in WITH_CONTENT and format in WITH_CONTENT
    ):
        return None
    original = as_it_came(message)
    return (
        original
        if original_format == format or _is_text_alone(original, original_format, format)
        else None
    )


def _is_text(message: Message) -> bool:
    parts = message["parts"]
    return (
        len(parts) == 1
        and len(parts[0]) == 2
        and "text" in parts[0]
        and message["role"] in ("user", "assistant", "system")
    )


def _is_text_alone(original: dict[str, Any], *formats: str) -> bool:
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


# --- recognising a format -----------------------------------------------------------------------

_LANGCHAIN_TYPES = frozenset({"ai", "human", "system", "tool", "function", "chat"})
_RESPONSES_ITEMS = frozenset(
    {
        *("reasoning", "compaction", "item_reference", "program", "additional_tools"),
        *("compaction_trigger", "configuration_update", "current_time_reminder"),
        *("reasoning_deadline", responses.AGENT_MESSAGE),
    }
)

# What a part of Gemini can hold (google-genai 3.10.0, `types.Part`), as the API and as Python
# write it.
_GEMINI_FIELDS = frozenset(
    {
        "text", "thoughtSignature", "thought_signature",
        "functionCall", "functionResponse", "function_call", "function_response",
        "toolCall", "toolResponse", "tool_call", "tool_response",
        "inlineData", "fileData", "inline_data", "file_data",
        "executableCode", "codeExecutionResult", "executable_code", "code_execution_result",
    }
)  # fmt: skip

# The members that name a block of Bedrock (botocore 1.45.8, `ContentBlock`).
_BEDROCK_FIELDS = frozenset(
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
_OPENAI_FIELDS = frozenset(
    {"tool_calls", "tool_call_id", "name", "reasoning", "reasoning_content", "reasoning_details"}
)
_ANTHROPIC_TEXT_FIELDS = frozenset({"cache_control", "citations"})
"""What Anthropic's texts can have."""


def recognise(message: Any) -> str:
    """The format of a client's message, by its shape. Raises `FormatError` if it has the shape of
    none. A shape that several formats share means the same in all of them, and gets the first
    one's name."""
    if not isinstance(message, dict):
        raise FormatError("A message must be an object.")
    kind = message.get("type")
    if isinstance(message.get("parts"), list):
        return _by_parts(message["parts"], isinstance(message.get("id"), str))
    if "lc" in message and isinstance(message.get("kwargs"), dict):
        return "langchain"
    if isinstance(kind, str) and (format := _by_type(message, kind)):
        return format
    if message.get("role", "") is None and "refusal" in message:
        return "openai"  # Its stream helper leaves the role null if no chunk had one.
    if not isinstance(message.get("role"), str):
        raise FormatError(
            "The message has no role. Give a message of OpenAI, Anthropic, Gemini, Bedrock, the"
            " AI SDK or LangChain, or `role` and `parts`.",
            "role",
        )
    if message.get("object") == responses.REALTIME_ITEM:
        return "openai-responses"
    if (kind == "message" or "phase" in message) and isinstance(message.get("content"), str):
        return "openai-responses"
    return _by_content(message)


def _by_type(message: dict[str, Any], kind: str) -> str | None:
    """The format that the message's `type` field, `kind`, identifies; None if it is ambiguous."""
    if isinstance(message.get("data"), dict):
        return "langchain"
    if kind == "message" and "role" in message:
        return None  # Both Anthropic and the Responses API use this type.
    is_langchain_type = kind in _LANGCHAIN_TYPES or kind.endswith("MessageChunk")
    if is_langchain_type and "content" in message:
        return "langchain"
    if kind in _RESPONSES_ITEMS or kind.endswith(("_call", "_output", "_tools")):
        return "openai-responses"
    if kind.startswith("mcp_") or ("id" in message and "role" not in message):
        return "openai-responses"
    return None


def _by_parts(parts: list[Any], has_id: bool) -> str:
    is_ui_message = has_id
    for part in parts:
        if not isinstance(part, dict):
            continue
        kind = part.get("type")
        if kind is None and not _GEMINI_FIELDS.isdisjoint(part):
            return "gemini"
        if not isinstance(kind, str):
            break
        if part_kind(part) in (UNSEEN, CALL_AND_RESULT):
            return "ai-sdk"
        is_ui_message = is_ui_message and kind in ("text", "file", "reasoning")
    return "ai-sdk" if is_ui_message else "parts"


def _by_content(message: dict[str, Any]) -> str:
    """The format of a message with a role, judged by its `content`. The default is "openai"."""
    content = message.get("content")
    if "providerOptions" in message:
        return "ai-sdk-model"
    if not _OPENAI_FIELDS.isdisjoint(message) or not isinstance(content, list):
        return "openai"
    for part in content:
        if isinstance(part, dict) and (format := _by_content_part(part, message)):
            return format
    if message.get("type") == "message" and "stop_reason" in message:
        return "anthropic"
    # Gateways take OpenAI's parts with `cache_control` too, so all other parts count first.
    if any(
        isinstance(part, dict) and not _ANTHROPIC_TEXT_FIELDS.isdisjoint(part) for part in content
    ):
        return "anthropic"
    return "openai"


def _by_content_part(part: dict[str, Any], message: dict[str, Any]) -> str | None:
    """The format that one element of `content` identifies; None if it is ambiguous."""
    kind = part.get("type")
    if kind is None and not _BEDROCK_FIELDS.isdisjoint(part):
        return "bedrock"
    if not isinstance(kind, str):
        return None
    if kind in SPEECH_TYPES and ("type" in message or "transcript" in part):
        return "openai-responses"  # an item of the Realtime API
    if kind == "image":
        return "anthropic" if "source" in part else "ai-sdk-model"
    if kind == "thinking" and isinstance(part.get("thinking"), list):
        return "openai"  # Mistral's thinking is a list, and Anthropic's is a string.
    if kind == "file" and "file" not in part:
        return "ai-sdk-model"
    return "anthropic" if kind.endswith("_tool_result") else _CONTENT.get(kind)
