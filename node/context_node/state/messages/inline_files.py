"""Extracts base64 files from a request's JSON before it is parsed, and encodes them again for
responses.

`find_files` treats any long run of base64 as a file, so it works for every SDK's format. Nothing is
lost: a file is extracted only if encoding it again gives exactly the string that the client sent.
"""

import re
from binascii import a2b_base64, b2a_base64
from codecs import getincrementaldecoder
from collections.abc import Container, Generator, Iterable, Iterator
from functools import cache
from string import ascii_letters, digits
from typing import Final, NamedTuple

import msgspec

from context_windows.formats.writing.labels import escaped_text
from context_windows.messages.file_stubs import (
    BEGINNING_CHARS,
    STUB_CHARS,
    TO_STANDARD,
    Spelling,
    Stub,
    find_stubs,
)
from context_windows.messages.media import detect_mime

MEDIA_CHARS_MIN: Final = 16 << 10
"""Base64 images and other media with at least this many characters are taken out of their message
and stored as separate files."""

OTHER_CHARS_MIN: Final = 128 << 10
"""Base64 data of an unknown type is stored as a separate file if it has at least this many
characters.

The threshold is high so that data such as a model's encrypted reasoning stays inside its message.
"""

WHOLE_BYTES_MIN: Final = STUB_CHARS
"""The least size of a file that has the whole of a cut result."""

SLICE_CHARS: Final = 64 << 10
"""How many characters of a base64 file are decoded at a time, so that a large file does not block
other work. One slice takes about 0.3 ms."""

# Probing at half the minimum length cannot miss a file, and skips most of the JSON.
_PROBE_STEP = MEDIA_CHARS_MIN // 2
_ALPHABET = f"{ascii_letters}{digits}+/-_".encode()
_ESCAPES = {
    rb"\/": b"/",
    rb"\u002f": b"/",
    rb"\u002F": b"/",
    rb"\u002b": b"+",
    rb"\u002B": b"+",
    rb"\n": b"",
    rb"\r": b"",
}
"""Maps the JSON escape sequences that can occur in a base64 string to their replacements. For
example, the JSON encoders of PHP and Swift escape `/`, and that of .NET escapes `+`."""
_CHAR = rb"(?>[\w+/-]|\\/|\\u002[bBfF])"
_DENSE = re.compile(rb"[\w+/\\-]{512}")
_WORDS = re.compile(rb"(?>%b{1,59}+(?!%b)|(?!%b)\\(?:u....|.)){0,2000}+" % (_CHAR, _CHAR, _CHAR))
_RUN = re.compile(rb"(?>[\w+/-]++|\\/|\\u002[bBfF])*+")
# Gson escapes the equals sign.
_PADDING = re.compile(rb"(=|\\u003[dD])?(=|\\u003[dD])?")
_WHOLE_RESULT = re.compile(
    rb'"data:(?:text\\?/plain|application\\?/json);base64,(?=%b{%d})' % (_CHAR, WHOLE_BYTES_MIN)
)
_FIRST_LINE = re.compile(rb"(%b{60,76}+)(\\r)?\\n" % _CHAR)

SLICE_BYTES: Final = 48 << 10
"""The number of a file's bytes that are encoded as base64 in one step, which takes about 0.1 ms."""

HELD_CHARS: Final = 4096
"""How much of a slice of text waits for the next, so that the imitation of a speaker's label is
found across their border."""

_TO_URL_SAFE = bytes.maketrans(b"+/", b"-_")


class InlineFile(NamedTuple):
    """A base64-encoded file that was found in a request's JSON at the offsets [start, end), with
    its decoded content."""

    start: int
    end: int
    beginning: str
    """The first characters of the file's base64, from which its media type can be detected."""
    spelling: Spelling
    content: list[bytes]


