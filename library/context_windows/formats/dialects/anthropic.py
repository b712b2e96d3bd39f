"""Parses and writes the messages of Anthropic's Messages API.

Content blocks are stored unchanged, because they are already valid parts.

Source: the types of anthropic 2.23.0 (`types/*_block_param.py`).
"""

from collections.abc import Collection, Sequence
from functools import partial
from typing import Any, NamedTuple

import msgspec

from context_windows.formats.omissions import AS_USER, Omissions
from context_windows.formats.rules.request_rules import Rules
from context_windows.formats.turns import (
    ASSISTANT,
    CACHE_BREAKPOINTS_MAX,
    SYSTEM,
    USER,
    Boundary,
    BreakpointBlock,
    CrossesBoundary,
    GroupedTurns,
    Turn,
    count_controls,
    has_foreign_media,
    is_bare_setting,
    left_out,
    request_fields,
    sole_original,
    unknown_fields,
)
from context_windows.messages.media import IMAGE_TYPES, PDF, Media, decoded_text
from context_windows.messages.outputs import contents
from context_windows.messages.parts import CALL, MEDIA, OTHER, REASONING, RESULT, TEXT, Piece
from context_windows.messages.shapes import (
    Message,
    ParsedMessage,
    Part,
    decoded_object,
    object_or_empty,
    require_text,
    string_or_empty,
    typed_objects,
)

_FIELDS = {
    "text": {"type", "text", "citations"},
    "image": {"type", "source", "transformations"},
    "document": {"type", "source", "citations", "context", "title"},
    "search_result": {"type", "content", "source", "title", "citations"},
    "thinking": {"type", "thinking", "signature"},
    "redacted_thinking": {"type", "data"},
    "tool_use": {"type", "id", "name", "input", "caller", "toolset_name"},
    "tool_result": {"type", "tool_use_id", "content", "is_error", "status", "toolset_name"},
    "container_upload": {"type", "file_id"},
}
"""The fields that the API accepts, by block type. The API rejects unknown fields, so blocks from
other formats are reduced to these."""

_TEXT_FIELDS = {"type", "text"}

_SERVER_TOOL_SUFFIXES = ("server_tool_use", "mcp_tool_use", "_tool_result")
"""Suffixes of the block types for calls and results of server tools, which Anthropic runs."""

_PreparedMessage = tuple[str, list[Piece], list[Part]]
"""A request message that is being assembled, as `(role, pieces, blocks)`. `pieces` is the parsed
stored content from which the content blocks were written."""


def parse_message(message: dict[str, Any]) -> ParsedMessage:
    """Convert a message into a role and the parts that are stored. Other fields, such as a
    response's `usage`, do not become parts. Raises `FormatError` if the message is invalid."""
    role = require_text(message.get("role"), "role")
    content = message.get("content")
    if isinstance(content, str):
        return role, [{"type": "text", "text": content}]
    return role, typed_objects(content, "content")


def detect_style(message: dict[str, Any]) -> str | None:
    """Return "list" if the message's `content` is a list, and None if it is a string."""
    return "list" if isinstance(message.get("content"), list) else None


def build_message(message: Message, style: str | None) -> dict[str, Any]:
    """Convert stored parts back into a message, as the reverse of `parse_message`.

    The result is the usual form for these parts. `formats.originals` records how the client's
    message differed from it.
    """
    parts = message["parts"]
    if style is None and len(parts) == 1 and parts[0].keys() == {"type", "text"}:
        return {"role": message["role"], "content": parts[0]["text"]}
    return {"role": message["role"], "content": parts}


class _Before(NamedTuple):
    """What must be remembered about the already written messages of an Anthropic request, in order
    to append later messages to it."""

    # The ids of all server tool calls in those messages are in `Boundary.names`.

    is_apart: bool = False
    """Whether the last message must stay separate from a following message with the same role."""
    waiting_runs: frozenset[str] = frozenset()
    """The ids of the calls of server tools (tools that Anthropic runs) whose result may still
    arrive."""
    half_runs: frozenset[str] = frozenset()
    """The ids of the calls of server tools (tools that Anthropic runs) that were dropped, because
    the window contains only the call or only its result."""
    container: str = ""
    """The id of the newest container in which Claude has run a program."""


