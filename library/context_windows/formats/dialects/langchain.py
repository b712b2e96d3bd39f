"""Parses and writes LangChain's messages, in the form of `messages_to_dict` and
`messages_from_dict`.

A content block can be in the provider's format or in LangChain's. Tool calls are in `tool_calls`,
and are often repeated in the content.

Source: langchain-core 1.9.5 (`messages/`).
"""

from typing import Any

from context_windows.formats.dialects.anthropic import thinking_block
from context_windows.formats.dialects.responses import reasoning_item
from context_windows.formats.omissions import Omissions
from context_windows.formats.rules.request_rules import Rules
from context_windows.formats.turns import (
    ASSISTANT,
    SYSTEM,
    USER,
    GroupedTurns,
    Turn,
    left_out,
    message_fields,
    sole_original,
)
from context_windows.messages.media import Media
from context_windows.messages.outputs import contents
from context_windows.messages.parts import CALL, REASONING, TEXT, Piece
from context_windows.messages.shapes import (
    NO_ID,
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
)

_ROLES = {"human": USER, "ai": ASSISTANT, "system": SYSTEM, "tool": "tool", "function": "tool"}
_TYPES = {USER: "human", ASSISTANT: "ai", SYSTEM: "system", "tool": "tool"}
_CALL_BLOCKS = ("tool_call", "tool_use", "function_call", "tool_call_chunk")


def parse_message(message: dict[str, Any]) -> ParsedMessage:
    """Convert a LangChain message into a role and the parts that are stored. Raises `FormatError`
    if the message is invalid."""
    data = message_fields(message)
    names = message.get("id")
    is_dumped = "kwargs" in message and isinstance(names, list)
    kind = names[-1] if is_dumped and names else message.get("type")
    kind = require_text(kind, "type").removesuffix("Chunk").removesuffix("Message").lower()
    role = _ROLES.get(kind) or require_text(data.get("role"), "data.role")
    content = data.get("content")
    if role == "tool":
        name = "tool_call_id" if "tool_call_id" in data else "name"
        part: Part = {"type": "tool_result"}
        part["tool_call_id"] = call_id_in(data, name, "data.tool_call_id")
        part["output"] = content
        return role, [{**part, "is_error": True} if data.get("status") == "error" else part]
    parts = _reasoning(data) + _content_parts(content)
    for position, call in enumerate(objects(data.get("tool_calls") or [], "data.tool_calls")):
        parts.append(_call(call, f"data.tool_calls[{position}]"))
    for position, call in enumerate(objects(data.get("invalid_tool_calls") or [], "data")):
        parts.append(_call(call, f"data.invalid_tool_calls[{position}]"))
    return role, parts or [{"type": "text", "text": ""}]


def _reasoning(data: dict[str, Any]) -> list[Part]:
    text = object_or_empty(data.get("additional_kwargs")).get("reasoning_content")
    return [{"type": "reasoning", "text": text}] if isinstance(text, str) and text else []


def _content_parts(content: Any) -> list[Part]:
    if isinstance(content, str):
        return [{"type": "text", "text": content}] if content else []
    if not isinstance(content, list):
        raise FormatError("data.content must be a string or a list of blocks.", "data.content")
    parts = []
    for position, block in enumerate(content):
        if isinstance(block, str):
            parts.append({"type": "text", "text": block})
        elif not isinstance(block, dict) or not isinstance(block.get("type"), str):
            field = f"data.content[{position}]"
            raise FormatError(f"{field} must be a string or an object with a type.", field)
        elif block["type"] not in _CALL_BLOCKS:
            parts.append(block)
    return parts


def _call(call: dict[str, Any], field: str) -> Part:
    return {
        "type": "tool_call",
        "tool_call_id": call_id_in(call, "id", f"{field}.id"),
        "name": require_text(call.get("name"), f"{field}.name"),
        "input": call.get("args"),
    }


def detect_style(message: dict[str, Any]) -> str | None:
    """Describe how a message was written, so that `build_message` can reproduce it.

    Returns None for the usual form, or else some of these words, separated by spaces:

    - `flat`: the fields are at the top level instead of in `data`, as `model_dump()` writes them.
    - `lc`: the fields are in `kwargs`.
    - `reasoning`: the reasoning is in `additional_kwargs`.
    - `list`: the content is a list.
    - `calls`: the content repeats the tool calls as Claude's `tool_use` blocks.
    """
    data = message_fields(message)
    words = ["flat"] if data is message else ["lc"] if data is message.get("kwargs") else []
    content = data.get("content")
    if _reasoning(data):
        words.append("reasoning")
    if isinstance(content, list):
        is_call = (isinstance(block, dict) and block.get("type") == "tool_use" for block in content)
        words += ["list", "calls"] if any(is_call) else ["list"]
    return " ".join(words) or None


