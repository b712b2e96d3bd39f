"""Decodes a file's text, and escapes it for a terminal."""

import codecs
import io
import json
from collections.abc import Iterator
from functools import partial
from typing import Any

CHUNK_BYTES = 1 << 16

NOT_UTF8 = "It is not UTF-8. Save the file as UTF-8, or name its --encoding, such as cp1252."


def as_utf8(file: io.BufferedReader, encoding: str | None) -> io.BufferedReader:
    """Return the text of `file` in UTF-8, without a byte order mark. Reading it may raise
    `UnicodeError`.

    UTF-8, UTF-16 and UTF-32 are detected. Any other `encoding` must be named, because the bytes do
    not say which code page they are in, and a wrong guess would damage texts unnoticed.
    """
    detected = json.detect_encoding(file.peek(4)[:4])
    encoding = encoding if encoding and detected == "utf-8" else detected
    if encoding == "utf-8-sig":
        file.read(len(codecs.BOM_UTF8))
    if encoding in ("utf-8", "utf-8-sig"):
        return file  # Not decoded here, so that an invalid byte fails only its line.
    texts = codecs.iterdecode(iter(partial(file.read1, CHUNK_BYTES), b""), encoding)
    return io.BufferedReader(_Encoded(texts))


def printable(text: str) -> str:
    """Escape control characters, including line breaks, as Python's string literals do."""
    return "".join(each if each.isprintable() else repr(each)[1:-1] for each in text)


class _Encoded(io.RawIOBase):
    """A stream with the UTF-8 of `texts`, none of which may be empty."""

    def __init__(self, texts: Iterator[str]) -> None:
        self._texts = texts
        self._rest = io.BytesIO()

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        if size := self._rest.readinto(buffer):
            return size
        self._rest = io.BytesIO(next(self._texts, "").encode())
        return self._rest.readinto(buffer)
