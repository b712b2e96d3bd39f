"""The text of a stored message: `message_text` for a search, `plain_text` for a model to read.

Both have the text of all parts, calls with their names and arguments, and results. Neither has
reasoning, ids, signatures, files or the summary of a provider. So they have nothing that the
erasure of another message would have to remove (H8).
"""

import re
from typing import Any, Final

import msgspec

from context_node.messages.outputs import text_and_media
from context_node.messages.parts import (
    CALL,
    MEDIA,
    PROVIDER_SUMMARY,
    REASONING,
    RESULT,
    TEXT,
    encode_json,
    part_kind,
    to_pieces,
)
from context_node.messages.shapes import Message, Part, compact

ENCODED_CHARS_MIN: Final = 200
"""A longer run of the characters of base64 is data, not a word."""

_DEPTH_MAX: Final = 64

_LOOKUP: Final = "search_history"
_LOOKUP_RESULT: Final = "[history: "
"""One of the clients' two tools for a model, and the beginning of the results of both."""
_TEXTS: Final = ("text", "value", "output", "result")

_PAYLOADS: Final = frozenset({"input", "arguments", "args", "output", "result", "value", "json"})
"""Members with an app's own data, in which every name and value counts."""

_TECHNICAL: Final = re.compile(
    r"(?i)type|state|status|role|format|detail|kind|provider.*|cache_?(control|point)|citations"
    r"|annotations|logprobs|approval|.*(signature|metadata|_type|(media|mime)type)|encrypted.*"
    r"|(.*(_|call|approval|source|use))?id"
)
_WRAPPERS: Final = frozenset({"text", "json", "content", "error-text", "error-json"})
"""The types with which SDKs wrap the output of a tool."""

_ENCODED_BYTES: Final = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/_-"
_CLASSES: Final = bytes(byte in _ENCODED_BYTES for byte in range(256))
_ENCODED_RUN: Final = b"\1" * ENCODED_CHARS_MIN
_ENCODED: Final = re.compile(rf"(?<![\w+/-])[\w+/-]{{{ENCODED_CHARS_MIN},}}=*", re.ASCII)


class _Message(msgspec.Struct, gc=False):
    parts: list[dict[str, Any]] = []


_decode_message = msgspec.json.Decoder(_Message).decode
_decode_json = msgspec.json.Decoder(float_hook=str).decode


def message_text(body: bytes) -> str:
    """The text of the message with this JSON; empty if it has none. Never raises."""
    pieces: list[str] = []
    try:
        for part in _decode_message(body).parts:
            if len(part) == 2 and part.get("type") == "text":
                _add_string(part["text"], pieces, 0)
            elif _is_own_content(part) and not _is_lookup(part):
                if part["type"].startswith("tool-") and "state" in part:
                    pieces.append(part["type"].removeprefix("tool-"))
                _add_block(part, pieces, 0)
    except (msgspec.DecodeError, AttributeError, KeyError, TypeError, RecursionError):
        pass  # A flush must not fail because of one message.
    text = "\n".join(pieces)
    if len(text) >= ENCODED_CHARS_MIN and _ENCODED_RUN in text.encode().translate(_CLASSES):
        return _ENCODED.sub("", text)
    return text


def plain_text(message: Message) -> str:
    """What a message says, with a label before each call and result. A file is only named."""
    said = []
    for piece in to_pieces(message):
        if not _is_own_content(piece.part):
            continue
        if piece.kind == TEXT:
            said.append(piece.text)
        elif piece.kind == CALL:
            value = piece.value if isinstance(piece.value, str) else compact(piece.value)
            said.append(f"[called {piece.name}] {value}")
        elif piece.kind == RESULT:
            said.append(f"[{'error' if piece.is_error else 'result'}] {text_and_media(piece)[0]}")
        elif piece.kind == MEDIA:
            said.append("[file]")
    return "\n".join(said).strip()


def _is_own_content(part: Part) -> bool:
    return part_kind(part) not in (REASONING, PROVIDER_SUMMARY)


def _is_lookup(part: dict[str, Any]) -> bool:
    """Whether it is a call of `search_history`, or a result of the clients' tools. The call would
    be its own best match, and the results are copies."""
    if (output := part.get("output", part.get("content"))) is None:
        return _LOOKUP in (part.get("name"), part.get("toolName"), part["type"][5:])
    for _ in range(2):  # SDKs wrap it in a list of blocks, an object, or both.
        if type(output) is list and output:
            output = output[0]
        if type(output) is dict:
            output = next((output[name] for name in _TEXTS if name in output), None)
    return type(output) is str and output.startswith(_LOOKUP_RESULT)


def _add_block(value: Any, pieces: list[str], depth: int) -> None:
    """Add a part, or something in it that an SDK has defined."""
    if type(value) is str:
        if not value.startswith("data:"):
            _add_string(value, pieces, depth)
    elif depth > _DEPTH_MAX:
        return
    elif type(value) is list:
        for each in value:
            _add_block(each, pieces, depth + 1)
    elif type(value) is dict:
        for name, each in value.items():
            if name in _PAYLOADS or (name == "data" and type(each) is not str):
                _add_payload(each, pieces, depth + 1)
            elif not _TECHNICAL.fullmatch(name):
                _add_block(each, pieces, depth + 1)


def _add_payload(value: Any, pieces: list[str], depth: int) -> None:
    if type(value) is str:
        _add_string(value, pieces, depth)
    elif _is_wrapped(value):
        _add_block(value, pieces, depth)
    elif value is not None and value != {}:
        _add_string(encode_json(value).decode(), pieces, depth)


def _is_wrapped(value: Any) -> bool:
    """Whether it is a wrapper of an SDK, or a list of blocks with a text among them."""
    if type(value) is list:
        return all(type(each) is dict and "type" in each for each in value) and any(
            "text" in each and each["type"] in ("text", "input_text") for each in value
        )
    kind = value.get("type") if type(value) is dict else None
    return type(kind) is str and kind in _WRAPPERS and value.keys() == {"type", "value"}


def _add_string(text: str, pieces: list[str], depth: int) -> None:
    """JSON is decoded if it has escapes: `\\nOslo` and `M\\u00fcnchen` would be other words."""
    if "\\" in text and depth <= _DEPTH_MAX and text.lstrip().startswith(("{", "[", '"')):
        try:
            text = _flat(_decode_json(text), depth + 1)
        except (msgspec.DecodeError, RecursionError):
            text = text.replace("\\n", " ")  # It may be JSON that was cut short.
    if text:
        pieces.append(text)


def _flat(value: Any, depth: int) -> str:
    if type(value) is dict:
        return ", ".join([f"{name}: {_flat(each, depth + 1)}" for name, each in value.items()])
    if type(value) is list:
        return ", ".join([_flat(each, depth + 1) for each in value])
    if type(value) is not str:
        return encode_json(value).decode()
    pieces: list[str] = []
    _add_string(value, pieces, depth)
    return "".join(pieces)
