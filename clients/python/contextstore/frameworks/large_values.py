"""Cuts the large values, such as pictures, out of what LangGraph's serializer has written.

rest, cuts = cut_out(data)
assert put_back(rest, cuts) == data

Each checkpoint has the whole state. With the large values apart, each of them is stored once.
"""

import re
import zlib
from base64 import b64decode, b64encode
from collections.abc import Iterable, Iterator
from contextlib import suppress
from typing import Any

import ormsgpack  # type: ignore[import-not-found]

LARGE_BYTES_MIN = 16 << 10
_DATA_URL = re.compile(rb"data:[ -+\--~]{0,200},")


def cut_out(data: bytes) -> tuple[bytes, list[tuple[int, bytes]]]:
    """Remove long strings and byte strings from MessagePack data. Returns the remainder, and each
    removed value with its position in it. Other data, such as encrypted data, stays whole."""
    rest, cuts, end = bytearray(), [], 0
    with suppress(ValueError):
        for value in _large_values(_decoded(data)) if len(data) >= LARGE_BYTES_MIN else ():
            if (start := data.find(value, end)) >= 0:
                rest += data[end:start]
                cuts.append((len(rest), value))
                end = start + len(value)
    return bytes(rest) + data[end:], cuts


def put_back(rest: bytes, cuts: Iterable[tuple[int, bytes]]) -> bytes:
    """Reinsert the values that `cut_out` removed, and return the original data."""
    pieces, end = [], 0
    for position, value in cuts:
        pieces += [rest[end:position], value]
        end = position
    return b"".join([*pieces, rest[end:]])


def to_json(value: bytes) -> dict[str, str]:
    """Encode a large value for storage in a message. Base64 is left uncompressed, so that the node
    stores the same file as for the chat message with that picture."""
    header = _DATA_URL.match(value)
    content = value[header.end() if header else 0 :]
    with suppress(ValueError):
        if b64encode(b64decode(content)) == content:
            return {"text": value.decode()}
    return {"zlib": b64encode(zlib.compress(value)).decode()}


def from_json(stored: dict[str, str]) -> bytes:
    """Decode a large value that `to_json` encoded."""
    if "text" in stored:
        return stored["text"].encode()
    return zlib.decompress(b64decode(stored["zlib"]))


def _decoded(data: bytes) -> Any:
    """Decode MessagePack, including the extension types in which LangGraph nests objects."""
    return ormsgpack.unpackb(
        data, ext_hook=lambda _, inner: _decoded(inner), option=ormsgpack.OPT_NON_STR_KEYS
    )


def _large_values(value: Any) -> Iterator[bytes]:
    if isinstance(value, dict | list):
        for each in value.values() if isinstance(value, dict) else value:
            yield from _large_values(each)
    elif isinstance(value, str | bytes) and len(value) >= LARGE_BYTES_MIN:
        yield value.encode() if isinstance(value, str) else value
