"""Extracts the text of a stored message: `message_text` for search, and `plain_text` for a model to
read.

By default, tool calls and their results count as text, but attached files do not. A model's
reasoning and summaries are left out, because they could repeat a message that is later erased
(promise H8 in docs/promises.md).
"""

import re
from collections.abc import Container, Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple

import msgspec

from context_windows.messages.binary import INPUT_FIELDS
from context_windows.messages.file_stubs import find_stubs, with_notes
from context_windows.messages.media import text_in
from context_windows.messages.outputs import MEDIA_TEXT, contents, split_media, text_and_media
from context_windows.messages.parts import (
    CALL,
    CALL_AND_RESULT,
    DENIED_TEXT,
    HOSTED,
    MEDIA,
    NO_OUTPUT,
    OTHER,
    PROVIDER_SUMMARY,
    REASONING,
    RESULT,
    TEXT,
    UNSEEN,
    Piece,
    encode_json,
    part_kind,
    read_part,
    summary_provider,
    to_pieces,
    with_model_output,
)
from context_windows.messages.shapes import Message, Part, as_text, compact

OWN_KINDS: Final = frozenset({TEXT, CALL, RESULT, CALL_AND_RESULT, MEDIA, HOSTED, UNSEEN, OTHER})
"""The kinds of content block to include when extracting a message's text, for example for a search.

Reasoning and summary blocks are left out, because they may repeat text from other messages.
"""
ALL_KINDS: Final = OWN_KINDS | {REASONING, PROVIDER_SUMMARY}

ENCODED_CHARS_MIN: Final = 200
"""A run of at least this many base64 characters is taken for binary data, and is left out of the
search index."""

_DEPTH_MAX: Final = 64

_UNSEARCHED_CALLS, _READ = ("search_history", "remember", "forget"), "read_message"
_LOOKUP_RESULT: Final = re.compile(r'(\[?\{"(text|value|output|result|content)":")?\[history: ')
"""Matches the start of the output of `search_history` or `read_message`, the tools with which a
model looks up old messages. Such output only copies other messages, so it is not indexed."""

_PAYLOADS: Final = INPUT_FIELDS | {"output", "result", "value", "json"}
"""The names of the message fields that hold an app's own data, such as a tool's input or output.
Everything in them is indexed for search, including JSON keys."""

_TECHNICAL: Final = re.compile(
    r"(?i)type|state|status|role|format|detail|kind|provider.*|cache_?(control|point)|citations"
    r"|annotations|logprobs|approval|.*(signature|metadata|_type|(media|mime)type)|encrypted.*"
    r"|(.*(_|call|approval|source|use))?id"
)

_ENCODED_BYTES: Final = b"ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/_-"
_CLASSES: Final = bytes(byte in _ENCODED_BYTES for byte in range(256))
_ENCODED_RUN: Final = b"\1" * ENCODED_CHARS_MIN
_ENCODED: Final = re.compile(rf"(?<![\w+/-])[\w+/-]{{{ENCODED_CHARS_MIN},}}=*", re.ASCII)


class TextSpan(NamedTuple):
    """The text extracted from one content block of a message, such as a text block or a tool
    call."""

    kind: int
    """Where the text came from, such as a text block (`TEXT`), a tool call (`CALL`) or a tool
    result (`RESULT`)."""
    text: str
    """The readable text of one content block. For a tool call this is its arguments, and for a tool
    result its output without any files."""
    tool: str
    """The name of the tool, if this text comes from a tool call or result that names one."""
    piece: Piece


class _Message(msgspec.Struct, gc=False):
    parts: list[Part] = []


_decode_message = msgspec.json.Decoder(_Message).decode
_decode_json = msgspec.json.Decoder(float_hook=str).decode


def text_spans(parts: Sequence[Any], kinds: Container[int] = OWN_KINDS) -> Iterator[TextSpan]:
    """Yield the text of each of a message's content blocks (`parts`), in order. `kinds` selects the
    types of content to include, such as plain text or tool calls."""
    for position, part in enumerate(parts):
        if part_kind(part) in kinds:
            # A tool's preliminary output is read like a final result.
            shown = {**part, "preliminary": False} if "preliminary" in part else part
            pieces = read_part(shown, {}, position)
            for piece in pieces:
                yield TextSpan(piece.kind, _text(piece), pieces[0].name, piece)


def said_text(parts: Sequence[Any]) -> str:
    """Join the plain text blocks of a message with newlines, ignoring tool calls, files and all
    other content."""
    return "\n".join([span.text for span in text_spans(parts, (TEXT,))])


def message_text(body: bytes) -> str:
    """Return the searchable text of a stored message, which may be empty. Never raises."""
    lines: list[str] = []
    try:
        parts = _decode_message(body).parts
        if len(parts) == 1 and len(parts[0]) == 2 and parts[0]["type"] == "text":
            # A fast path for the most common message, because this runs whenever one is indexed.
            lines.append(_unescaped(parts[0]["text"], 0))
        else:
            # A model may search too, so a raw output that it must not get is not indexed.
            for span in text_spans([*map(with_model_output, parts)]):
                lines += _searched(span)
    except msgspec.DecodeError, AttributeError, KeyError, TypeError, RecursionError:
        pass  # A flush must not fail because of one message.
    text = "\n".join(filter(None, lines))
    if len(text) >= ENCODED_CHARS_MIN and _ENCODED_RUN in text.encode().translate(_CLASSES):
        return _ENCODED.sub("", text)
    return text


