"""Parses and writes the messages of OpenAI's Chat Completions API, including the variants of
DeepSeek, Kimi, Mistral, vLLM and OpenRouter.

Source: the types of openai 3.72.0 (`types/chat/chat_completion_*_message_param.py`).
"""

import json
import re
from collections.abc import Sequence
from itertools import groupby
from operator import is_not
from typing import Any

from msgspec.structs import replace

from context_windows.formats.dialects.gemini import SKIPPED_SIGNATURE
from context_windows.formats.omissions import SIGNATURE_LOST, Omissions
from context_windows.formats.rules.request_rules import Rules
from context_windows.formats.turns import (
    ASSISTANT,
    RESPONSE_FIELDS,
    SYSTEM,
    USER,
    GroupedTurns,
    Turn,
    left_out,
    request_fields,
    sole_original,
    unknown_fields,
    without_nulls,
)
from context_windows.messages.envelopes import Envelope, unpacked
from context_windows.messages.media import read_claims
from context_windows.messages.outputs import MEDIA_TEXT, text_and_media
from context_windows.messages.parts import CALL, REASONING, RESULT, TEXT, Piece, envelope_of
from context_windows.messages.shapes import (
    FormatError,
    Message,
    ParsedMessage,
    Part,
    call_id_in,
    compact,
    decoded_object,
    object_or_empty,
    objects,
    require_text,
    string_or_empty,
)

_REASONING_FIELDS = ("reasoning_content", "reasoning")
_CONTENT_TYPES = frozenset({"text", "refusal", "image_url", "input_audio", "file"})
_DETAILS = {"low": {"detail": "low"}, "high": {"detail": "high"}, "original": {"detail": "high"}}

_OTHER_FORMATS = ("tool", "dynamic-tool", "mcp_call", "reasoning")
"""Prefixes of the part types that a chat message's `content` list must not contain. Stored parts
use these types for tool calls, tool results and reasoning, so such a part would be misread."""


def parse_message(message: dict[str, Any]) -> ParsedMessage:
    """Convert a chat message into a role and the parts that are stored.

    A field that is null counts as absent. Raises `FormatError` if the message is invalid.
    """
    given = message.get("role", "")
    role = ASSISTANT if given is None else require_text(given, "role")
    role = ASSISTANT if _without_repeats(role) == ASSISTANT else role
    if role in ("tool", "function"):
        return "tool", [_tool_result(message, role)]
    content = message.get("content")
    parts = _reasoning_parts(message) + _content_parts(content)
    if refusal := string_or_empty(message.get("refusal")):
        parts.append({"type": "text", "text": refusal, "refusal": True})
    audio = message.get("audio")
    if isinstance(audio, dict) and any(audio.values()):
        parts.append({**audio, "type": "audio"})
    calls = message.get("tool_calls")
    if calls is not None:
        for position, call in enumerate(objects(calls, "tool_calls")):
            parts.append(_tool_call(call, f"tool_calls[{position}]"))
    function = message.get("function_call")
    if isinstance(function, dict) and any(function.values()):  # Some servers send it empty.
        called = {"id": function.get("name"), "function": function}
        parts.append(_tool_call(called, "function_call"))
    if parts:
        return role, parts
    if content is None and role != "assistant":
        raise FormatError("The message has no content: give content, tool_calls or parts.")
    return role, [{"type": "text", "text": ""}]


def _without_repeats(text: str) -> str:
    """Reduce a repeated string to one copy: "assistantassistant" becomes "assistant".

    The stream helper of openai 3.75 concatenates the strings of all chunks, even for fields that
    every chunk repeats in full.
    """
    return text[: (text + text).find(text, 1)] if text else text


def _reasoning_parts(message: dict[str, Any]) -> list[Part]:
    """Combine all reasoning fields of a message into at most one part, so that they are kept or
    dropped together."""
    texts = [string_or_empty(message.get(field)) for field in _REASONING_FIELDS]
    text = texts[0] or texts[1]
    details = message.get("reasoning_details")
    if not details or not isinstance(details, list):
        return [{"type": "reasoning", "text": text}] if text else []
    found = (each.get("text") or each.get("summary") for each in map(object_or_empty, details))
    text = text or "\n\n".join(filter(None, map(string_or_empty, found)))
    return [{"type": "reasoning", "text": text, "reasoning_details": details}]


