"""Sends a message back as it came, or reports why not.

A piece of a message that came in the request's format has that message as its `original`. A dialect
writes the piece from there, with all that the store does not know, unless `Omissions.has` it: so a
step that changes a piece must report it, or the change is not sent.

The original is rebuilt from the stored message. Its parts tell nearly all of it. `source` holds the
rest: the format, the style in which the client writes it (`detect_style` of the dialect), and how
the message differs from what the parts give.

Invariant: a difference never brings back what compaction has taken from the parts, and still holds
for the other parts.
"""

from collections.abc import Callable, Collection, Container, Iterator, Sequence
from typing import Any
from zlib import crc32

import msgspec

from context_node.formats.turns import Omissions
from context_node.messages.file_stubs import by_digests
from context_node.messages.outputs import contents
from context_node.messages.parts import CALL, MEDIA, RESULT, TEXT, Piece
from context_node.messages.shapes import Message, Part

STORE_MEMBERS = frozenset(
    {
        *("id", "metadata", "model", "seq", "token_count", "pinned", "open", "inserted_at"),
        *("adk_event", "adk_state"),  # of the Python client's sessions for Google's ADK
    }
)
"""What a client's message says to the store, not to a model."""

RESPONSE_MEMBERS = frozenset(
    {
        *("parsed", "parsed_arguments", "parsed_output", "logprobs", "created_by", "token_id"),
        *("stop_reason", "stop_sequence", "stop_details", "usage", "container", "channel"),
        *("context_management", "usage_metadata", "response_metadata"),
    }
)
"""What providers and SDKs say about an answer. It is no part of a request."""

_DATA = frozenset(
    {
        *("arguments", "args", "input", "response", "parameters", "input_schema", "output_schema"),
        *("annotations", "reasoning_details", "extra_content"),
    }
)
"""Members whose nulls are values."""

_TRANSLATED = frozenset(
    {
        *("type", "role", "content", "text", "refusal", "state", "status", "index", "item"),
        *("thinking", "reasoning", "summary", "signature", "thoughtSignature", "encrypted_content"),
        *("tool_call_id", "tool_use_id", "toolCallId", "toolName", "call_id", "custom", "is_error"),
        *("input", "rawInput", "args", "arguments", "output", "result", "errorText", "approval"),
        *("data", "base64", "url", "source", "file", "file_id", "file_data", "file_url", "image"),
        *("image_url", "input_audio", "filename", "mediaType", "mime_type", "transcript"),
        *("tool_calls", "function_call", "tool_call_chunks", "chunk_position", "artifact"),
        *("reasoning_content", "thought_signature", "function_response", "inline_data"),
        *("functionCall", "functionResponse", "inlineData", "fileData", "mimeType", "fileUri"),
        *("file_uri", "providerExecuted", "expires_at", "lc"),
        *STORE_MEMBERS,
        *RESPONSE_MEMBERS,
    }
)
"""Members that pieces carry into every format, or that mean nothing to a model."""

_OPTIONS = ("providerOptions", "providerMetadata", "callProviderMetadata", "extras")
_KEPT = {
    "anthropic": ("citations", "context", "title", "transformations", "caller", "toolset_name"),
    "openai-responses": ("detail",),
    "ai-sdk-model": _OPTIONS,
}
"""Members that a format also takes from the parts of others."""


def is_as_it_came(piece: Piece, omitted: Omissions) -> bool:
    """Whether the piece is written from its original."""
    if piece.original is None or omitted.has(piece):
        return False
    if piece.kind == TEXT and piece.part.get("text") != piece.text:
        return False
    # Media that was found inside a text or an object needs parts of its own.
    return piece.kind != RESULT or isinstance(piece.value, list) or isinstance(contents(piece), str)


def has_foreign_media(result: Piece, is_own: Callable[[Part], bool]) -> bool:
    """Whether a result has media in another shape than its format's own, such as MCP's."""
    found = contents(result)
    if isinstance(found, str):
        return False
    given = result.value if isinstance(result.value, list) else ()
    own = sum(isinstance(item, dict) and is_own(item) for item in given)
    return own < sum(piece.kind == MEDIA for piece in found)


def message_members(message: dict[str, Any]) -> dict[str, Any]:
    """The members of a message: in LangChain's `data`, in the `kwargs` that its `dumpd` and
    `JSON.stringify` write, or in the message itself."""
    found = (message.get(name) for name in ("data", "kwargs"))
    return next((each for each in found if isinstance(each, dict)), message)


def request_members(message: dict[str, Any], *written: str) -> dict[str, Any]:
    """The members of an original that go back beside those that the dialect has `written`."""
    return {
        name: value
        for name, value in message.items()
        if name not in written
        and value is not None
        and name not in STORE_MEMBERS
        and name not in RESPONSE_MEMBERS
    }