def build_body(grouped: GroupedTurns, rules: Rules, omitted: Omissions) -> dict[str, Any]:
    """Write the turns as `{"system": […], "messages": […]}`, for `messages.create`. `system` is ""
    if there is no system prompt.

    While a server tool waits for its result, the body also has the id of its `container`, if any.
    A program that calls the app's tools cannot go on without that (Anthropic's page "Programmatic
    tool calling"). Later requests leave it out, because a container expires.
    """
    boundary = grouped.boundary
    before = msgspec.convert(boundary.of_dialect or (), _Before)
    unpaired, waiting = _unpaired_server_calls(grouped.turns, before, boundary)
    system, systems, written = _write_turns(grouped, before, unpaired, rules, omitted)
    messages = [_message(*each, omitted) for each in written]
    if (systems or boundary.role == SYSTEM) and not rules.is_history:
        messages = system_before_user(messages, systems, boundary, omitted)
    grouped.breakpoint_blocks += _breakpoint_blocks(system, written, omitted)
    is_apart = before.is_apart
    if written:
        boundary.role, pieces, _ = written[-1]
        is_apart = _is_apart(pieces[-1], boundary.role)
    container = _newest_container(grouped.turns) or before.container
    boundary.of_dialect = _Before(is_apart, waiting, unpaired, container)
    body = {"system": system or "", "messages": messages}
    if container and waiting and not rules.is_history:
        body["container"] = container
    return body


def _newest_container(turns: list[Turn]) -> str:
    """Return the id of the last container that a response in these turns names, or else ""."""
    for turn in reversed(turns):
        for piece in reversed(turn.pieces):
            if piece.original and (container := piece.original.get("container")):
                return string_or_empty(object_or_empty(container).get("id"))
    return ""


def _write_turns(
    grouped: GroupedTurns,
    before: _Before,
    unpaired: Collection[str],
    rules: Rules,
    omitted: Omissions,
) -> tuple[list[Part], list[Message], list[_PreparedMessage]]:
    """Convert the turns into Anthropic's content blocks. `unpaired` holds the ids of calls of
    Anthropic-run tools that must be dropped, because the call or its result is missing.

    Returns three lists: the system prompt's blocks, the stored messages that became
    mid-conversation system messages, and the request's messages.
    """
    boundary = grouped.boundary
    system: list[Part] = []
    systems: list[Message] = []
    written: list[_PreparedMessage] = []
    for turn in grouped.turns:
        speaker = turn.speaker
        if is_bare_setting(turn):
            written.append((speaker, list(turn.pieces), []))
            systems.append(turn.message)
            continue
        blocks = _blocks(turn.pieces, speaker, omitted, unpaired)
        is_leading_system = speaker == SYSTEM and not (
            boundary.role or any(each[2] for each in written)
        )
        if is_leading_system and rules.system_messages != "anywhere":
            system += blocks
            continue
        if not blocks and speaker == USER:
            blocks = [{"type": "text", "text": left_out(turn.pieces)}]
        if blocks and _joins_previous(turn, written, before, boundary, rules):
            written[-1][1].extend(turn.pieces)
            written[-1][2].extend(blocks)
        elif blocks:
            written.append((speaker, list(turn.pieces), blocks))
            if speaker == SYSTEM:
                systems.append(turn.message)
        if turn.results:
            results = [_result(result, omitted) for result in turn.results]
            written.append((USER, list(turn.results), results))
    return system, systems, written


def _joins_previous(
    turn: Turn, written: list[_PreparedMessage], before: _Before, boundary: Boundary, rules: Rules
) -> bool:
    """Whether a turn is merged into the previous message of the request, which must have the same
    role. Raises `CrossesBoundary` if that message is in output that was already saved for reuse."""
    speaker = turn.speaker
    if not written:
        if boundary.role == speaker and not (before.is_apart or _is_apart(turn.pieces[0], speaker)):
            raise CrossesBoundary
        return False
    role, pieces, blocks = written[-1]
    if role != speaker or not blocks or rules.is_history:
        return False
    last, first = pieces[-1], turn.pieces[0]
    is_apart = _is_apart(last, speaker) or _is_apart(first, speaker)
    return last.message is first.message or not is_apart