def _content_parts(content: Any) -> list[Part]:
    if content is None or content == "":
        return []
    if isinstance(content, str):
        return [{"type": "text", "text": content}]
    if not isinstance(content, list):
        raise FormatError("content must be a string or a list of parts.", "content")
    return [
        _content_part(part, f"content[{position}]")
        for position, part in enumerate(objects(content, "content"))
    ]


def _content_part(part: Part, field: str) -> Part:
    part_type = part.get("type")
    if not isinstance(part_type, str) or not part_type or part_type.startswith(_OTHER_FORMATS):
        raise FormatError(
            f"{field}.type must name a kind of content, such as text or image_url. Calls go into"
            " tool_calls, and results into messages with the role tool.",
            f"{field}.type",
        )
    value = part.get(part_type)
    if part_type in ("text", "refusal"):
        if not isinstance(value, str):
            raise FormatError(f"{field}.{part_type} must be a string.", f"{field}.{part_type}")
        return (
            {**part, "type": "text", "text": value, "refusal": True}
            if part_type == "refusal"
            else part
        )
    is_mistrals = part_type in ("image_url", "input_audio") and isinstance(value, str)
    if part_type in _CONTENT_TYPES and not isinstance(value, dict) and not is_mistrals:
        raise FormatError(f"{field}.{part_type} must be an object.", f"{field}.{part_type}")
    return part


def _tool_result(message: dict[str, Any], role: str) -> Part:
    id_field = "tool_call_id" if role == "tool" else "name"
    if not isinstance(message.get(id_field, 0), (str, type(None))):
        raise FormatError(f"{id_field} must name the call that a {role} message answers.", id_field)
    call_id = call_id_in(message, id_field, id_field)
    content = message.get("content")
    if content is None and role == "tool":
        raise FormatError("content is required in a tool message.", "content")
    output = content if isinstance(content, str) else _content_parts(content)
    return {"type": "tool_result", "tool_call_id": call_id, "output": output}


def _tool_call(call: dict[str, Any], field: str) -> Part:
    kind = require_text(call.get("type") or "function", f"{field}.type")
    if kind != "custom" and isinstance(call.get("function"), dict):
        kind = "function"  # This includes Kimi's `builtin_function`.
    target = call.get(kind)
    if not isinstance(target, dict):
        raise FormatError(f"{field}.{kind} must be an object.", f"{field}.{kind}")
    extra = {name: call[name] for name in call if name not in ("id", "index", kind, *_CALL_FIELDS)}
    part = {**extra, "type": "tool_call", "tool_call_id": call_id_in(call, "id", f"{field}.id")}
    if kind not in ("function", "custom"):
        return {**part, "name": string_or_empty(target.get("name")) or kind, "input": target}
    part["name"] = require_text(target.get("name"), f"{field}.{kind}.name")
    if kind == "custom":
        return {**part, "input": target.get("input", ""), "custom": True}
    return {**part, "input": arguments_value(target.get("arguments", ""))}


def arguments_value(given: Any) -> Any:
    """Parse a tool call's `arguments`, a JSON string that a model wrote.

    Returns the decoded object, or `given` unchanged if it is not a string with a valid JSON object.
    """
    decoded = decoded_object(given) if isinstance(given, str) else None
    return given if decoded is None else decoded


def arguments_text(value: Any, style: str | None = None) -> str:
    """Serialize a tool call's input as the `arguments` string of OpenAI's formats.

    A string is returned unchanged. The JSON is compact unless `style` contains "spaced".
    """
    if isinstance(value, str):
        return value
    if style and "spaced" in style:
        return _spaced(value)
    return compact({} if value is None else value)


_spaced = json.JSONEncoder(ensure_ascii=False).encode


# Rebuilding a message as the client sent it.


