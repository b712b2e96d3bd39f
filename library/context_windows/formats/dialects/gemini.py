"""Parses and writes Gemini's `Content` objects, as used by google-genai and the JavaScript SDK.

Gemini's parts have no `type`, and their fields can be in camelCase (`functionCall`) or snake_case
(`function_call`). A tool call often has no id. Its name then serves as the id, with a number
appended for further calls of that tool in the same message.

Source: google-genai 3.10.0, `types.Part`.
"""

from collections import Counter
from itertools import zip_longest
from operator import is_not
from typing import Any

import msgspec

from context_windows.formats.dialects.anthropic import input_object
from context_windows.formats.omissions import Omissions
from context_windows.formats.rules.request_rules import Rules, is_gemini_code
from context_windows.formats.turns import (
    ASSISTANT,
    SYSTEM,
    USER,
    CrossesBoundary,
    GroupedTurns,
    Turn,
    left_out,
    request_fields,
    sole_original,
    without_nulls,
)
from context_windows.messages.media import Media
from context_windows.messages.outputs import text_and_media
from context_windows.messages.parts import CALL, MEDIA, REASONING, RESULT, TEXT, Piece
from context_windows.messages.shapes import (
    FormatError,
    Message,
    ParsedMessage,
    Part,
    compact,
    decoded_object,
    object_or_empty,
    objects,
    require_text,
)

MODEL = "model"

SKIPPED_SIGNATURE = "skip_thought_signature_validator"
"""The value that Google documents for a tool call without a thought signature, such as a call that
another model made. Gemini would otherwise reject the call."""

_SNAKE = {
    "functionCall": "function_call",
    "functionResponse": "function_response",
    "inlineData": "inline_data",
    "fileData": "file_data",
    "thoughtSignature": "thought_signature",
    "mimeType": "mime_type",
    "fileUri": "file_uri",
    "displayName": "display_name",
}
_CAMEL = {snake: camel for camel, snake in _SNAKE.items()}


def parse_message(content: dict[str, Any]) -> ParsedMessage:
    """Convert a `Content` into a role and the parts that are stored. Raises `FormatError` if the
    content is invalid."""
    role = content.get("role") or USER
    counts: Counter[str] = Counter()
    parts = [
        _part(part, counts, f"parts[{position}]")
        for position, part in enumerate(objects(content.get("parts"), "parts"))
    ]
    if parts and all(part["type"] == "tool_result" for part in parts):
        return "tool", parts
    return ASSISTANT if role == MODEL else require_text(role, "role"), parts


def _part(given: Part, counts: Counter[str], field: str) -> Part:
    part = {name: value for name, value in _in_camel(given).items() if value is not None}
    part.pop("type", None)
    signature = part.pop("thoughtSignature", None)
    parsed = _canonical(part, counts, field)
    if signature is not None:
        parsed["thoughtSignature"] = signature
    return parsed


def _canonical(part: Part, counts: Counter[str], field: str) -> Part:
    if isinstance(text := part.get("text"), str):
        if part.get("thought") is True:
            return {"type": "reasoning", "text": text}
        return {"type": "text", "text": text}
    if isinstance(call := part.get("functionCall"), dict):
        name = require_text(call.get("name"), f"{field}.functionCall.name")
        call_id = call.get("id") or _id_by_name(name, counts)
        value = call.get("args") or {}
        return {"type": "tool_call", "tool_call_id": call_id, "name": name, "input": value}
    if isinstance(response := part.get("functionResponse"), dict):
        name = require_text(response.get("name"), f"{field}.functionResponse.name")
        call_id = response.get("id") or _id_by_name(name, counts)
        output = _output(response)
        return {"type": "tool_result", "tool_call_id": call_id, "name": name, "output": output}
    for name in ("functionCall", "functionResponse"):
        if name in part:
            raise FormatError(f"{field}.{name} must be an object.", f"{field}.{name}")
    if file := _file(part):
        return file
    if not part:
        raise FormatError(f"{field} is empty.", field)
    return {"type": "gemini", **part}


