"""Splits large values, such as images, out of serialized LangGraph checkpoints.

    rest, cuts = cut_out(data)
    assert put_back(rest, cuts) == data

Every checkpoint contains the graph's whole state, so an image would otherwise be stored again with
each one.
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
    """Cut long strings and byte strings out of MessagePack data, so that they can be stored
    separately.

    Returns the remaining bytes, and an `(offset in those bytes, value)` pair for each cut. Data
    that is not MessagePack, such as encrypted data, is returned uncut.
    """
    rest, cuts, end = bytearray(), [], 0
    with suppress(ValueError):
        for value in _large_values(_decoded(data)) if len(data) >= LARGE_BYTES_MIN else ():
            if (start := data.find(value, end)) >= 0:
                rest += data[end:start]
                cuts.append((len(rest), value))
                end = start + len(value)
    return bytes(rest) + data[end:], cuts


def put_back(rest: bytes, cuts: Iterable[tuple[int, bytes]]) -> bytes:
    """Reassemble a serialized LangGraph checkpoint from which `cut_out` removed large values, such
    as images. Each `(offset, value)` in `cuts` is inserted into `rest`."""
    pieces, end = [], 0
    for position, value in cuts:
        pieces += [rest[end:position], value]
        end = position
    return b"".join([*pieces, rest[end:]])


def to_json(value: bytes) -> dict[str, str]:
    """Encode a large value from a LangGraph checkpoint for storing as JSON.

    Base64 data, such as an image, is kept unchanged as `{"text": ...}`. Anything else is compressed
    into `{"zlib": ...}`.
    """
    header = _DATA_URL.match(value)
    content = value[header.end() if header else 0 :]
    with suppress(ValueError):
        # Base64 stays as it is, so that the node can share one file between this value and the chat
        # message with the same image.
        if b64encode(b64decode(content)) == content:
            return {"text": value.decode()}
    return {"zlib": b64encode(zlib.compress(value)).decode()}


def from_json(stored: dict[str, str]) -> bytes:
    """Decode a large value of a LangGraph checkpoint, such as an image. This reverses `to_json`."""
    if "text" in stored:
        return stored["text"].encode()
    return zlib.decompress(b64decode(stored["zlib"]))


def _decoded(data: bytes) -> Any:
    """Decode MessagePack written by LangGraph. The payload of each extension type is itself
    MessagePack, and is decoded too."""
    return ormsgpack.unpackb(
        data, ext_hook=lambda _, inner: _decoded(inner), option=ormsgpack.OPT_NON_STR_KEYS
    )


def _large_values(value: Any) -> Iterator[bytes]:
    if isinstance(value, dict | list):
        for each in value.values() if isinstance(value, dict) else value:
            yield from _large_values(each)
    elif isinstance(value, str | bytes) and len(value) >= LARGE_BYTES_MIN:
        yield value.encode() if isinstance(value, str) else value