def detect_style(message: dict[str, Any]) -> str | None:
    """Describe how a message was written, so that `build_message` can reproduce it.

    Returns None for the usual form, or else some of these words, separated by spaces:

    - `list`: the content is a list with a single part.
    - `spaced`: tool arguments contain spaces after colons, as `json.dumps` writes them.
    - The names of the fields that contain reasoning, unless that is only `reasoning_content`.
    """
    content = message.get("content")
    is_list = isinstance(content, list) and len(content) == 1 and message.get("role") != "tool"
    calls = message.get("tool_calls") or ()
    calls = calls if isinstance(calls, list) else ()
    texts = (
        object_or_empty(object_or_empty(call).get("function")).get("arguments") for call in calls
    )
    is_spaced = any(arguments_style(text) for text in texts)
    fields = [field for field in (*_REASONING_FIELDS, "reasoning_details") if message.get(field)]
    fields = [] if fields == ["reasoning_content"] else fields
    words = ["list"] if is_list else []
    if is_spaced:
        words.append("spaced")
    return " ".join(words + fields) or None


def arguments_style(arguments: Any) -> str | None:
    """Return "spaced" if a tool call's JSON arguments have a space after a key, or else None."""
    return "spaced" if isinstance(arguments, str) and '": ' in arguments else None


def build_message(message: Message, style: str | None) -> dict[str, Any]:
    """Convert stored parts back into a chat message, as the reverse of `parse_message`.

    The result is the usual form for these parts. `formats.originals` records how the client's
    message differed from it.
    """
    role, parts = message["role"], message["parts"]
    if role == "tool" and len(parts) == 1 and parts[0]["type"] == "tool_result":
        part = parts[0]
        return {"role": role, "tool_call_id": part["tool_call_id"], "content": part["output"]}
    words = (style or "").split()
    content: list[Part] = []
    calls: list[dict[str, Any]] = []
    reasoning: dict[str, Any] = {}
    for part in parts:
        if _is_content(part, role):
            content.append(part)
        elif part["type"] == "tool_call":
            calls.append(_rebuild_call(part, style))
        elif part["type"] == "reasoning":
            reasoning = _rebuild_reasoning(part, words)
    rebuilt: dict[str, Any] = {"role": role, "content": content or None}
    if len(content) == 1 and content[0]["type"] == "text" and "list" not in words:
        rebuilt["content"] = content[0]["text"]
    if calls:
        rebuilt["tool_calls"] = calls
    rebuilt |= reasoning
    return rebuilt


def _rebuild_reasoning(part: Part, style_words: list[str]) -> dict[str, Any]:
    """Convert a stored reasoning part back into the message fields in which the client sent it.
    `style_words` includes the names of those fields; the default is `reasoning_content`."""
    fields = [word for word in style_words if word.startswith("reasoning")]
    return {field: part.get(field, part["text"]) for field in fields or ["reasoning_content"]}


def _is_content(part: Part, role: str) -> bool:
    kind = part["type"]
    return kind not in ("reasoning", "tool_call") and not (kind == "audio" and role == ASSISTANT)


def _rebuild_call(part: Part, style: str | None) -> dict[str, Any]:
    extra = {name: part[name] for name in part if name not in _CALL_FIELDS}
    if part.get("custom"):
        target = {"name": part["name"], "input": part["input"]}
        return {"id": part["tool_call_id"], "type": "custom", "custom": target, **extra}
    target = {"name": part["name"], "arguments": arguments_text(part["input"], style)}
    return {"id": part["tool_call_id"], "type": "function", "function": target, **extra}


_CALL_FIELDS = frozenset({"type", "tool_call_id", "name", "input", "custom"})


# Writing a request that the provider accepts.


def build_body(grouped: GroupedTurns, rules: Rules, omitted: Omissions) -> dict[str, Any]:
    """Write the turns as `{"messages": […]}`, for `chat.completions.create`."""
    messages: list[dict[str, Any]] = []
    for turn in grouped.turns:
        if turn.speaker == ASSISTANT:
            messages += _assistant_turn(turn, rules, omitted)
        else:
            message = _user_or_system_message(turn, rules, omitted)
            if message is not None:
                messages.append(message)
    return {"messages": messages}


