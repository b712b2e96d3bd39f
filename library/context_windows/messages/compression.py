"""Rewrites the JSON in a tool result so that the same content takes fewer tokens.

    compressed(part, "toon", count)   # the part with a shorter output, or the part itself

A message is compressed once, when it is appended, and the result is stored with it
(`PartInfo.compressed`). A window therefore never depends on the installed version of the encoder.
"""

import json
import re
from collections.abc import Callable, Mapping
from typing import Any, Literal

from context_windows.messages.file_stubs import SIGN
from context_windows.messages.outputs import split_media
from context_windows.messages.parts import (
    CALL_AND_RESULT,
    RESULT,
    describe_part,
    encode_json,
    output_field,
)

Compression = Literal["json", "toon"]
"""How JSON is compressed: `json` minifies it, and `toon` picks the smaller of minified JSON and
TOON (Token-Oriented Object Notation)."""

Count = Callable[[str], int]
"""A function that returns the number of tokens in a string."""

TEXT_CHARS_MAX = 1 << 20
"""Tool results with more characters than this are not compressed."""

TOON_CHARS_MAX = 1 << 16
"""JSON with more characters than this is only minified, because encoding and decoding TOON takes
about 1 ms per kB."""

TOON_GROWTH_MAX = 2
"""The maximum length of TOON, as a multiple of the length of the minified JSON.

Deep indentation costs few tokens but many bytes, and could make a batch of messages too large to
send between nodes.
"""

_STRING_OR_BLANKS = re.compile(r'("(?>[^"\\]++|\\.)*+"?)|[ \t\r\n]+')
_ESCAPE = re.compile(r"\\\\|\\u[dD][89abAB]..\\u[dD][c-fC-F]..|\\u....")
_INVALID = (ValueError, RecursionError, ArithmeticError, TypeError)


def compressed(part: Mapping[str, Any], method: Compression, count: Count) -> Mapping[str, Any]:
    """Return a tool result with its JSON output compressed.

    `part` itself is returned if it is not a tool result or compression saves nothing. The same
    applies to errors, outputs with media, and results whose shape the provider prescribes.
    """
    info = describe_part(part, 0)
    if info.kind not in (RESULT, CALL_AND_RESULT) or info.fixed or "item" in part:
        return part
    name = output_field(part)
    output = part.get(name)
    if info.kind == CALL_AND_RESULT:
        # The AI SDK gives this output to the app's `toModelOutput`, which may parse it.
        new = _text(output, "json", count) if type(output) is str else output
    elif part["type"] == "tool-result" and type(output) is dict:
        new = _typed_output(output, method, count)
    else:
        new = _output(output, method, count)
    return part if new == output else {**part, name: new}


def minified(text: str) -> str:
    """Remove the whitespace from valid JSON, and replace Unicode escapes by their characters. The
    spelling of numbers, the order of keys and duplicate keys are preserved."""
    text = _STRING_OR_BLANKS.sub(r"\1", text)
    return _ESCAPE.sub(_unescaped, text) if "\\u" in text else text


def _typed_output(output: dict[str, Any], method: Compression, count: Count) -> dict[str, Any]:
    """Compress an output that is wrapped in `{type, value}`, as in the AI SDK's model messages."""
    if output.get("type") not in ("text", "json", "content") or "value" not in output:
        return output
    value = output["value"]
    if output["type"] == "json" and type(value) is str:
        return output
    new = _output(value, method, count)
    if new == value:
        return output
    return {**output, "value": new, "type": "text" if type(new) is str else output["type"]}


def _output(output: Any, method: Compression, count: Count) -> Any:
    if type(output) is str:
        return _text(output, method, count)
    if type(output) not in (list, dict):
        return output
    if type(output) is dict and [type(each) for each in output.values()] == [str]:
        # Gemini's results must be objects, so text arrives wrapped, as in {"output": "…"}.
        return {name: _text(text, method, count) for name, text in output.items()}
    blocks = output if type(output) is list else [output]
    if all(map(_is_block, blocks)):
        return output if type(output) is dict else [_block(each, method, count) for each in blocks]
    # Other values are sent as minified JSON anyway, so only TOON can make them smaller.
    text = encode_json(output).decode()
    new = _text(text, method, count) if method == "toon" else text
    return output if new == text else new


def _is_block(value: Any) -> bool:
    return type(value) is dict and type(value.get("type")) is str


def _block(block: dict[str, Any], method: Compression, count: Count) -> dict[str, Any]:
    text = block.get("text")
    return {**block, "text": _text(text, method, count)} if type(text) is str else block


def _text(text: str, method: Compression, count: Count) -> str:
    if len(text) > TEXT_CHARS_MAX or not text.lstrip().startswith(("{", "[")):
        return text
    try:
        exact = _exact(text)
        forms = [text, minified(text)]
    except _INVALID:
        return text
    # Files are extracted from JSON when the request is written, and would not be found in TOON.
    if any(SIGN in form or split_media(form).media for form in forms):
        return text
    if method == "toon" and len(forms[1]) <= TOON_CHARS_MAX:
        forms += _as_toon(text, exact, TOON_GROWTH_MAX * len(forms[1]))
    return min(dict.fromkeys(forms), key=count)


def _as_toon(text: str, exact: Any, chars_max: int) -> list[str]:
    """Return a list with the JSON `text` encoded as TOON, or an empty list if the TOON is too long
    or does not decode to the same JSON. For example, `1.0` and duplicate keys do not survive."""
    import toon_format  # Imported late, because most processes never need it.

    try:
        toon = toon_format.encode(json.loads(text))
        if len(toon) > chars_max:
            return []
        toon.encode()  # a lone surrogate cannot be stored
        is_same = toon.strip() and _exact(json.dumps(toon_format.decode(toon))) == exact
    except _INVALID:
        return []
    return [toon] if is_same else []


def _exact(text: str) -> Any:
    """Parse JSON for an exact comparison, preserving the spelling of numbers, the order of keys and
    duplicate keys. Raises `ValueError` if the JSON is invalid."""
    return json.loads(
        text,
        object_pairs_hook=tuple,
        parse_int=str.encode,
        parse_float=str.encode,
        parse_constant=str.encode,
    )


def _unescaped(match: re.Match[str]) -> str:
    """Return the character for a matched JSON escape. ASCII and invisible characters stay escaped,
    because a tool may have escaped them for safety."""
    character: str = json.loads(f'"{match[0]}"')
    return character if not character.isascii() and character.isprintable() else match[0]