def _file(part: Part) -> Part | None:
    for field, where, name in (("inlineData", "data", "data"), ("fileData", "fileUri", "url")):
        if isinstance(data := part.get(field), dict):
            data = _in_camel(data)
            file = {"type": "file", "mediaType": data.get("mimeType") or "", name: data.get(where)}
            title = data.get("displayName")
            return {**file, "filename": title} if isinstance(title, str) else file
    return None


def _output(function_response: Part) -> Any:
    """Return the output of a `functionResponse`: its `response` object, or, if it has files, a list
    with a text part followed by the file parts."""
    response, parts = function_response.get("response"), function_response.get("parts")
    given = parts if isinstance(parts, list) else ()
    files = [file for part in given if isinstance(part, dict) and (file := _file(_in_camel(part)))]
    if not files:
        return response
    text = response.get("output") if isinstance(response, dict) and len(response) == 1 else None
    return [{"type": "text", "text": text if isinstance(text, str) else compact(response)}, *files]


def _in_camel(part: Part) -> Part:
    return {_CAMEL.get(name, name): value for name, value in part.items()}


def _id_by_name(name: str, counts: Counter[str]) -> str:
    counts[name] += 1
    return name if counts[name] == 1 else f"{name}:{counts[name]}"


def detect_style(content: dict[str, Any]) -> str | None:
    """Return "snake" if the parts use snake_case fields, as the Python SDK's dumps do, and None if
    they use the API's camelCase."""
    names = (name for part in content["parts"] for name in part)
    return "snake" if any(name in _CAMEL for name in names) else None


def build_message(message: Message, style: str | None) -> dict[str, Any]:
    """Convert stored parts back into a `Content`, as the reverse of `parse_message`.

    The result is the usual form for these parts. `formats.originals` records how the client's
    message differed from it.
    """
    counts: Counter[str] = Counter()
    parts = [_rebuild_part(part, counts) for part in message["parts"]]
    role = MODEL if message["role"] == ASSISTANT else message["role"]
    content = {"role": USER if role == "tool" else role, "parts": parts}
    return _in_snake(content) if style == "snake" else content


def _rebuild_part(part: Part, counts: Counter[str]) -> Part:
    kind = part["type"]
    rebuilt: Part
    if kind == "text":
        rebuilt = {"text": part["text"]}
    elif kind == "reasoning":
        rebuilt = {"text": part["text"], "thought": True}
    elif kind == "tool_call":
        call_id, name = part["tool_call_id"], part["name"]
        rebuilt = {"functionCall": _named(call_id, name, counts, {"args": part["input"]})}
    elif kind == "tool_result":
        call_id, name = part["tool_call_id"], part.get("name", "")
        rebuilt = {
            "functionResponse": _named(call_id, name, counts, _rebuild_response(part["output"]))
        }
    elif kind == "file":
        rebuilt = _rebuild_file(part)
    else:
        rebuilt = {name: value for name, value in part.items() if name != "type"}
    if "thoughtSignature" in part:
        rebuilt["thoughtSignature"] = part["thoughtSignature"]
    return rebuilt


def _rebuild_response(output: Any) -> Part:
    if not isinstance(output, list) or not all(_is_content(part) for part in output):
        return {"response": output}
    text = output[0].get("text", "")
    files = [_rebuild_file(part) for part in output[1:]]
    return {"response": decoded_object(text) or {"output": text}, "parts": files}


def _is_content(part: Any) -> bool:
    return isinstance(part, dict) and ("text" in part or "mediaType" in part)


def _rebuild_file(part: Part) -> Part:
    fields = {"mimeType": part["mediaType"]}
    if "filename" in part:
        fields["displayName"] = part["filename"]
    if "url" in part:
        return {"fileData": {"fileUri": part["url"], **fields}}
    return {"inlineData": {"data": part.get("data"), **fields}}