def find_files(json: bytes, rest_bytes_max: int) -> Iterator[InlineFile | None]:
    """Yield the base64-encoded files embedded in a JSON text. Also yields None now and then, so
    that the caller can let other tasks run during a long scan.

    The scan stops after it has passed more than `rest_bytes_max` bytes that belong to no file.
    """
    position, file_bytes = 0, 0
    probe = _PROBE_STEP
    while probe < len(json) and position - file_bytes <= rest_bytes_max:
        if not _DENSE.match(json, probe):
            probe += _PROBE_STEP
            continue
        since = max(position, probe - _PROBE_STEP)
        dense = position
        if since > position or not _DENSE.match(json, position):
            dense = since + len(json[since:probe].rstrip(_ALPHABET + b"\\"))
        start = _end(_WORDS, json, dense)
        end, file = yield from _read(json, start)
        yield file
        file_bytes += end - start if file else 0
        position = max(end, dense + 1)
        probe = position + _PROBE_STEP


def find_whole_results(json: bytes) -> Iterator[InlineFile | None]:
    """As `find_files`, for the files of cut results, as an export has them. These may be too small
    for `find_files`, and would then not fit into their message again."""
    for header in _WHOLE_RESULT.finditer(json):
        _, file = yield from _read(json, header.end(), chars_min=WHOLE_BYTES_MIN)
        yield file


def split_at_stubs(json: bytes, keys: Container[str] | None = None) -> list[bytes | Stub]:
    """Split the JSON of stored messages at the placeholders for attached files. Returns `[bytes,
    Stub, bytes, ...]`, with a `Stub` for each placeholder.

    Real placeholders are marked with a secret key, so that users cannot forge them. If `keys` is
    given, only placeholders with one of those keys count.
    """
    pieces: list[bytes | Stub] = []
    end = 0
    for start, stub in find_stubs(json, keys):
        pieces += [json[end:start], stub]
        end = start + STUB_CHARS
    return [*pieces, json[end:]]