def without_nulls(value: dict[str, Any], nullable: Collection[str] = ()) -> dict[str, Any]:
    """An object of an answer as a request takes it: the SDKs' dumps write null for what was not
    there, and their request types refuse that."""
    return {
        name: each if name in _DATA else _inner_without_nulls(each, nullable)
        for name, each in value.items()
        if each is not None or name in nullable
    }


def _inner_without_nulls(value: Any, nullable: Collection[str]) -> Any:
    if isinstance(value, list):
        return [_inner_without_nulls(each, nullable) for each in value]
    return without_nulls(value, nullable) if isinstance(value, dict) else value


def unknown_members(message: Message) -> dict[str, Any]:
    """The members with a value that a message has outside its parts."""
    source = message.get("source")
    if not source or len(source) == 1:
        return {}
    found = added_members(source, RESPONSE_MEMBERS)
    return {name: value for name, value in found if value and name not in _TRANSLATED}


def counted_members(message: Message) -> Iterator[tuple[int, dict[str, Any]]]:
    """The members that the store does not know and a model may read, with the position of the part
    that they are counted with. Other parts than texts and calls are counted whole anyway."""
    parts = message["parts"]
    found = [
        (
            position,
            {name: part[name] for name in part if name not in _TRANSLATED and name != "name"},
        )
        for position, part in enumerate(parts)
        if len(part) > 2 and part["type"] in ("text", "tool_call", "tool_use", "tool-call")
    ]
    if message["role"] != "tool":
        found.append((len(parts) - 1, unknown_members(message)))
    for position, members in found:
        if read := {
            name: each for name, each in members.items() if each and not name.startswith(_UNREAD)
        }:
            yield position, read


_UNREAD = (
    *("cache_control", "prompt_cache", "citations", "annotations", "executed_tools", "phase"),
    *("caller", "bedrock", "__", *_OPTIONS),
)
"""Beginnings of the names of members that are for the provider or the SDK, not for the model."""


def report_lost_members(
    message: Message, pieces: Sequence[Piece], format: str, omitted: Omissions
) -> None:
    """Report the members that a message loses because it is not written from its original."""
    lost = unknown_members(message)
    if "name" in lost and (
        all(piece.kind == RESULT for piece in pieces)
        or (format == "openai" and any(piece.by_other_model for piece in pieces))
    ):
        del lost["name"]  # The call has it, or the dialect keeps it.
    for piece in pieces:
        if len(piece.part) > 2 and piece.kind in (TEXT, CALL, RESULT, MEDIA):
            if piece.signature and format in (
                _UNSIGNED_CALLS if piece.kind == CALL else _UNSIGNED_TEXTS
            ):
                omitted.add_message(message, SIGNATURE_LOST, piece.position)
            if _NEVER_LOST.issuperset(piece.part):
                continue
            places = (*_OPTIONS, "extra_content") if piece.signature else ()
            kept = ("name", *_KEPT.get(format, ()), *places)
            for name, value in piece.part.items():
                if value and name not in _TRANSLATED and name not in kept:
                    lost[name] = None
    if lost:
        omitted.add_message(message, f"fields left out: {', '.join(lost)[:NAMES_CHARS_MAX]}")


_NEVER_LOST = _TRANSLATED | {"name"}
NAMES_CHARS_MAX = 200
SIGNATURE_LOST = "a signature left out"
_UNSIGNED_CALLS = ("anthropic", "bedrock", "openai-responses")
_UNSIGNED_TEXTS = (*_UNSIGNED_CALLS, "openai")
"""Formats without a place for the signature of a call, and for that of a text."""


def report_joined(pieces: Sequence[Piece], omitted: Omissions) -> None:
    """Report the messages that have become one with others. `pieces` are those of that one. It is
    no change if a format keeps in one message what another has in several, such as results."""
    if len(pieces) < 2 or _are_of_one_message(pieces):
        return
    speakers = {id(piece.message) for piece in pieces if piece.kind in (TEXT, MEDIA)}
    for piece in pieces:
        if piece.original is not None or (len(speakers) > 1 and id(piece.message) in speakers):
            omitted.add_message(piece.message, "joined with a neighbour")


def sole_original(pieces: Sequence[Piece]) -> dict[str, Any] | None:
    """The original of the pieces, if they are all of one message."""
    is_sole = len(pieces) == 1 or (pieces and _are_of_one_message(pieces))
    return pieces[0].original if is_sole else None


def _are_of_one_message(pieces: Sequence[Piece]) -> bool:
    return all(piece.message is pieces[0].message for piece in pieces)


# --- the source of a message --------------------------------------------------------------------

Rebuild = Callable[[Message, str | None], dict[str, Any]]

_encode_sorted = msgspec.json.Encoder(order="sorted").encode


