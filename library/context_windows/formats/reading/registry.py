"""The registry of message formats. Detects the format of a client's message, converts the message
for storage, and decides in which formats it can be returned unchanged."""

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
    """A client's message, parsed into the form that the store keeps.

    `id` is the id that the SDK gave the message, if any. `source` records the client's format and
    the details needed to return the message exactly as it was sent.
    """

    role: str
    parts: list[Part]
    metadata: dict[str, Any]
    id: str | None
    source: dict[str, Any] | None


class Dialect(Protocol):
    """The functions that each module in `dialects` implements for its message format."""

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
"""The request field that holds the messages, for the formats in which it is not `messages`."""

WITH_CONTENT = ("openai", "anthropic", "ai-sdk-model", "openai-responses")
"""The formats in which `{"role": …, "content": "some text"}` is a valid message."""

PARTS = "parts"
"""The name of the store's native format, whose messages are read and written without conversion."""
FORMATS = (*DIALECTS, PARTS)


def find_dialect(format: str) -> Dialect:
    """Return the module that implements a format. Raises `FormatError` for an unknown name."""
    if format not in DIALECTS:
        raise FormatError(f"format must be one of {', '.join(FORMATS)}.", "format")
    return DIALECTS[format]


def read(message: Any, format: str | None = None) -> list[Incoming]:
    """Parse a client's message, or a list of messages, into the form that the store keeps. Without
    `format`, each message's format is detected. Raises `FormatError` for an invalid message."""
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
"""Matches the id that xAI gives to all reasoning items of one response. Such an id gets a suffix
when an item is stored, so that each message has a unique id."""


def _with_call_id(part: Part) -> Part:
    """Return the part with an empty tool call id replaced by the placeholder `NO_ID`."""
    for name in ("id" if part["type"] == "tool_use" else "tool_use_id", "toolCallId"):
        if part.get(name) == "":
            return {**part, name: NO_ID}
    return part


def _is_plain(message: Any) -> bool:
    """Whether a message is only a role and a string. Most messages are, so they get a fast path."""
    return (
        isinstance(message, dict)
        and len(message) == 2
        and isinstance(message.get("content"), str)
        and message.get("role") in ("user", "assistant", "system")
    )


def _metadata(given: dict[str, Any]) -> dict[str, Any]:
    """Return a message's metadata, plus `model` if the message names the model that wrote it."""
    metadata = given.get("metadata")
    metadata = dict(metadata) if isinstance(metadata, dict) else {}
    facts = object_or_empty(given.get("response_metadata"))
    model = given.get("model") or facts.get("model_name")
    return {"model": model, **metadata} if isinstance(model, str) else metadata


def as_it_came(message: Message) -> dict[str, Any]:
    """Rebuild a stored message as its client sent it, in the client's format. The message must have
    a `source` field."""
    return rebuild_original(message, DIALECTS[message["source"]["format"]].build_message)


def sent_beside(message: Message) -> list[tuple[int, Any, str]]:
    """Return the content that a model receives but that a message's stored parts do not show, so
    that its tokens can be counted. Examples are custom fields, and spaces in JSON tool arguments.

    Each item is `(index, content, replaced)`. `content` counts toward the part at `index`, instead
    of the already counted text `replaced`, which may be "".
    """
    source = message.get("source")
    if source is None or source["format"] == "ai-sdk":  # The AI SDK drops unknown fields.
        return []
    if len(source) == 1 and max(map(len, message["parts"]), default=0) <= 2:
        return []  # Most messages are plain text.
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
    """Whether a message's `source` field, which records how the client wrote the message, is valid
    for the message's parts. An invalid `source` would make later reads fail."""
    # Rebuilding the client's message and parsing it again must give the same parts and `source`.
    source = message["source"]
    format = source.get("format")
    try:
        (reread,) = read(as_it_came(message), format)
    except Exception:  # A client may have sent anything.
        return False
    return bool(reread.parts == message["parts"] and reread.source == source)


def with_metadata(message: Message, metadata: dict[str, Any]) -> Message:
    """Return a copy of a stored message with its metadata replaced."""
    # Providers reject a `metadata` field. So in an SDK's format, the metadata appears only if the
    # message is an AI SDK UI message or already had that field.
    changed = {**message, "metadata": metadata}
    if (source := message.get("source")) is not None:
        changed["source"] = with_source_metadata(source, metadata, source["format"] == "ai-sdk")
    elif _is_text(message) and not (message["metadata"] or message.get("id")):
        changed["source"] = {"format": "openai"}  # The client sent only a role and a string.
    return changed


