"""Stubs: what a stored message has in place of the base64 of a file.

    {"type": "image", "data": "iVBORw0KGgo…<2 MB>"}    as it was sent
    {"type": "image", "data": "iVBORw0KGgo…<1 KB>"}    as it is stored, with a "file_key"

A stub is itself base64, and begins like its file. So all code that finds media, converts it between
formats or shortens a message treats it as the file. Its end names the file, with its measures and
the way it was spelled. The file takes its place only while a response is sent.

Invariant: a stub counts only if it has the `file_key` of its message, which is random and never
leaves the store. So no text of a client is mistaken for one.
"""

import re
from collections.abc import Container, Iterable, Iterator
from struct import Struct
from typing import Final, NamedTuple

import msgspec

STUB_CHARS: Final = 1024
"""More than the shortest base64 that counts as media inside a text."""

KEY_CHARS: Final = 20
SIGN: Final = "StoredFile01"
"""Stands in each stub, between the file's beginning and the key."""


_FIELDS = Struct(">32sI??B??5Id")
BEGINNING_CHARS: Final = STUB_CHARS - len(SIGN) - KEY_CHARS - 2 * _FIELDS.size - 2

_SIGN = SIGN.encode()
_STUB = re.compile(
    rb"([\w+/-]{%d})%b([0-9a-f]{%d})([0-9a-f]{%d})00"
    % (BEGINNING_CHARS, _SIGN, KEY_CHARS, 2 * _FIELDS.size)
)
_HEADER = re.compile(rb'data:([^,;"\\]{0,200}+)[^,"\\]{0,200};base64,\Z')
_HEADER_CHARS_MAX = 420
TO_STANDARD: Final = bytes.maketrans(b"-_", b"+/")


class Spelling(NamedTuple):
    """How a content is written in JSON. The default is what every provider reads."""

    is_url_safe: bool = False
    is_padded: bool = True
    line_chars: int = 0
    """A multiple of 4; 0 without line breaks."""
    has_returns: bool = False
    """Whether lines end with CR LF."""
    is_text: bool = False
    """The content itself instead of its base64."""


class Measures(NamedTuple):
    """What counts and the limits of providers need of a content. 0 is unknown."""

    width: int = 0
    height: int = 0
    pages: int = 0
    streams: int = 0
    """At least 1 for a PDF whose pages are unknown. Both are 0 unless a provider can open it."""
    text_tokens: int = 0
    """An estimate, if the content is UTF-8."""
    duration_s: float = 0.0


class Stub(NamedTuple):
    """A stub, taken apart."""

    beginning: str
    """The first `BEGINNING_CHARS` of the file's base64."""
    key: str
    digest: bytes
    """The SHA-256 of the content."""
    size_bytes: int
    spelling: Spelling
    measures: Measures

    @property
    def text(self) -> str:
        fields = _FIELDS.pack(self.digest, self.size_bytes, *self.spelling, *self.measures)
        return f"{self.beginning}{SIGN}{self.key}{fields.hex()}00"

    @property
    def base64_chars(self) -> int:
        return -(-self.size_bytes // 3) * 4

    def spelled(self, spelling: Spelling) -> str:
        """The stub of the same content, in a spelling with the standard alphabet."""
        beginning = self.beginning.encode().translate(TO_STANDARD).decode()
        return self._replace(beginning=beginning, spelling=spelling).text


def parse_stub(text: str) -> Stub | None:
    """The stub that a text is, whatever its key."""
    if not text.startswith(SIGN, BEGINNING_CHARS) or text[STUB_CHARS:].strip():
        return None
    match = _STUB.match(text[:STUB_CHARS].encode(errors="replace"))
    return _parsed(match) if match else None


def base64_chars(data: str) -> int:
    """The length of base64, or of what it is the stub of."""
    stub = parse_stub(data)
    return len(data) if stub is None else stub.base64_chars


def find_stubs(json: bytes, keys: Container[str] | None = None) -> Iterator[tuple[int, Stub]]:
    """The stubs with one of these keys, or with any, each with its position."""
    end, sign = 0, json.find(_SIGN, BEGINNING_CHARS)
    while sign >= 0:
        match = _STUB.match(json, sign - BEGINNING_CHARS) if sign - BEGINNING_CHARS >= end else None
        if match and (keys is None or match[2].decode() in keys):
            yield match.start(), _parsed(match)
            end = match.end()
        sign = json.find(_SIGN, sign + 1)


def inline_bytes(json: bytes, keys: Container[str]) -> int:
    """The size of the base64 that the stubs with these keys stand for."""
    return sum([stub.base64_chars for _, stub in find_stubs(json, keys)])


def data_url_header(json: bytes, start: int) -> re.Match[bytes] | None:
    """The beginning of the data URL whose base64 begins at `start`. Its group is the media type."""
    return _HEADER.search(json, max(0, start - _HEADER_CHARS_MAX), start)


def by_digests(json: bytes) -> bytes:
    """The JSON with only the digest of each file, for checksums: the same file may come again with
    another key, or as a reference."""
    if _SIGN not in json:
        return json
    pieces, end = [], 0
    for start, stub in find_stubs(json):
        header = data_url_header(json, start)
        pieces += [json[end : header.start() if header else start], stub.digest.hex().encode()]
        end = start + STUB_CHARS
    return b"".join([*pieces, json[end:]])


def with_notes(text: str, note: str = "[file]") -> str:
    """A text with a note in place of each stub."""
    if SIGN not in text:
        return text
    for _, stub in find_stubs(text.encode()):
        text = text.replace(stub.text, note)
    return text


def _parsed(match: re.Match[bytes]) -> Stub:
    digest, size_bytes, *rest = _FIELDS.unpack(bytes.fromhex(match[3].decode()))
    spelling, measures = Spelling(*rest[:5]), Measures(*rest[5:])
    return Stub(match[1].decode(), match[2].decode(), digest, size_bytes, spelling, measures)


class _Keyed(msgspec.Struct, gc=False):
    file_key: str = ""


_keyed = msgspec.json.Decoder(_Keyed).decode
_KEY_NAME = b',"file_key":'


def key_field(key: str) -> bytes:
    """The member that a message with files has, behind another one."""
    return b'%b"%b"' % (_KEY_NAME, key.encode())


def may_have_files(json: bytes) -> bool:
    """Whether one of the stored messages in this JSON may have files. A quick check."""
    return _KEY_NAME in json


def file_keys(bodies: Iterable[bytes]) -> set[str]:
    """The keys of stored messages."""
    return {key for body in bodies if _KEY_NAME in body and (key := _keyed(body).file_key)}


def without_keys(json: bytes, keys: Container[str]) -> bytes:
    """The JSON without the members that have these keys."""
    first, *rest = json.split(_KEY_NAME)
    size = KEY_CHARS + 2
    return first + b"".join(
        [
            each[size:] if each[1 : size - 1].decode("latin-1") in keys else _KEY_NAME + each
            for each in rest
        ]
    )