def _named(call_id: str, name: str, counts: Counter[str], payload: Part) -> Part:
    by_name = _id_by_name(name, counts)
    return {"name": name, **payload} if call_id == by_name else {
        "id": call_id, "name": name, **payload
    }  # fmt: skip


def _in_snake(value: Any) -> Any:
    """Rename Gemini's fields to snake_case, recursively. Tool arguments and outputs are
    unchanged."""
    if isinstance(value, list):
        return [_in_snake(one) for one in value]
    if not isinstance(value, dict):
        return value
    return {
        _SNAKE.get(name, name): one if name in ("args", "response") else _in_snake(one)
        for name, one in value.items()
    }


def build_body(grouped: GroupedTurns, rules: Rules, omitted: Omissions) -> dict[str, Any]:
    """Write the turns as `{"system_instruction": …, "contents": […]}`, for `generate_content`.

    `system_instruction` belongs in the call's `config`, and is None if there is no system prompt.
    """
    system: list[Part] = []
    boundary = grouped.boundary
    before = _outline(*boundary.of_dialect) if boundary.of_dialect else None
    contents = [before] if before else []
    for turn in grouped.turns:
        if turn.speaker == SYSTEM and rules.system_messages != "anywhere":
            if before:
                raise CrossesBoundary
            system += _system_parts(turn, rules, omitted)
        elif turn.speaker == ASSISTANT:
            _add_model_turn(turn, rules, omitted, contents)
        else:
            parts = _parts(turn.pieces, rules, omitted) or [{"text": left_out(turn.pieces)}]
            _add_content(contents, _Content(turn.speaker, list(turn.pieces), parts), rules)
    written = [_content(each, omitted) for each in contents if each is not before]
    if written:
        ends = contents[-1].pieces[:1] + contents[-1].pieces[-1:]
        boundary.of_dialect = (
            contents[-1].role,
            [(each.kind, None if each.original is None else {}) for each in ends],
        )
    return {"system_instruction": {"parts": system} if system else None, "contents": written}


class _Content(msgspec.Struct, gc=False):
    role: str
    pieces: list[Piece]
    parts: list[Part]


def _system_parts(turn: Turn, rules: Rules, omitted: Omissions) -> list[Part]:
    """Write a system turn's text for `system_instruction`. Other parts are dropped and reported."""
    parts = []
    for piece in turn.pieces:
        if piece.kind != TEXT:
            omitted.add_dropped(piece, "Gemini's system instruction holds text only")
        else:
            parts.append(_unchanged_part(piece, rules, omitted) or {"text": piece.text})
    return parts


def _outline(role: str, ends: list[tuple[int, dict[str, Any] | None]]) -> _Content:
    """Build a stand-in for the last Gemini message that is already written, with just enough detail
    to decide whether the next message must be merged into it."""
    # The stand-in has no parts. `ends` describes the message's first and last piece: the kind, and
    # {} if the client sent the piece in this format or None if not.
    return _Content(
        role, [Piece(kind, {}, {}, 0, original=original) for kind, original in ends], []
    )


def _content(content: _Content, omitted: Omissions) -> dict[str, Any]:
    omitted.add_joined(content.pieces)
    original = sole_original(content.pieces)
    fields = request_fields(original, "role", "parts") if original else {}
    return {"role": content.role, "parts": content.parts, **fields}


def _add_content(contents: list[_Content], new: _Content, rules: Rules) -> None:
    """Append the Gemini message `new` to `contents`, or merge it into the last message if the two
    belong together. Raises `CrossesBoundary` if that message is in output that was already saved
    for reuse."""
    last = contents[-1] if contents and not rules.is_history else None
    if last and last.role == new.role and _joins(last, new):
        if not last.parts:
            raise CrossesBoundary
        last.pieces.extend(new.pieces)
        last.parts.extend(new.parts)
        # The merged content now has a tool call, so it may have to join an earlier content too.
        if any(one.kind == CALL for one in new.pieces):
            _add_content(contents, contents.pop(), rules)
    elif new.parts:
        contents.append(new)