class Speller:
    """Encodes an attached file the way the client originally sent it: as plain text or a variant of
    base64 (`spelling`).

    Files are stored apart from their messages. This is used to put one back into its message's
    JSON, chunk by chunk.
    """

    def __init__(self, spelling: Spelling) -> None:
        self._spelling = spelling
        # A slice must hold whole lines and whole 3-byte groups, or padding would appear inside the
        # file.
        self._size = SLICE_BYTES - SLICE_BYTES % (spelling.line_chars // 4 * 3 or 3)
        self._rest = b""
        self._has_begun = False
        self._decoder = getincrementaldecoder("utf-8")("replace")
        self._held = ""

    def add(self, piece: bytes) -> Iterator[bytes]:
        """Take the next chunk of a file, and yield it as base64 or JSON-escaped text. Some bytes
        may be buffered until the next call to `add` or `end`."""
        start = self._size - len(self._rest)
        self._rest += piece[:start]
        while len(self._rest) == self._size:
            yield self._written(self._rest)
            self._rest, start = piece[start : start + self._size], start + self._size

    def end(self) -> bytes:
        """Encode and return the bytes of the file that are still buffered. Call this after the last
        `add`."""
        last = self._written(self._rest) if self._rest else b""
        return last + msgspec.json.encode(self._held)[1:-1]

    def _written(self, content: bytes) -> bytes:
        is_url_safe, is_padded, line_chars, has_returns, is_text, escapes_labels = self._spelling
        if is_text:
            decoded = self._decoder.decode(content)
            if escapes_labels:
                escaped = escaped_text(self._held + decoded)
                decoded, self._held = escaped[:-HELD_CHARS], escaped[-HELD_CHARS:]
            return msgspec.json.encode(decoded)[1:-1]
        text = b2a_base64(content, newline=False)
        if is_url_safe:
            text = text.translate(_TO_URL_SAFE)
        if not is_padded:
            text = text.rstrip(b"=")
        if line_chars:
            lines = [text[at : at + line_chars] for at in range(0, len(text), line_chars)]
            text = (rb"\r\n" if has_returns else rb"\n").join([b""] * self._has_begun + lines)
            self._has_begun = True
        return text


def written(content: Iterable[bytes], spelling: Spelling) -> Iterator[bytes]:
    """Encode a stored file for use inside a JSON string, and yield the result in chunks. `spelling`
    selects plain text or a variant of base64."""
    speller = Speller(spelling)
    for piece in content:
        yield from speller.add(piece)
    yield speller.end()


def _read(
    json: bytes, start: int, chars_min: int = OTHER_CHARS_MIN
) -> Generator[None, None, tuple[int, InlineFile | None]]:
    """Decode the base64 file that begins at offset `start` of a message's JSON.

    Returns `(end offset, file)`. The file is None if it is invalid, or too small to be worth
    storing separately. This is a generator so that the caller can run other tasks between chunks.
    """
    first_line = _FIRST_LINE.match(json, start)
    line_chars = len(_unescaped(first_line[1])) if first_line else 0
    spelling = Spelling()
    if first_line and line_chars % 4 == 0:
        spelling = Spelling(line_chars=line_chars, has_returns=bool(first_line[2]))
    content, end, beginning, rest = [], start, b"", b""
    is_standard = is_url_safe = False
    for end, text in _lines(json, start, spelling) if spelling.line_chars else _run(json, start):  # noqa: B007
        beginning += text[: BEGINNING_CHARS - len(beginning)]
        is_standard = is_standard or b"+" in text or b"/" in text
        is_url_safe = is_url_safe or b"-" in text or b"_" in text
        text = rest + (text.translate(TO_STANDARD) if is_url_safe else text)
        whole = len(text) - len(text) % 4
        content.append(a2b_base64(text[:whole]))
        rest = text[whole:]
        yield None
    # No encoder leaves a single character over or mixes alphabets, so this could not be written
    # back.
    if len(rest) == 1 or (is_standard and is_url_safe):
        return end, None
    if rest:
        content.append(a2b_base64(rest + b"=="))
        if not b2a_base64(content[-1]).startswith(rest):
            return end, None  # Its last character has bits that no encoder sets.
        padding = _PADDING.match(json, end)
        if padding and padding.lastindex == 4 - len(rest):
            end = padding.end()
        else:
            spelling = spelling._replace(is_padded=False)
    chars = sum(map(len, content)) * 4 // 3
    if chars < chars_min and not (chars >= MEDIA_CHARS_MIN and _is_media(beginning)):
        return end, None
    spelling = spelling._replace(is_url_safe=is_url_safe)
    return end, InlineFile(start, end, beginning.decode(), spelling, content)


def _run(json: bytes, position: int) -> Iterator[tuple[int, bytes]]:
    """Read base64 text from `json` in chunks, starting at `position`. Yields (end offset, chunk)
    pairs.

    Stops at padding (`=`), a line break or any other character outside the base64 alphabet.
    """
    start = position
    while True:
        # The slices grow, because a run may be only a word.
        text = json[position : position + min(SLICE_CHARS, 256 + 4 * (position - start))]
        if text.translate(None, _ALPHABET):  # Ten times faster than the pattern.
            text = text[: _end(_RUN, text, 0)]
        if not text:
            return
        position += len(text)
        yield position, _unescaped(text)


def _lines(json: bytes, position: int, spelling: Spelling) -> Iterator[tuple[int, bytes]]:
    """Read line-wrapped base64 from `json`, starting at `position`. `spelling` gives its line
    length and line ending.

    Yields chunks as (end offset in `json`, base64 without line breaks).
    """
    full_lines, last_line = _line_patterns(spelling.line_chars, spelling.has_returns)
    while (end := _end(full_lines, json, position)) > position:
        yield end, _unescaped(json[position:end])
        position = end
    end = _end(last_line, json, position)
    yield end, _unescaped(json[position:end])


@cache
def _line_patterns(chars: int, has_returns: bool) -> tuple[re.Pattern[bytes], re.Pattern[bytes]]:
    line_break = rb"\\r\\n" if has_returns else rb"\\n"
    full_lines = rb"(?>%b{%d}+%b(?=%b)){0,128}+" % (_CHAR, chars, line_break, _CHAR)
    return re.compile(full_lines), re.compile(rb"%b{0,%d}+" % (_CHAR, chars))


def _end(pattern: re.Pattern[bytes], json: bytes, start: int) -> int:
    match = pattern.match(json, start)
    return match.end() if match else start


def _unescaped(text: bytes) -> bytes:
    if b"\\" in text:
        for escape, character in _ESCAPES.items():
            text = text.replace(escape, character)
    return text


def _is_media(beginning: bytes) -> bool:
    """Return whether the first characters of a base64 string are the signature of a known media
    type, such as PNG."""
    # Any declared type is ignored, so that the result is the same in every message format.
    return bool(detect_mime(beginning.translate(TO_STANDARD).decode(), ""))
