"""Sends a message back as it came, or reports why not.

A piece of a message that came in the request's format has that message as its `original`. A dialect
writes the piece from there, with all that the store does not know, unless `Omissions.has` it: so a
step that changes a piece must report it, or the change is not sent.
"""

from collections.abc import Callable, Collection, Iterator, Sequence
from typing import Any

from context_node.formats.source import added_members
from context_node.formats.turns import Omissions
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