def plain_text(message: Message, *, is_detailed: bool = False) -> str:
    """Render a message as plain text for a model to read, with labels such as `[called get_order]`
    and `[file]`.

    `is_detailed` also includes the ids of tool calls, the types of attachments, and any summary
    that a provider put in the message.
    """
    lines, kinds = [], OWN_KINDS | {PROVIDER_SUMMARY} if is_detailed else OWN_KINDS
    parts = [*map(with_model_output, message["parts"])]
    for kind, text, tool, piece in text_spans(parts, kinds):
        call_id = f", id {piece.call_id}" if is_detailed else ""
        if (kind == TEXT or summary_provider(piece.part)) and text.strip():
            lines.append(text)
        elif kind == CALL:
            lines.append(f"[called {tool}{call_id}] {text}")
        elif kind == RESULT:
            lines.append(f"[{'error' if piece.is_error else 'result'}{call_id}] {text}")
        elif kind == MEDIA or (kind == OTHER and is_detailed):
            lines.append(f"[{piece.part['type'] if is_detailed else 'file'}]")
    return with_notes("\n".join(lines).strip())


def waits_for_approval(part: Mapping[str, Any]) -> bool:
    """Return whether a tool call in the Vercel AI SDK's format is waiting for a person's
    approval."""
    return part.get("state") == "approval-requested"


def read_as_text(message: Message) -> tuple[set[bytes], set[bytes]]:
    """Find the base64 data in a message that the model reads as text, rather than as an image or
    other media.

    Such data is stored separately, under its SHA-256 hash. Returns two sets of hashes: one for
    base64 embedded in text, and one for attached text files.
    """
    texts: list[Any] = []
    files: list[str] = []
    for piece in to_pieces(message):
        texts += [piece.call_id, piece.name, piece.value if piece.kind == CALL else None]
        for each in _contents(piece):
            texts.append(each.text)
            if each.kind == MEDIA and each.media:
                files.append(text_in(each.media))
            elif each.kind == OTHER and each.part["type"] == "document":
                texts.append(each.part)
    return _digests(texts), _digests(files)


def _contents(piece: Piece) -> list[Piece]:
    if piece.kind != RESULT:
        return [piece]
    if piece.part.get("providerExecuted"):
        return []  # It goes back to its provider as it came.
    found = contents(piece)
    return [msgspec.structs.replace(piece, text=found)] if isinstance(found, str) else found


def _digests(values: list[Any]) -> set[bytes]:
    return {stub.digest for _, stub in find_stubs(encode_json(values))}


def _text(piece: Piece) -> str:
    if piece.kind in (TEXT, REASONING):
        return piece.text
    if piece.kind == CALL:
        return as_text(piece.value)
    if piece.kind != RESULT:
        return "\n".join(_strings(piece.part, 0))
    if type(piece.value) is list and any(map(_is_record, piece.value)):
        return compact(split_media(piece.value).rest)
    return text_and_media(piece)[0]


def _is_record(item: Any) -> bool:
    """Return whether an item in a tool's output is ordinary data that happens to have a `text`
    field.

    True for `{"id": 7, "text": "Hi"}`, but False for the content block `{"type": "text", "text":
    "Hi"}`.
    """
    return type(item) is dict and "text" in item and not str(item.get("type")).endswith("text")


def _searched(span: TextSpan) -> list[str]:
    """Return the strings to put in the search index for one content block of a message, such as a
    tool call's name and arguments."""
    kind, text, tool, piece = span
    output = text if kind == RESULT else piece.part.get("output", "") if tool == _READ else ""
    # A call of `search_history` would be its own best match, and the results of the history tools
    # only copy other messages.
    if (kind == CALL and tool in _UNSEARCHED_CALLS) or _LOOKUP_RESULT.match(as_text(output)):
        return []
    is_empty = kind == CALL and piece.value in (None, {})
    is_stand_in = kind == RESULT and text in (NO_OUTPUT, MEDIA_TEXT, DENIED_TEXT)
    return [piece.name] if is_empty or is_stand_in else [piece.name, _unescaped(text, 0)]


def _strings(value: Any, depth: int) -> Iterator[str]:
    """Recursively yield the human-readable strings in a message's JSON, skipping data URLs and
    technical fields such as ids."""
    if type(value) is str and value and not value.startswith("data:"):
        yield _unescaped(value, depth)
    elif type(value) is list and depth <= _DEPTH_MAX:
        for each in value:
            yield from _strings(each, depth + 1)
    elif type(value) is dict and depth <= _DEPTH_MAX:
        for name, each in value.items():
            if name in _PAYLOADS or (name == "data" and type(each) is not str):
                yield from _strings(None if each is None else as_text(each), depth + 1)
            elif not _TECHNICAL.fullmatch(name):
                yield from _strings(each, depth + 1)


def _unescaped(text: str, depth: int) -> str:
    """If `text` is JSON, decode its escape sequences, so that a search for "München" finds
    `M\\u00fcnchen`. Other text is returned unchanged. `depth` is the current nesting level, which
    limits recursion."""
    if "\\" not in text or depth > _DEPTH_MAX or not text.lstrip().startswith(("{", "[", '"')):
        return text
    try:
        return _flat(_decode_json(text), depth + 1)
    except msgspec.DecodeError, RecursionError:
        return text.replace("\\n", " ")  # It may be JSON that was cut short.


def _flat(value: Any, depth: int) -> str:
    if type(value) is dict:
        return ", ".join([f"{name}: {_flat(each, depth + 1)}" for name, each in value.items()])
    if type(value) is list:
        return ", ".join([_flat(each, depth + 1) for each in value])
    return _unescaped(value, depth) if type(value) is str else compact(value)
