"""Writes the JSON in a tool's result with fewer tokens, and the same content.

    compressed(part, "toon", count)   # the part with a shorter output, or the part itself

The leader does this once, and the message carries the result (`PartInfo.compressed`). So no
window depends on the version of a library.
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
"""Minified JSON, or the smaller of that and TOON."""

Count = Callable[[str], int]
"""The tokens of a text."""

TEXT_CHARS_MAX = 1 << 20
"""Longer results stay as they are."""

TOON_CHARS_MAX = 1 << 16
"""Longer results are only minified: TOON's encoder and decoder take about 1 ms for each kB."""

TOON_GROWTH_MAX = 2
"""TOON may be this many times as long as minified JSON. Deep indentation costs few tokens, but with
it a batch could outgrow a frame of the transport."""

_STRING_OR_BLANKS = re.compile(r'("(?>[^"\\]++|\\.)*+"?)|[ \t\r\n]+')
_ESCAPE = re.compile(r"\\\\|\\u[dD][89abAB]..\\u[dD][c-fC-F]..|\\u....")
_INVALID = (ValueError, RecursionError, ArithmeticError, TypeError)


def compressed(part: Mapping[str, Any], method: Compression, count: Count) -> Mapping[str, Any]:
    """A result with its output compressed. The part itself if it is none, if nothing is gained, or
    if it is an error, has media, or has a shape that its provider prescribes."""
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
    """Valid JSON without blanks between its tokens, and with letters in place of their escapes.
    Numbers, the order of keys and duplicate keys stay as they are."""
    text = _STRING_OR_BLANKS.sub(r"\1", text)
    return _ESCAPE.sub(_unescaped, text) if "\\u" in text else text


def _typed_output(output: dict[str, Any], method: Compression, count: Count) -> dict[str, Any]:
    """An output of the AI SDK's model messages."""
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
        # Gemini has no other place for a text, as in {"output": "…"}.
        return {name: _text(text, method, count) for name, text in output.items()}
    blocks = output if type(output) is list else [output]
    if all(map(_is_block, blocks)):
        return output if type(output) is dict else [_block(each, method, count) for each in blocks]
    # A model gets such a value as minified JSON anyway.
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
    # Writers look for files in JSON, and would not find them in TOON.
    if any(SIGN in form or split_media(form).media for form in forms):
        return text
    if method == "toon" and len(forms[1]) <= TOON_CHARS_MAX:
        forms += _as_toon(text, exact, TOON_GROWTH_MAX * len(forms[1]))
    return min(dict.fromkeys(forms), key=count)


def _as_toon(text: str, exact: Any, chars_max: int) -> list[str]:
    """The text as TOON if decoding gives it back. It does not for `1.0`, or for duplicate keys."""
    import toon_format  # Most nodes never need it.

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
    """JSON as a value that differs with the digits of numbers, and with the order and the number of
    keys. Raises `ValueError` if it is invalid."""
    return json.loads(
        text,
        object_pairs_hook=tuple,
        parse_int=str.encode,
        parse_float=str.encode,
        parse_constant=str.encode,
    )


def _unescaped(match: re.Match[str]) -> str:
    """Escapes of ASCII and of invisible characters stay: a tool may have chosen them for safety."""
    character: str = json.loads(f'"{match[0]}"')
    return character if not character.isascii() and character.isprintable() else match[0]