def _is_apart(piece: Piece, role: str) -> bool:
    """Whether the message that contains `piece` must not be merged with a neighbouring message. A
    message that the client sent in Anthropic's format, with this role, is kept as it was sent."""
    # The API merges such consecutive messages itself.
    return piece.original is not None and piece.original["role"] == role


def _message(
    role: str, pieces: list[Piece], blocks: list[Part], omitted: Omissions
) -> dict[str, Any]:
    if not blocks:
        return {
            "role": role,
            "content": [],
            "output_config": unknown_fields(pieces[0].message)["output_config"],
        }
    omitted.add_joined(pieces)
    original = sole_original(pieces)
    if original is None:
        return {"role": role, "content": blocks}
    is_text = len(blocks) == 1 and blocks[0].keys() == _TEXT_FIELDS
    is_string = is_text and isinstance(original["content"], str) and original["role"] == role
    message = {"role": role, "content": blocks[0]["text"] if is_string else blocks}
    # The other fields of a response only describe it, and do not belong in a request.
    is_response = original.get("type") == "message"
    if is_response or len(original) == 2:
        return message
    return message | request_fields(original, "role", "content")


def _breakpoint_blocks(
    system: list[Part], written: Sequence[_PreparedMessage], omitted: Omissions
) -> list[BreakpointBlock]:
    """List the blocks that contain a cache breakpoint (`cache_control`), in request order, each
    with a callback that removes its breakpoints."""
    return [
        BreakpointBlock(
            breakpoints,
            blocks is system,
            partial(_remove_breakpoints, blocks, position, pieces, omitted),
        )
        for _, pieces, blocks in ((SYSTEM, [], system), *written)
        for position, block in enumerate(blocks)
        if len(block) > 2 and (breakpoints := count_controls(block))
    ]


def _remove_breakpoints(
    blocks: list[Part], position: int, pieces: list[Piece], omitted: Omissions
) -> None:
    blocks[position] = _without_breakpoints(blocks[position])
    messages = [each.message for each in pieces if count_controls(each.part)]
    for message in messages or [{"seq": None}]:
        omitted.add_message(
            message, "cache_mark_changed", f"cache_control beyond {CACHE_BREAKPOINTS_MAX}"
        )


def _without_breakpoints(block: Any) -> Any:
    if not count_controls(block):
        return block
    rest = {name: value for name, value in block.items() if name != "cache_control"}
    inner = block.get("content")
    return (
        {**rest, "content": [*map(_without_breakpoints, inner)]}
        if isinstance(inner, list)
        else rest
    )


def _blocks(
    pieces: list[Piece], speaker: str, omitted: Omissions, unpaired: Collection[str] = ()
) -> list[Part]:
    while pieces and pieces[-1].kind == REASONING:
        omitted.add(pieces[-1], "reasoning_dropped", "thinking that led to nothing")
        pieces = pieces[:-1]
    blocks: list[Part] = []
    # Converted tool calls go last. If other blocks follow them, the API reports missing results.
    calls: list[Piece] = []
    for piece in pieces:
        block = _block(piece, speaker, omitted)
        if not isinstance(block, str) and unpaired and _server_call_id(piece) in unpaired:
            block = "half of a call that Anthropic made itself"
        if isinstance(block, str):
            omitted.add_dropped(piece, block)
        elif piece.kind == CALL and piece.original is None:
            calls.append(piece)
        else:
            if piece.kind in (REASONING, CALL):  # The blocks before it must keep their order.
                blocks += map(_tool_use, calls)
                calls = []
            elif calls:
                omitted.add_message(
                    piece.message, "moved", "moved before the calls", piece.position
                )
            blocks.append(block)
    return [*blocks, *map(_tool_use, calls)] if calls else blocks


def _server_call_id(piece: Piece) -> str:
    """Return the call id if the piece is a call or result of a tool that Anthropic ran, or else
    ""."""
    if piece.kind != OTHER or not piece.part["type"].endswith(_SERVER_TOOL_SUFFIXES):
        return ""
    return str(piece.part.get("id") or piece.part.get("tool_use_id"))