def _user_or_system_message(turn: Turn, rules: Rules, omitted: Omissions) -> dict[str, Any] | None:
    """Write a user or system message. Returns None for a system message with no part that can be
    sent; a user message contains a placeholder text in that case."""
    role, pieces = turn.speaker, turn.pieces
    if role == SYSTEM and turn.message["role"] == "developer":
        if rules.openai_features:
            role = "developer"
        else:
            omitted.add_message(turn.message, "role_changed", "sent as a system message")
    fields = _extra_fields(pieces, rules, omitted)
    is_list = _stays_a_list(pieces, rules, omitted)
    if len(pieces) == 1 and pieces[0].kind == TEXT and not is_list:
        return {"role": role, "content": pieces[0].text, **fields}
    content = [
        part for piece in pieces if (part := _request_part(piece, role, rules, omitted)) is not None
    ]
    if not content and role == USER:
        return {"role": role, "content": left_out(pieces), **fields}
    return {"role": role, "content": content, **fields} if content else None


def _stays_a_list(pieces: Sequence[Piece], rules: Rules, omitted: Omissions) -> bool:
    """Whether to send a message's `content` as a list, because the client sent it as one."""
    # A list of plain text becomes a string for models with a chat template, because some templates
    # print nothing for such a list.
    content = (sole_original(pieces) or {}).get("content")
    if not isinstance(content, list):
        return False
    if rules.chat_template and content and all(part.keys() == {"type", "text"} for part in content):
        omitted.add_message(pieces[0].message, "converted", "a list of text sent as a string")
        return False
    return True


def _extra_fields(pieces: Sequence[Piece], rules: Rules, omitted: Omissions) -> dict[str, Any]:
    """Return the client's message fields other than the role, content, reasoning and tool calls,
    such as `name`. Fields that the request does not accept are dropped and reported."""
    fields: dict[str, Any] = {}
    for piece in pieces:
        if piece.by_other_model and (name := unknown_fields(piece.message).get("name")):
            fields["name"] = name
        if piece.original is not None and not _WRITTEN.issuperset(piece.original):
            fields |= request_fields(piece.original, *_WRITTEN, *_RESPONSE_ONLY)
            lost = [
                name
                for name in _RESPONSE_ONLY
                if name in piece.original and _has_value(piece.original[name])
            ]
            if lost:
                omitted.add_message(
                    piece.message, "field_dropped", f"fields of answers only: {', '.join(lost)}"
                )
        if "name" in fields and piece.kind != RESULT and not rules.speaker_names:
            del fields["name"]
            omitted.add_message(
                piece.message, "field_dropped", "the model takes no name of a speaker"
            )
        elif piece.kind != RESULT:
            adapt_speaker_name(fields, piece.message, rules, omitted)
    return fields


def adapt_speaker_name(
    fields: dict[str, Any], message: Message, rules: Rules, omitted: Omissions
) -> None:
    """Replace the characters that OpenAI refuses in the `name` of a message's `fields`, in
    place."""
    name = fields.get("name")
    if rules.openai_features and isinstance(name, str) and _NOT_IN_NAME.search(name):
        fields["name"] = _NOT_IN_NAME.sub("_", name)
        omitted.add_message(message, "renamed", "speaker renamed")


_NOT_IN_NAME = re.compile(r"[\s<|\\/>]")
"""OpenAI's error message gives the opposite of this class as the pattern for a name."""
_WRITTEN = frozenset(
    {"role", "content", "tool_calls", "tool_call_id", "reasoning_details", *_REASONING_FIELDS}
)
# `refusal` and `audio` are sent as text instead, and `function_call` as a tool call.
_RESPONSE_ONLY = (
    *("annotations", "citations", "search_results", "executed_tools"),
    *("refusal", "audio", "function_call"),
)
"""Fields of an assistant's response that are not copied into a request, because providers reject or
have deprecated them there."""


def _has_value(value: Any) -> bool:
    return any(value.values()) if isinstance(value, dict) else bool(value)