def build_source(
    format: str, style: str | None, original: dict[str, Any], made: dict[str, Any]
) -> dict[str, Any]:
    """What `rebuild_original` needs to give the original, where the parts alone give `made`."""
    source: dict[str, Any] = {"format": format}
    if style is not None:
        source["style"] = style
    if made != original:
        source.update(_difference(made, original))
    return source


def rebuild_original(message: Message, rebuild: Rebuild) -> dict[str, Any]:
    """The message as it came, from its parts and its source. If compaction has changed parts, the
    message has these changes."""
    source = message["source"]
    made = rebuild(message, source.get("style"))
    return made if len(source) == 1 + ("style" in source) else _changed(made, source)


def added_members(difference: dict[str, Any], skipped: Container[str]) -> list[tuple[str, Any]]:
    """The members of a message, at any depth, that its source has and its parts have not. None
    that are inside `skipped` ones."""
    found: list[tuple[str, Any]] = []
    if "members" in difference:
        replaced = difference.get("was", ())
        found += [each for each in difference["members"].items() if each[0] not in replaced]
    if "inside" in difference:
        for name, inner in difference["inside"].items():
            if name not in skipped:
                found += added_members(inner, skipped)
    if "each" in difference:
        for elements in difference["each"].values():
            for element in elements:
                found += added_members(element[-1], skipped)
    return found


def _difference(made: dict[str, Any], original: dict[str, Any]) -> dict[str, Any]:
    """What `_changed` needs to make the one into the other: `members` to set, `absent` ones to take
    away, checksums of what `was` in their place, and the differences `inside` members that are
    objects and of `each` object in a list."""
    members: dict[str, Any] = {}
    inside: dict[str, Any] = {}
    each: dict[str, Any] = {}
    for name, value in original.items():
        mine = made.get(name)
        if name in made and mine == value:
            continue
        if isinstance(value, dict) and isinstance(mine, dict):
            inside[name] = _difference(mine, value)
        elif _are_objects(value) and _are_objects(mine) and len(made[name]) == len(value):
            each[name] = [_element(a, b) for a, b in zip(made[name], value, strict=True)]
        else:
            members[name] = value
    absent = [name for name in made if name not in original]
    was = {name: _checksum(made[name]) for name in (*members, *absent) if made.get(name)}
    found = {"members": members, "absent": absent, "was": was, "inside": inside, "each": each}
    return {name: value for name, value in found.items() if value}


def _changed(made: dict[str, Any], difference: dict[str, Any]) -> dict[str, Any]:
    if not difference:
        return made
    absent, members = difference.get("absent", ()), difference.get("members", {})
    was = difference.get("was")
    if was and (edited := [name for name in was if _checksum(made.get(name)) != was[name]]):
        # A new member may be an absent one under another name.
        is_renamed = any(name in absent for name in edited)
        members = {} if is_renamed else {n: members[n] for n in members if n not in edited}
        absent = () if is_renamed else absent
    changed = dict(made)
    for name in absent:
        changed.pop(name, None)
    changed.update(members)
    if "inside" in difference:
        for name, inner in difference["inside"].items():
            if isinstance(made.get(name), dict):
                changed[name] = _changed(made[name], inner)
    if "each" in difference:
        for name, elements in difference["each"].items():
            if _are_objects(made.get(name)):
                changed[name] = _changed_list(made[name], elements)
    return changed


def _element(made: dict[str, Any], original: dict[str, Any]) -> list[Any]:
    """The key of an element of a list, a checksum of its members' names, and its difference."""
    return [_key(made), _checksum(sorted(made)), _difference(made, original)]


def _changed_list(made: list[dict[str, Any]], elements: list[Any]) -> list[dict[str, Any]]:
    if len(made) != len(elements):
        by_key: dict[int, list[Any]] = {}
        for element in reversed(elements):
            by_key.setdefault(element[0], []).append(element)
        elements = [(by_key.get(_key(one)) or [(0, 0, {})]).pop() for one in made]
    # An element with other members is of another kind, such as a note in place of a file.
    return [
        _changed(one, inner) if inner and _checksum(sorted(one)) == names else one
        for one, (_, names, inner) in zip(made, elements, strict=True)
    ]


def _key(element: dict[str, Any]) -> int:
    """Finds an element in a list that has lost others. Calls and results are found by their id or
    name, because compaction changes the rest."""
    for holder in (element, *element.values()):
        if isinstance(holder, dict) and (name := holder.get("id") or holder.get("name")):
            return _checksum(name)
    return _checksum(element)


def _are_objects(value: Any) -> bool:
    return isinstance(value, list) and all(isinstance(one, dict) for one in value)


def _checksum(value: Any) -> int:
    return crc32(by_digests(_encode_sorted(value)))