def _joins(last: _Content, new: _Content) -> bool:
    """Whether the Gemini message `new` is merged into the previous one, `last`, which has the same
    role."""
    if not last.pieces:  # It contains only media that was moved out of function responses.
        return True
    before, first = last.pieces[-1], new.pieces[0]
    if before.original is None or first.original is None:
        return last.pieces[0].kind != RESULT  # Nothing is added to function responses.
    # The client's own contents stay separate, but Gemini rejects a call after a model's content.
    return before.message is first.message or any(one.kind == CALL for one in new.pieces)


def _add_model_turn(turn: Turn, rules: Rules, omitted: Omissions, contents: list[_Content]) -> None:
    parts = _parts(turn.pieces, rules, omitted)
    if any(map(_code_parts, turn.calls)):  # Their results are among the model's own parts.
        app_calls = [call for call in turn.calls if not _code_parts(call)]
        results = [result for call in app_calls for result in call.results]
        turn = msgspec.structs.replace(turn, calls=app_calls, results=results)
    calls = turn.calls
    call_parts = [part for part in parts if _field(part, "functionCall")]
    if call_parts and rules.calls_need_signature and not _field(call_parts[0], "thoughtSignature"):
        call_parts[0]["thoughtSignature"] = SKIPPED_SIGNATURE
        omitted.add_message(
            calls[0].message, "placeholder_added", "a stand-in signature added", calls[0].position
        )
    if turn.pieces:
        _add_content(contents, _Content(MODEL, list(turn.pieces), parts), rules)
    if calls:
        _add_responses(turn, call_parts, rules, omitted, contents)


def _add_responses(
    turn: Turn, call_parts: list[Part], rules: Rules, omitted: Omissions, contents: list[_Content]
) -> None:
    """Append a Gemini message with the turn's tool results, in the order of the calls, and another
    with any files from those results. `call_parts` are the turn's `functionCall` parts."""
    responses = _Content(USER, [], [])
    files_after: list[Part] = []
    for call, part in zip_longest(turn.calls, call_parts):
        has_id = "id" in _field(part, "functionCall") if part else rules.ids_in_calls
        for result in call.results:
            response, media = _response(result, has_id, rules, omitted)
            responses.pieces.append(result)
            responses.parts.append(response)
            files_after += media
    if any(map(is_not, responses.pieces, turn.results, strict=False)):
        for result in responses.pieces:
            omitted.add_message(result.message, "moved", "sent in the order of the calls")
    if responses.parts:
        contents.append(responses)
    if files_after and all(call.results for call in turn.calls):
        contents.append(_Content(USER, [], files_after))


def _field(part: Part, name: str) -> Any:
    """Return a field of a part, whether the part spells it in camelCase or in snake_case."""
    return part.get(name) or part.get(_SNAKE[name])


def _parts(pieces: list[Piece], rules: Rules, omitted: Omissions) -> list[Part]:
    parts = []
    for piece in pieces:
        if piece.original and (part := _unchanged_part(piece, rules, omitted)) is not None:
            parts.append(part)
            continue
        if code_parts := _code_parts(piece):
            parts += code_parts
            continue
        part = _converted_part(piece, rules)
        if part is None:
            omitted.add_dropped(
                piece, f"Gemini's contents cannot hold {piece.part['type']} of this kind"
            )
            continue
        if piece.signature and piece.signature.provider == "google":
            part["thoughtSignature"] = piece.signature.value
        parts.append(part)
    return parts


def _code_parts(piece: Piece) -> list[Part]:
    """Return the code that Gemini ran and its result, if the piece is the AI SDK's form of them."""
    if piece.is_refused or not (is_gemini_code(piece) and piece.results):
        return []
    result = piece.results[0].value
    if "outcome" not in object_or_empty(result):
        return []
    return [{"executableCode": piece.value}, {"codeExecutionResult": result}]