def build_message(message: Message, style: str | None) -> dict[str, Any]:
    """Convert stored parts back into a LangChain message, as the reverse of `parse_message`.

    The result is the usual form for these parts. `formats.originals` records how the client's
    message differed from it.
    """
    words = (style or "").split()
    role, parts = message["role"], message["parts"]
    kind = _TYPES.get(role, "chat")
    data: dict[str, Any] = {"content": "", "additional_kwargs": {}, "response_metadata": {}}
    data |= {"type": kind, "name": None}
    if kind == "tool":
        part = parts[0]
        status = "error" if part.get("is_error") else "success"
        data |= {"content": part["output"], "tool_call_id": part["tool_call_id"]}
        data |= {"artifact": None, "status": status}
    else:
        data |= _rebuild_content(parts, words)
    if kind == "ai":
        calls = [part for part in parts if part["type"] == "tool_call"]
        data |= _calls([(part["tool_call_id"], part["name"], part["input"]) for part in calls])
        data["usage_metadata"] = None
    if "lc" in words:
        name = "AIMessage" if kind == "ai" else f"{kind.capitalize()}Message"
        names = ["langchain_core", "messages", name]
        return {"lc": 1, "type": "constructor", "id": names, "kwargs": data}
    return data if "flat" in words else {"type": kind, "data": data}


def _rebuild_content(parts: list[Part], words: list[str]) -> dict[str, Any]:
    """Convert stored parts back into a LangChain message's `content` field, and into
    `additional_kwargs` if the client had put the reasoning there.

    `words` are labels for how the client wrote the message, such as "list" for list content.
    """
    data: dict[str, Any] = {}
    if "reasoning" in words and parts[0]["type"] == "reasoning" and len(parts[0]) == 2:
        data["additional_kwargs"] = {"reasoning_content": parts[0]["text"]}
        parts = parts[1:]
    blocks = [part for part in parts if part["type"] != "tool_call"]
    if "calls" in words:
        blocks = [_call_block(part) if part["type"] == "tool_call" else part for part in parts]
    is_text = "list" not in words and len(blocks) == 1 and blocks[0].keys() == {"type", "text"}
    data["content"] = blocks[0]["text"] if is_text else blocks or ""
    return data


def _call_block(part: Part) -> Part:
    call_id, name = part["tool_call_id"], part["name"]
    return {"type": "tool_use", "id": call_id, "name": name, "input": part["input"]}


def _calls(calls: list[tuple[str, str, Any]]) -> dict[str, Any]:
    """Sort `(id, name, arguments)` tuples into the fields `tool_calls` and `invalid_tool_calls`.

    A call is invalid if its arguments are not an object. A single such call in `tool_calls` would
    make LangChain reject the whole list.
    """
    fields: dict[str, list[Part]] = {"tool_calls": [], "invalid_tool_calls": []}
    for call_id, name, value in calls:
        if isinstance(value, str):
            value = decoded_object(value) or value
        call: Part = {"name": name, "args": value, "id": call_id}
        if isinstance(value, dict):
            fields["tool_calls"].append({**call, "type": "tool_call"})
        else:
            text = value if isinstance(value, str) else compact(value)
            call |= {"args": text, "error": None, "type": "invalid_tool_call"}
            fields["invalid_tool_calls"].append(call)
    return fields


def build_body(grouped: GroupedTurns, rules: Rules, omitted: Omissions) -> dict[str, Any]:
    """Write the turns as `{"messages": […]}`, for `messages_from_dict`."""
    messages: list[dict[str, Any]] = []
    for turn in grouped.turns:
        if turn.pieces and (
            data := _unchanged_data(turn, omitted) or _converted_data(turn, omitted)
        ):
            messages.append({"type": data["type"], "data": data})
        results = [result for call in turn.calls for result in call.results]
        if rules.ids_in_calls and all(result.original is not None for result in results):
            results = turn.results
        messages += [_result(result, omitted) for result in results]
    return {"messages": messages}


_NOT_SENT = ("tool_call_chunks", "chunk_position", "metadata")
"""Fields removed from a request: those of streaming chunks, and the store's `metadata`."""


def _fields(original: dict[str, Any]) -> dict[str, Any]:
    return {
        name: value for name, value in message_fields(original).items() if name not in _NOT_SENT
    }