def _request_part(piece: Piece, role: str, rules: Rules, omitted: Omissions) -> Part | None:
    is_rejected_file = piece.media and piece.part["type"] == "file" and not rules.file_parts
    if isinstance(piece.part.get("input_audio"), str) and not _may_be_mistral(rules):
        omitted.add(piece, "converted", "sound in Mistral's shape sent in OpenAI's")
    if omitted.is_as_it_came(piece) and not is_rejected_file:
        return _original_part(piece.part)
    if piece.kind in (TEXT, REASONING):
        return {"type": "text", "text": piece.text}
    if role == USER and piece.media and piece.media.kind == "file" and not rules.file_parts:
        named = {"document_name": piece.media.name} if piece.media.name else {}
        return {"type": "document_url", "document_url": piece.media.data_url, **named}
    part = _media_part(piece) if role == USER else None
    if part is None:
        omitted.add_dropped(piece, f"a {role} message of OpenAI's cannot hold {piece.part['type']}")
    return part


def _original_part(part: Part) -> Part:
    if part["type"] == "text" and part.get("refusal") is True:
        rest = {name: value for name, value in part.items() if name != "text"}
        return {**rest, "type": "refusal", "refusal": part["text"]}
    return part if part["type"] == "text" and len(part) == 2 else without_nulls(part)


def _media_part(piece: Piece) -> Part | None:
    """Write media as a part of a user message. Returns None if OpenAI does not accept the media."""
    part, media = piece.part, piece.media
    if media is None:
        return None
    if part["type"] in _CONTENT_TYPES and isinstance(part.get(part["type"]), dict):
        return {"type": part["type"], part["type"]: part[part["type"]]}
    if media.kind == "image" and media.data_url:
        # The detail level must be kept, because the image's tokens were counted with it.
        detail = _DETAILS.get(read_claims(part, 0).detail, {})
        return {"type": "image_url", "image_url": {"url": media.data_url, **detail}}
    if media.kind == "audio" and media.data:
        form = "mp3" if media.mime in ("audio/mpeg", "audio/mp3") else "wav"
        return {"type": "input_audio", "input_audio": {"data": media.data, "format": form}}
    if media.kind != "file" or not (media.data or media.file_id):
        return None
    if media.file_id:
        return {"type": "file", "file": {"file_id": media.file_id}}
    return {"type": "file", "file": {"filename": media.name or "file", "file_data": media.data_url}}


def _assistant_turn(turn: Turn, rules: Rules, omitted: Omissions) -> list[dict[str, Any]]:
    """Write an assistant turn: its messages, the tool results, and then a user message with any
    media from the results, because tool messages can contain only text."""
    messages = []
    for pieces in _by_message(turn.pieces):
        if message := _assistant_message(pieces, rules, omitted):
            messages.append(message)
    return messages + _result_messages(turn, rules, omitted) if turn.calls else messages


def _by_message(pieces: list[Piece]) -> list[list[Piece]]:
    """Group the pieces of an assistant turn into the messages that will be sent.

    Text messages that the client sent separately stay separate. Everything from the first message
    with a tool call onward is merged, because tool results must directly follow that message.
    """
    if len(pieces) < 2:
        return [pieces] if pieces else []
    groups: list[list[Piece]] = []
    for _, run in groupby(pieces, lambda piece: id(piece.message)):
        group, last = list(run), groups[-1] if groups else []
        is_apart = group[0].original is not None and last and last[0].original is not None
        if not last or (
            is_apart and last[-1].kind == TEXT and not any(each.kind == CALL for each in last)
        ):
            groups.append(group)
        else:
            last += group
    return groups


def _assistant_message(
    pieces: list[Piece], rules: Rules, omitted: Omissions
) -> dict[str, Any] | None:
    """Write one assistant message. Returns None if it has no text or tool call that can be sent."""
    omitted.add_joined(pieces)
    is_list = _stays_a_list(pieces, rules, omitted)
    envelope = unpacked([body for piece in pieces if (body := envelope_of(piece))])
    content, reasoning, calls = _split_pieces(pieces, is_list, envelope, rules, omitted)
    # People may read reasoning by itself, but a request needs text or a tool call with it.
    if not content and not calls and not (reasoning and rules.is_history):
        for piece in reasoning:
            omitted.add(piece, "reasoning_dropped", "reasoning that led to nothing")
        return None
    message: dict[str, Any] = {"role": ASSISTANT}
    if content and is_list:
        message["content"] = [_request_part(piece, ASSISTANT, rules, omitted) for piece in content]
    elif content:
        message["content"] = "\n\n".join([piece.text for piece in content])
    else:
        message |= _empty_content(sole_original(pieces))
    message |= _reasoning_fields(pieces, reasoning, rules, omitted)
    message |= _extra_fields(pieces, rules, omitted)
    message |= request_fields(envelope.fields, "role", "content", "tool_calls")
    return {**message, "tool_calls": calls} if calls else message


