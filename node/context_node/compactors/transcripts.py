"""A part of a conversation as text for a model that summarises it.

Everything is in one text, because providers refuse many ranges as messages: a range may begin with
a tool result, or use tools that the request does not declare.
"""

from collections.abc import Iterator
from typing import Any

import msgspec

from context_node.messages.file_stubs import with_notes
from context_node.messages.parts import CALL, MEDIA, REASONING, RESULT, TEXT, Piece, to_pieces

_encode = msgspec.json.Encoder().encode
_decode = msgspec.json.Decoder(list[dict[str, Any]]).decode


def to_transcript(messages: bytes) -> str:
    """The messages (a JSON array) in order, with the ids and names of tool calls. Reasoning is left
    out."""
    return with_notes("\n\n".join(_lines(_decode(messages))))


def _lines(messages: list[dict[str, Any]]) -> Iterator[str]:
    for message in messages:
        texts = [text for piece in to_pieces(message) if (text := _describe_piece(piece))]
        if texts:
            speaker = "earlier summary" if message.get("covers") else message["role"]
            yield f"[{speaker}]\n" + "\n".join(texts)


def _describe_piece(piece: Piece) -> str:
    if piece.kind == TEXT:
        return piece.text
    if piece.kind == CALL:
        return f"(calls {piece.name}, id {piece.call_id}, with {_as_text(piece.value)})"
    if piece.kind == RESULT:
        kind = "error" if piece.is_error else "result"
        return f"({kind} of the call with id {piece.call_id}: {_as_text(piece.value)})"
    if piece.kind == MEDIA:
        return f"({piece.part['type']})"
    return "" if piece.kind == REASONING else f"({piece.part['type']})"


def _as_text(value: Any) -> str:
    return value if isinstance(value, str) else _encode(value).decode()
