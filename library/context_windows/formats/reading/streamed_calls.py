"""Joins the pieces in which Vertex streams a call, if a message has the parts of all its chunks.

The first piece has the name. Each has `willContinue` until the last, and values by their paths in
`partialArgs`. A string may come in several pieces with the same path.

Source: google-genai 3.13.0, `types.FunctionCall` and `types.PartialArg`.
"""

import re
from typing import Any

from context_windows.formats.reading.abandoned_blocks import mark_incomplete
from context_windows.messages.shapes import FormatError, Part, object_or_empty

DEPTH_MAX = 32

_SEGMENT = re.compile(r"""\.([^.\[{]++)|\[(\d{1,9})\]|\['([^']*+)'\]|\["([^"]*+)"\]""")
_EMPTY = {"[]": list, "{}": dict}
"""A path with such an end names an empty value."""

Path = list[str | int]


def join_streamed_calls(message: dict[str, Any]) -> None:
    """Give a `Content` of Gemini one part for each call. A call whose last piece is missing is left
    out. Raises `FormatError` for a path that names no argument."""
    given = message.get("parts")
    if not (isinstance(given, list) and any(map(_is_piece, given))):
        return
    parts: list[Any] = []
    call: _Call | None = None
    for part in given:
        piece = _field(part, "functionCall", "function_call")
        if not isinstance(piece, dict) or (call is None and not _is_piece(part)):
            parts.append(part)
            continue
        if call is None or piece.get("name") not in (None, "", call.fields.get("name")):
            if call is not None:
                mark_incomplete(message)
            call = _Call()
        call.add(part, piece)
        if not _field(piece, "willContinue", "will_continue"):
            parts.append(call.part())
            call = None
    if call is not None:
        mark_incomplete(message)
    message["parts"] = parts or [{"text": ""}]


class _Call:
    def __init__(self) -> None:
        self.fields: dict[str, Any] = {}
        self._name = "functionCall"
        self._others: Part = {}
        """The other fields of its parts, such as the signature."""
        self._arguments: dict[str, Any] = {}
        self._strings: dict[str, list[str]] = {}

    def add(self, part: Part, piece: Part) -> None:
        self._name = "function_call" if "function_call" in part else "functionCall"
        self._others = {name: value for name, value in part.items() if value} | self._others
        self.fields |= {name: piece[name] for name in ("id", "name") if piece.get(name)}
        self._arguments |= object_or_empty(piece.get("args"))
        values = _field(piece, "partialArgs", "partial_args")
        for value in values if isinstance(values, list) else ():
            self._add_value(str(_field(value, "jsonPath", "json_path")), value)

    def part(self) -> Part:
        for path, pieces in self._strings.items():
            _put(self._arguments, path, "".join(pieces))
        return self._others | {self._name: self.fields | {"args": self._arguments}}

    def _add_value(self, path: str, given: object) -> None:
        text = _field(given, "stringValue", "string_value")
        value = _field(given, "numberValue", "number_value", "boolValue", "bool_value")
        if isinstance(text, str):
            self._strings.setdefault(path, []).append(text)
        elif path[-2:] in _EMPTY:
            path, value = path[:-2], _EMPTY[path[-2:]]()
        # The API has only one type of number, and a tool may need an integer.
        is_whole = isinstance(value, float) and value.is_integer() and abs(value) < 2**53
        _put(self._arguments, path, int(value) if is_whole else value)


def _put(arguments: dict[str, Any], path: str, value: object) -> None:
    """Set a value, and make the objects and lists that lead to it. An empty value replaces none."""
    segments = _segments(path)
    holder: Any = arguments
    for position, segment in enumerate(segments, 1):
        if type(segment) is not (int if isinstance(holder, list) else str):
            raise _bad_path(path)
        if isinstance(holder, dict):
            holder.setdefault(segment, None)
        elif not isinstance(holder, list) or int(segment) > len(holder):
            raise _bad_path(path)
        elif segment == len(holder):
            holder.append(None)
        if position < len(segments):
            if holder[segment] is None:
                holder[segment] = [] if isinstance(segments[position], int) else {}
            holder = holder[segment]
        elif holder[segment] is None or value not in (None, [], {}):
            holder[segment] = value


def _segments(path: str) -> Path:
    segments: Path = []
    position = 1
    while len(segments) < DEPTH_MAX and (found := _SEGMENT.match(path, position)):
        segments.append(int(found[2]) if found[2] else found[found.lastindex or 0])
        position = found.end()
    if not path.startswith("$") or position != len(path):
        raise _bad_path(path)
    return segments


def _bad_path(path: str) -> FormatError:
    text = f"parts has a call with the path {path[:100]!r}, which fits none of its arguments."
    return FormatError(text, "parts")


def _is_piece(part: object) -> bool:
    call = _field(part, "functionCall", "function_call")
    goes_on = _field(call, "willContinue", "will_continue")
    return bool(goes_on or _field(call, "partialArgs", "partial_args"))


def _field(value: object, *names: str) -> Any:
    """Return the first of these fields that is not null. The SDKs spell them in two ways."""
    fields = object_or_empty(value)
    return next((fields[name] for name in names if fields.get(name) is not None), None)