def _split_pieces(
    pieces: list[Piece], is_list: bool, envelope: Envelope, rules: Rules, omitted: Omissions
) -> tuple[list[Piece], list[Piece], list[dict[str, Any]]]:
    """Split an assistant message into `(content, reasoning, tool_calls entries)`.

    Anything else is dropped and reported. `is_list` is true if `content` will be sent as a list.
    """
    content: list[Piece] = []
    reasoning: list[Piece] = []
    calls: list[dict[str, Any]] = []
    for piece in pieces:
        if piece.kind == CALL:
            calls.append(_signed_call(piece, not calls, envelope, rules, omitted))
        elif envelope_of(piece):
            # The signature only carries the envelope, whose fields are sent separately.
            if piece.text:
                reasoning.append(replace(piece, signature=None))
        elif piece.kind == TEXT or (is_list and _stays_in_content(piece, rules, omitted)):
            content.append(piece)
        elif piece.kind == REASONING:
            reasoning.append(piece)
        else:
            omitted.add_dropped(piece, "a model's message of OpenAI's holds text and calls only")
    return content, reasoning, calls


def _stays_in_content(piece: Piece, rules: Rules, omitted: Omissions) -> bool:
    """Whether a part other than text can stay unchanged in an assistant's `content` list."""
    if piece.is_refused or not _is_content(piece.part, ASSISTANT):
        return False
    is_mistral_thinking = isinstance(piece.part.get("thinking"), list)
    if is_mistral_thinking and not _may_be_mistral(rules):
        return False
    return omitted.is_as_it_came(piece)


def _signed_call(
    call: Piece, is_first: bool, envelope: Envelope, rules: Rules, omitted: Omissions
) -> dict[str, Any]:
    """Write a tool call as a `tool_calls` entry, including any signature that the model needs back,
    such as Gemini's thought signature.

    `envelope` holds the extra fields that the gateway saved from the model's response, if any.
    """
    entry = _request_call(call, rules, omitted)
    if saved := object_or_empty(envelope.calls.get(call.part.get("tool_call_id", ""))):
        function = object_or_empty(saved.get("function")) | entry.get("function", {})
        return saved | entry | ({"function": function} if function else {})
    if "reasoning_details" not in envelope.fields:  # OpenRouter keeps the signature there.
        entry |= _signature_field(call, is_first, rules, omitted)
    return entry


def _empty_content(original: dict[str, Any] | None) -> dict[str, Any]:
    """Return the `content` field of an assistant message without text, in the form that the client
    used: absent, empty or null."""
    if original is not None and "content" not in original:
        return {}
    if original is not None and not original["content"]:
        return {"content": original["content"]}
    return {"content": None}


def foreign_fields(answer: dict[str, Any]) -> dict[str, Any]:
    """Return the fields of an assistant's chat message that must be sent back to the model, but
    have no equivalent in the Responses API, such as `reasoning_details`."""
    known = (*_WRITTEN - {"reasoning_details"}, *_RESPONSE_ONLY, "images")
    return {name: value for name, value in request_fields(answer, *known).items() if value}


def _may_be_mistral(rules: Rules) -> bool:
    model = rules.model
    return not model.name or model.is_unidentified or model.provider == "mistral"


def _reasoning_fields(
    pieces: list[Piece], reasoning: list[Piece], rules: Rules, omitted: Omissions
) -> dict[str, Any]:
    """Return the fields that carry an assistant message's reasoning.

    The client's fields are kept if this model may have written them and can read them. Otherwise
    the reasoning is sent as plain text in the field that the model reads, or dropped.
    """
    original = sole_original(pieces) or {}
    given = {}
    for name in _REASONING_FIELDS:
        if original.get(name) is not None:
            given[name] = original[name]
    if not (given or reasoning or rules.calls_need_reasoning):
        return {}
    if details := original.get("reasoning_details"):
        given["reasoning_details"] = _repaired_details(details, pieces[0], omitted)
    if given and _can_resend_reasoning(given, pieces[0].message, reasoning, rules, omitted):
        return given
    text = "\n\n".join(piece.text for piece in reasoning)
    for piece in reasoning:
        _report_changed_reasoning(piece, text, given, rules, omitted)
    return _plain_reasoning_field(text, pieces, rules, omitted)