def _unpaired_server_calls(
    turns: list[Turn], before: _Before, boundary: Boundary
) -> tuple[frozenset[str], frozenset[str]]:
    """Find the calls of server tools (tools that Anthropic runs) that lack their call or their
    result.

    Returns two sets of ids: the calls that will never be complete and must be dropped, and those
    whose result may still arrive. Raises `CrossesBoundary` if an already written message is
    affected.
    """
    # After `pause_turn`, a call waits until a response contains its result or a user message
    # follows.
    waiting = set(before.waiting_runs)
    given_up: set[str] = set()
    orphans: set[str] = set()
    seen: set[str] = set()
    for turn in turns:
        if turn.speaker == USER and waiting:
            given_up |= waiting
            waiting = set()
        for piece in turn.pieces:
            if piece.kind != OTHER or not (call_id := _server_call_id(piece)):
                continue
            seen.add(call_id)
            if "tool_use_id" not in piece.part:
                waiting.add(call_id)
            elif call_id not in waiting and call_id not in given_up:
                orphans.add(call_id)
            else:
                waiting.discard(call_id)
                given_up.discard(call_id)
    if not (seen or given_up):
        return before.half_runs, before.waiting_runs
    unpaired = given_up | orphans
    if not seen.isdisjoint(before.half_runs) or any(map(boundary.names.count, unpaired)):
        raise CrossesBoundary
    boundary.names = boundary.names.plus(seen)
    return before.half_runs | unpaired, frozenset(waiting)


def _block(piece: Piece, speaker: str, omitted: Omissions) -> Part | str:
    """Write the content block for a piece. Returns the reason as a string if it cannot be sent."""
    part = piece.part
    if piece.kind == RESULT:
        return _result(piece, omitted)
    if piece.kind == REASONING:
        if (thinking := thinking_block(piece)) is None:
            return "reasoning without Anthropic's signature"
        return (
            _original_block(part)
            if part["type"] == thinking["type"] and omitted.is_as_it_came(piece)
            else thinking
        )
    if speaker != USER and piece.kind == MEDIA:
        return "Claude takes media in a user's message only"
    if omitted.is_as_it_came(piece):
        if piece.kind != CALL:
            return _original_block(part)
        if part["type"] == "tool_use":
            return {**_original_block(part), "id": piece.call_id, "name": piece.name}
    return _converted_block(piece)


def _converted_block(piece: Piece) -> Part | str:
    """Write the block for a part that was changed or came in another format. Returns the reason as
    a string if the part cannot be sent."""
    part = piece.part
    if piece.kind == TEXT:
        is_unchanged = part["type"] == "text" and part["text"] == piece.text
        block = _with_known_fields(part) if is_unchanged else None
        return block or {"type": "text", "text": piece.text}
    if piece.kind == CALL:
        return _tool_use(piece)
    if piece.kind == MEDIA:
        return media_block(part, piece.media) or f"Claude takes no {part['type']} of this kind"
    if part["type"].endswith(_SERVER_TOOL_SUFFIXES):
        return part
    return _with_known_fields(part) or f"Anthropic's messages cannot hold {part['type']}"


def _original_block(part: Part) -> Part:
    """Return a block without nulls and `parsed_output`, which only responses may contain."""
    if None not in part.values() and "parsed_output" not in part:
        return part
    return {
        name: value for name, value in part.items() if value is not None and name != "parsed_output"
    }


def _with_known_fields(part: Part) -> Part | None:
    """Return a block without nulls and without fields that the API does not accept. Returns None if
    the block's type is unknown."""
    known = _FIELDS.get(part.get("type", ""))
    if known is None:
        return None
    if part.keys() <= known and None not in part.values():
        return part
    return {name: value for name, value in part.items() if name in known and value is not None}


def _tool_use(call: Piece) -> Part:
    part = call.part
    if part["type"] == "tool_use" and part["id"] == call.call_id and part["name"] == call.name:
        return _with_known_fields(part) or part
    return {"type": "tool_use", "id": call.call_id, "name": call.name,
            "input": input_object(call.value)}  # fmt: skip


def input_object(value: Any) -> dict[str, Any]:
    """Convert a tool call's input into an object, which most providers require.

    A string that contains a JSON object is decoded, and None becomes {}. Any other value that is
    not an object is wrapped as `{"input": value}`.
    """
    if isinstance(value, str):
        decoded = decoded_object(value)
        return {"input": value} if decoded is None else decoded
    if isinstance(value, dict):
        return value
    return {} if value is None else {"input": value}