def _original_part(piece: Piece) -> Part | None:
    parts = object_or_empty(piece.original).get("parts") or ()
    return without_nulls(parts[piece.position]) if piece.position < len(parts) else None


def _unchanged_part(piece: Piece, rules: Rules, omitted: Omissions) -> Part | None:
    """Return a part as the client sent it, without a signature or call id that this model would
    reject. Returns None if the part must be converted instead."""
    part = _original_part(piece) if omitted.is_as_it_came(piece) else None
    if part is None or (piece.kind == REASONING and (piece.is_refused or piece.by_other_model)):
        return None
    if piece.is_refused:
        part = {name: part[name] for name in part if _CAMEL.get(name, name) != "thoughtSignature"}
    if piece.kind == CALL and "id" in (call := _field(part, "functionCall")):
        call["id"] = piece.call_id
        if piece.by_other_model and not rules.ids_in_calls:
            del call["id"]
            piece.call_id = piece.name
            omitted.add_message(piece.message, "field_dropped", "call id left out", piece.position)
    elif piece.kind == CALL:
        piece.call_id = piece.name  # Without an id, a pending call is known by its name.
    return part


def _converted_part(piece: Piece, rules: Rules) -> Part | None:
    if piece.kind == TEXT:
        return {"text": piece.text}
    if piece.kind == REASONING:
        is_google = piece.signature is not None and piece.signature.provider == "google"
        return {"text": piece.text, "thought": True} if is_google or rules.is_history else None
    if piece.kind == CALL:
        call = {"name": piece.name, "args": input_object(piece.value)}
        if rules.ids_in_calls:
            return {"functionCall": {"id": piece.call_id, **call}}
        piece.call_id = piece.name  # Without an id, a pending call is known by its name.
        return {"functionCall": call}
    if piece.kind == MEDIA and piece.media:
        return _media(piece.media)
    if piece.part["type"] == "gemini":
        return {name: value for name, value in piece.part.items() if name != "type"}
    return None


def _media(media: Media) -> Part | None:
    if media.data and "*" not in media.mime and media.mime:
        return {"inlineData": {"mimeType": media.mime, "data": media.data}}
    if media.url and "*" not in media.mime:
        return {"fileData": {"mimeType": media.mime, "fileUri": media.url}}
    return None


def _response(
    result: Piece, has_id: bool, rules: Rules, omitted: Omissions
) -> tuple[Part, list[Part]]:
    """Write a tool result as a `functionResponse` part, and return it with the media parts that
    must be sent after it. `has_id` is true if the matching call is sent with an id."""
    original = _original_part(result)
    if original is not None and omitted.is_as_it_came(result):
        response = _field(original, "functionResponse")
        # Files inside a response need Gemini 3, which is also the first version with call ids.
        has_files = bool(response.get("parts")) and not rules.ids_in_calls
        if isinstance(response.get("response"), dict) and not has_files:
            _match_call_id(response, result, has_id, omitted)
            return original, []
    value = result.value
    text, pieces = text_and_media(result)
    media = _parts(pieces, rules, omitted)
    if media:
        omitted.add(result, "moved", "media of a result sent in a user's message")
    elif original is not None:
        omitted.add(result, "converted", "an output sent in an object")
    if not isinstance(value, dict) or not value or pieces:
        value = {"error" if result.is_error else "output": text}
    response = {"name": result.name, "response": value}
    return {"functionResponse": {"id": result.call_id, **response} if has_id else response}, media


def _match_call_id(response: Part, result: Piece, has_id: bool, omitted: Omissions) -> None:
    """Update the `id` of a function response, or remove it if the call is sent without an id."""
    if has_id and "id" in response:
        response["id"] = result.call_id
    elif not has_id and response.pop("id", None):
        omitted.add_message(result.message, "field_dropped", "call id left out", result.position)