def _can_resend_reasoning(
    given: dict[str, Any],
    message: Message,
    reasoning: list[Piece],
    rules: Rules,
    omitted: Omissions,
) -> bool:
    """Whether the reasoning fields that the client sent (`given`) can be sent back unchanged."""
    may_be_from_this_model = (
        "reasoning_details" in given
        or "model" in message["metadata"]
        or rules.writes_reasoning
        or bool(rules.reasoning_field)
    )
    # The client's fields must not bring back reasoning that was dropped or changed.
    is_intact = bool(reasoning) == any(given.values()) and not any(map(omitted.has, reasoning))
    # Ollama reads only the field `reasoning`.
    is_read = rules.reasoning_field != "reasoning" or "reasoning" in given
    return may_be_from_this_model and is_intact and is_read


def _report_changed_reasoning(
    piece: Piece, text: str, given: dict[str, Any], rules: Rules, omitted: Omissions
) -> None:
    """Report what a reasoning part loses when the message's reasoning is sent as plain `text`
    instead of in the fields that the client sent (`given`)."""
    if not rules.reasoning_field or not text:
        omitted.add(piece, "reasoning_dropped", "reasoning that the model does not take")
    elif piece.signature or piece.is_refused or "reasoning_details" in piece.part:
        omitted.add(piece, "field_dropped", "reasoning sent without its signature")
    elif piece.original is not None and given.keys() != {rules.reasoning_field}:
        omitted.add(piece, "converted", f"reasoning sent as {rules.reasoning_field}")


def _plain_reasoning_field(
    text: str, pieces: list[Piece], rules: Rules, omitted: Omissions
) -> dict[str, Any]:
    """Return `text` in the field from which the model reads reasoning, or {} if it reads none."""
    if not rules.reasoning_field:
        return {}
    if not text and rules.calls_need_reasoning and any(piece.kind == CALL for piece in pieces):
        # DeepSeek and Kimi reject a tool call without reasoning, even if another model made it.
        omitted.add_message(
            pieces[-1].message, "placeholder_added", f"a blank {rules.reasoning_field} added"
        )
        text = " "
    return {rules.reasoning_field: text} if text else {}


def _repaired_details(details: Any, piece: Piece, omitted: Omissions) -> Any:
    """Return OpenRouter's `reasoning_details` with repeated `id` and `format` values reduced to one
    copy. OpenAI's SDK repeats them when it joins the chunks of a streamed response."""
    if not isinstance(details, list):
        return details
    repaired = [
        {name: _repaired_field(name, value) for name, value in each.items()}
        if isinstance(each, dict)
        else each
        for each in details
    ]
    if repaired != details:
        omitted.add_message(
            piece.message, "converted", "repetitions of a stream helper removed", piece.position
        )
    return repaired


def _repaired_field(name: str, value: Any) -> Any:
    is_name = name in ("id", "format") and isinstance(value, str)
    # A short value may repeat by chance: the id `11` must not become `1`.
    return _without_repeats(value) if is_name and len(_without_repeats(value)) > 2 else value


def _request_call(call: Piece, rules: Rules, omitted: Omissions) -> dict[str, Any]:
    is_custom = call.part.get("custom") is True
    if (
        omitted.is_as_it_came(call)
        and (rules.openai_features or not is_custom)
        and (entry := _original_call(call))
    ):
        # `index` is left over from streaming. Its removal is reported only for other providers,
        # because some of them also accept it in requests.
        if entry.pop("index", None) is not None and not rules.openai_features:
            omitted.add_message(call.message, "field_dropped", "the index of calls left out")
        function = entry.get("function")
        if isinstance(function, dict) and not isinstance(function.get("arguments"), str):
            omitted.add_message(
                call.message, "converted", "arguments sent as a string of JSON", call.position
            )
            entry["function"] = {**function, "arguments": arguments_text(call.value)}
        return entry
    if rules.openai_features and rules.custom_calls and is_custom and isinstance(call.value, str):
        target = {"name": call.name, "input": call.value}
        return {"id": call.call_id, "type": "custom", "custom": target}
    if is_custom:
        omitted.add(call, "converted", "a custom call sent as that of a function")
    value = {"input": call.value} if is_custom else call.value
    target = {"name": call.name, "arguments": arguments_text(value)}
    return {"id": call.call_id, "type": "function", "function": target}