def system_before_user(
    messages: list[dict[str, Any]],
    systems: Sequence[Message],
    boundary: Boundary,
    omitted: Omissions,
) -> list[dict[str, Any]]:
    """Change the role of mid-conversation system messages to `user` if a user message follows them.
    Some models accept a system message only at the end or before an assistant message.

    `systems` contains the stored message for each system message in `messages`, in order. Raises
    `CrossesBoundary` if output that was already saved for reuse would have to change.
    """
    # If the last message is an assistant message that was dropped, the app will add a user message.
    user_may_follow = boundary.ends_with == ASSISTANT
    roles = [message["role"] for message in messages] + [USER if user_may_follow else ""]
    if boundary.role == SYSTEM and roles[0] == USER:
        raise CrossesBoundary
    if user_may_follow and roles[-2:] == [SYSTEM, USER]:
        boundary.is_firm = False
    stored = iter(systems)
    has_begun = bool(boundary.role)
    adjusted = []
    for message, after in zip(messages, roles[1:], strict=True):
        origin = next(stored) if message["role"] == SYSTEM else None
        if has_begun and origin is not None and after == USER and message.get("content") != []:
            message = {**message, "role": USER}
            omitted.add_message(origin, "role_changed", AS_USER)
        has_begun = has_begun or message["role"] != SYSTEM
        adjusted.append(message)
    return adjusted


def thinking_block(piece: Piece) -> Part | None:
    """Write reasoning as a `thinking` or `redacted_thinking` block. Returns None if the reasoning
    has no signature from Anthropic."""
    signature = piece.signature
    if signature is None or signature.provider != "anthropic":
        return None
    if signature.is_redacted:
        return {"type": "redacted_thinking", "data": signature.value}
    return {"type": "thinking", "thinking": piece.text, "signature": signature.value}


def _result(result: Piece, omitted: Omissions) -> Part:
    part = result.part
    has_original = result.original is not None
    if "tool_use_id" in part and _is_acceptable(part, has_original):
        # Keep the result unchanged if possible: the signatures of later thinking depend on it.
        is_foreign = has_foreign_media(result, lambda block: "source" in block)
        if omitted.is_as_it_came(result) and not is_foreign:
            return {**_original_block(part), "tool_use_id": result.call_id}
        if not has_original and not omitted.has(result) and not is_foreign:
            return {**(_with_known_fields(part) or part), "tool_use_id": result.call_id}
    if has_original:
        omitted.add(result, "converted", "a result rewritten so that Claude takes it")
    value = contents(result)
    block: Part = {"type": "tool_result", "tool_use_id": result.call_id, "content": value}
    if not isinstance(value, str):
        block["content"] = _blocks(value, USER, omitted) or left_out(value)
    if "status" in part and part["type"] == "tool_result":
        block["status"] = part["status"]
    elif result.is_error:
        block["is_error"] = True
    return block


def _is_acceptable(result: Part, has_original: bool) -> bool:
    """Whether the API accepts the `content` of a `tool_result` block as the client wrote it."""
    content = result.get("content")
    if not isinstance(content, list):
        return isinstance(content, str) and not content.isspace() and content != ""
    return bool(content) and all(
        isinstance(block, dict)
        and isinstance(block.get("type"), str)
        and (has_original or _with_known_fields(block) == block)
        and (block["type"] != "text" or string_or_empty(block.get("text")).strip())
        and (block["type"] == "text" or not result.get("is_error"))
        for block in content
    )


def media_block(part: Part, media: Media | None) -> Part | None:
    """Write media as an `image` or `document` block. Returns None if Claude does not accept it."""
    if "source" in part:
        return _with_known_fields(part)
    if media is None:
        return None
    if media.file_id:
        source = {"type": "file", "file_id": media.file_id}
    elif media.url:
        source = {"type": "url", "url": media.url}
    elif media.mime == "text/plain":
        text = decoded_text(media.data)
        source = {"type": "text", "media_type": media.mime, "data": text}
        return {"type": "document", "source": source} if text.strip() else None
    else:
        source = {"type": "base64", "media_type": media.mime, "data": media.data}
    if media.kind == "image" and (not media.data or media.mime in IMAGE_TYPES):
        return {"type": "image", "source": source}
    if media.kind == "file" and media.mime in (PDF, ""):
        return {"type": "document", "source": source}
    return None