def _unchanged_data(turn: Turn, omitted: Omissions) -> dict[str, Any] | None:
    """Return a message's `data` as the client sent it, if the turn consists of exactly that message
    and nothing in it has changed. Otherwise return None."""
    original = sole_original(turn.pieces)
    if original is None or len(turn.pieces) != len(turn.pieces[0].message["parts"]):
        return None
    for piece in turn.pieces:
        if piece.is_refused or not omitted.is_as_it_came(piece):
            return None
    for call in turn.calls:
        # The content and `additional_kwargs` may repeat the call with its old id and name.
        came_as = call.part.get("tool_call_id"), call.part.get("name")
        is_renamed = (call.call_id, call.name) != came_as
        if is_renamed or call.call_id == NO_ID:
            return None
    data = {**_fields(original), "type": _TYPES[turn.speaker]}
    if any(not isinstance(call.get("args"), dict) for call in data.get("tool_calls") or ()):
        return None
    # Invalid arguments may have been wrapped in an object since, which makes the call valid.
    are_objects = all(isinstance(call.value, dict) for call in turn.calls)
    return None if data.get("invalid_tool_calls") and are_objects else data


def _converted_data(turn: Turn, omitted: Omissions) -> dict[str, Any] | None:
    """Build a message's `data` from the pieces of a turn. Returns None if nothing can be sent."""
    omitted.add_joined(turn.pieces)
    original = sole_original(turn.pieces)
    data = _fields(original) if original else {}
    extra = object_or_empty(data.get("additional_kwargs"))
    content = _content(turn, data, extra, omitted)
    if not content and not turn.calls:
        return None
    data |= {"type": _TYPES[turn.speaker], "content": content}
    if turn.message.get("id"):
        data["id"] = turn.message["id"]
    if extra:
        data["additional_kwargs"] = {
            name: extra[name] for name in extra if name not in ("tool_calls", "function_call")
        }
    if turn.speaker == ASSISTANT:
        data |= _calls([(call.call_id, call.name, call.value) for call in turn.calls])
    if original and turn.calls:
        omitted.add_message(turn.message, "converted", "calls sent in tool_calls only")
    return data


def _content(
    turn: Turn, data: dict[str, Any], extra: dict[str, Any], omitted: Omissions
) -> str | list[Part]:
    """Write a turn's `content`. Plain text becomes a string, unless the client sent a list.

    `data` contains the fields that the client sent, if any, and `extra` their `additional_kwargs`.
    """
    pieces = turn.pieces
    if extra.get("reasoning_content") and pieces[0].position == 0:
        pieces = pieces[1:]  # The first part is the reasoning, which stays in `additional_kwargs`.
    blocks = [block for piece in pieces if (block := _block(piece, omitted)) is not None]
    content: str | list[Part] = blocks
    is_list = blocks and isinstance(data.get("content"), list)
    if not is_list and all(block["type"] == "text" and len(block) == 2 for block in blocks):
        content = "\n\n".join(block["text"] for block in blocks)
    if not content and turn.speaker == USER:
        return left_out(turn.pieces)
    return content


def _block(piece: Piece, omitted: Omissions) -> Part | None:
    part = piece.part
    if piece.kind != CALL and not piece.is_refused and omitted.is_as_it_came(piece):
        return part
    if piece.kind == TEXT:
        return {"type": "text", "text": piece.text}
    if piece.kind == CALL:
        return None
    if piece.kind == REASONING:
        if (thinking := _thinking(piece)) is None:
            omitted.add(piece, "reasoning_dropped", "reasoning that the model does not take")
        return thinking
    if piece.media:
        return _media(piece.media)
    omitted.add_dropped(piece, f"LangChain's messages cannot hold {part['type']} of this kind")
    return None


def _thinking(piece: Piece) -> Part | None:
    """Write reasoning in the format of the provider that signed it, because each of LangChain's
    provider packages reads only its provider's format. Returns None if it cannot be sent."""
    is_openais = piece.signature is not None and piece.signature.provider == "openai"
    return reasoning_item(piece) if is_openais else thinking_block(piece)


def _media(media: Media) -> Part:
    block: Part = {"type": media.kind}
    if media.mime and "*" not in media.mime:
        block["mime_type"] = media.mime
    if media.data:
        return {**block, "base64": media.data}
    return {**block, "url": media.url} if media.url else {**block, "file_id": media.file_id}


def _result(result: Piece, omitted: Omissions) -> dict[str, Any]:
    given = _fields(result.original) if result.original else {}
    value: Any = contents(result)
    if not isinstance(value, str):
        value = [block for piece in value if (block := _block(piece, omitted)) is not None]
    if given and omitted.is_as_it_came(result) and isinstance(given.get("content"), (str, list)):
        value = given["content"]
    elif given:
        omitted.add(result, "converted", "an output rewritten so that the model takes it")
    status = "error" if result.is_error else "success"
    data = given or {"name": result.name, "status": status}
    return {
        "type": "tool",
        "data": {**data, "type": "tool", "content": value, "tool_call_id": result.call_id},
    }