def _signature_field(
    call: Piece, is_first: bool, rules: Rules, omitted: Omissions
) -> dict[str, Any]:
    """Return the `extra_content` field that carries Gemini's thought signature for a tool call.

    Returns {} if no signature is needed, or if the client's message may already contain one.
    """
    original = call.original or {}
    if original and (original.get("reasoning_details") or call.part.keys() - _CALL_FIELDS):
        return {}
    value = call.signature.value if call.signature and call.signature.provider == "google" else ""
    if value and rules.model.provider != "google":
        if not rules.is_history:
            omitted.add_message(call.message, "field_dropped", SIGNATURE_LOST, call.position)
        return {}
    if not value and is_first and rules.calls_need_signature:
        omitted.add_message(
            call.message, "placeholder_added", "a stand-in signature added", call.position
        )
        value = SKIPPED_SIGNATURE
    return {"extra_content": {"google": {"thought_signature": value}}} if value else {}


def _original_call(call: Piece) -> dict[str, Any] | None:
    """Return a tool call's `tool_calls` entry as the client sent it, with its current id and name.

    Returns None if the call was in the legacy `function_call` field.
    """
    before = call.message["parts"][: call.position]
    index = [part["type"] for part in before].count("tool_call")
    calls = object_or_empty(call.original).get("tool_calls") or ()
    if index >= len(calls):
        return None
    entry = {name: value for name, value in calls[index].items() if value is not None}
    entry |= {"id": call.call_id, "type": entry.get("type") or "function"}
    for kind in ("function", "custom"):
        if isinstance(target := entry.get(kind), dict) and target.get("name"):
            kept = {name: target[name] for name in target if name not in RESPONSE_FIELDS}
            entry[kind] = {**kept, "name": call.name}
    return entry


def _result_messages(turn: Turn, rules: Rules, omitted: Omissions) -> list[dict[str, Any]]:
    messages: list[dict[str, Any]] = []
    files_after: list[Part] = []
    for result in _ordered_results(turn, rules, omitted):
        text, media = text_and_media(result)
        message: dict[str, Any] = {"role": "tool", "tool_call_id": result.call_id, "content": text}
        original = result.original or {}
        if original.get("role") == "function":
            omitted.add_message(result.message, "role_changed", "sent as a tool message")
        elif original:
            message |= _extra_fields([result], rules, omitted)
            is_unchanged = not media and original.get("content") and not omitted.has(result)
            if is_unchanged and _stays_a_list([result], rules, omitted):
                message["content"] = original["content"]
        messages.append(message)
        for piece in media:
            part = _media_part(piece)
            if part is None:
                omitted.add(
                    result,
                    "media_unsupported",
                    f"OpenAI takes no {piece.part['type']} of this kind",
                )
            else:
                omitted.add(result, "moved", "media of a result sent in a user's message")
                files_after.append(part)
    if files_after and all(call.results for call in turn.calls):
        text_part = {"type": "text", "text": MEDIA_TEXT}
        messages.append({"role": "user", "content": [text_part, *files_after]})
    return messages


def _ordered_results(turn: Turn, rules: Rules, omitted: Omissions) -> list[Piece]:
    """Return a turn's tool results in the order in which they are sent."""
    results = [result for call in turn.calls for result in call.results]
    if not any(map(is_not, results, turn.results, strict=False)):
        return results
    # OpenAI pairs results with calls by id, so the client's order can stay.
    if rules.openai_features and all(result.original is not None for result in results):
        return turn.results
    # Chat templates print results without ids, so only the order pairs them with the calls.
    for result in results:
        omitted.add_message(result.message, "moved", "sent in the order of the calls")
    return results