def sent_original(format: str, model: ModelProfile, message: Message) -> dict[str, Any] | None:
    """Return a stored message as the client sent it, for use in a request in `format`. Returns None
    if the message must be converted instead.

    No conversion is needed if the message arrived in `format`, or is plain text that looks the same
    in both formats.
    """
    # Unlike `shown_original`, this does not add the id and metadata, which a request does not need.
    source = message.get("source")
    is_bare = source is None or (len(source) == 1 and source["format"] in WITH_CONTENT)
    if is_bare and format in WITH_CONTENT and _is_text(message):
        return {"role": message["role"], "content": message["parts"][0]["text"]}
    if source is None:
        return None
    original_format = source["format"]
    if original_format == format == "openai-responses" and _has_answered_call(message):
        return None  # The API takes a call and its output only as two items.
    if original_format == format:
        return as_it_came(message)
    if original_format not in WITH_CONTENT or format not in WITH_CONTENT:
        return None
    if not _has_only_accepted_text(message, format, model):
        return None
    fields = request_fields(as_it_came(message))
    return fields if _is_text_alone(fields, original_format, format) else None


def _has_answered_call(message: Message) -> bool:
    return any(part["type"] == responses.ANSWERED_CALL for part in message["parts"])


def _has_only_accepted_text(message: Message, format: str, model: ModelProfile) -> bool:
    """Whether a message consists only of text parts that the model accepts unchanged. A part with
    extra fields qualifies only if the model accepts `cache_control`."""
    takes_breakpoints = (
        format == "anthropic" or not model.name or model.caching.accepts_cache_control
    )
    for part in message["parts"]:
        if part["type"] != "text" or (len(part) > 2 and not takes_breakpoints):
            return False
    return True


def shown_original(message: Message, format: str) -> dict[str, Any] | None:
    """Return a stored message as the client sent it, with its id and metadata, for a history that
    is listed in `format`. Returns None if the message must be converted instead.

    No conversion is needed if the message arrived in `format`, or is plain text that looks the same
    in both formats.
    """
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
    """Whether a stored message is one text part without extra fields, and has a standard role."""
    parts = message["parts"]
    return (
        len(parts) == 1
        and len(parts[0]) == 2
        and parts[0]["type"] == "text"
        and message["role"] in ("user", "assistant", "system")
    )


def _is_text_alone(original: dict[str, Any], *formats: str) -> bool:
    """Whether a message has only a role and text, in a shape that is valid in all of `formats`."""
    if original.keys() != {"role", "content"}:
        return False
    if original["role"] not in ("user", "assistant", "system", "developer"):
        return False
    content = original["content"]
    if not isinstance(content, list) or "openai-responses" in formats:
        return isinstance(content, str)
    known = {"type", "text"}
    if "ai-sdk-model" not in formats:  # Gateways also accept this field in OpenAI's messages.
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

# The fields of a Gemini part (google-genai 3.10.0, `types.Part`), as the HTTP API and the Python
# SDK spell them.
_GEMINI_FIELDS = frozenset(
    {
        "text", "thoughtSignature", "thought_signature",
        "functionCall", "functionResponse", "function_call", "function_response",
        "toolCall", "toolResponse", "tool_call", "tool_response",
        "inlineData", "fileData", "inline_data", "file_data",
        "executableCode", "codeExecutionResult", "executable_code", "code_execution_result",
    }
)  # fmt: skip

# The fields that identify a Bedrock content block (botocore 1.45.8, `ContentBlock`).
_BEDROCK_FIELDS = frozenset(
    {
        "text", "image", "document", "video", "audio", "toolUse", "toolResult", "guardContent",
        "cachePoint", "reasoningContent", "citationsContent", "searchResult", "toolAddition",
        "toolRemoval",
    }
)  # fmt: skip

# Content types that exist in only one format, with the name of that format.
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
"""Fields of a text block that suggest Anthropic's format."""


def recognise(message: Any) -> str:
    """Detect the format of a client's message from its structure, and return the format's name.

    A message that is valid in several formats means the same in all of them, so the first match is
    returned. Raises `FormatError` if the message matches no format.
    """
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
        return "openai"  # OpenAI's stream helper leaves the role null if no chunk had one.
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
    """The format of a message with a `parts` list: Gemini's, the AI SDK's or the store's own."""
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
    # Gateways also accept `cache_control` in OpenAI's parts, so this is the weakest evidence.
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
