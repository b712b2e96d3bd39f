"""Makes room in a request by moving its largest tool results into files. This module is pure.

Each leaves an *excerpt*: its beginning and its end, around a mark that names the file. The same
result always gives the same file, so a message that is saved again stores nothing new.
"""

import re
from collections.abc import Callable, Iterator, Mapping
from hashlib import sha256
from io import BytesIO
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from context_node.base.config.settings import KIB, HttpLimits
from context_node.http.schema.result_fields import Outline, ResultField, TooManyValues
from context_node.state.api.errors import TooLarge
from context_node.state.messages.inline_files import WHOLE_BYTES_MIN, written
from context_node.state.messages.texts import read_as_text
from context_node.state.shard.derived import may_be_derived
from context_windows.messages.file_fields import media_type
from context_windows.messages.file_stubs import STUB_CHARS, Spelling, Stub, find_stubs
from context_windows.messages.media import BINARY_TYPES
from context_windows.messages.parts import (
    CALL_AND_RESULT,
    RESULT,
    WHOLE_RESULTS,
    encode_json,
    part_kind,
)
from context_windows.messages.shapes import Part, without_lone_surrogates
from context_windows.preparation.new_messages import NewMessage


class Plan(NamedTuple):
    """How much to cut."""

    share: float
    """Results are cut until a message and the request take at most this share of their limits."""
    excerpt_bytes: int


PLANS: Final = Plan(7 / 8, 32 * KIB), Plan(0, 32 * KIB), Plan(0, KIB)
"""They are tried in turn. The size of a message is known only once it is parsed, and a page's
results join a message that is stored already."""

OVERHEAD_BYTES: Final = STUB_CHARS + 256
"""What a cut result takes besides its excerpt."""

DECODED_BYTES_MAX: Final = 256 * KIB
"""No larger result is decoded to learn what it has. Those of the history tools are smaller."""

_MARK: Final = "…\n[... {} of {} bytes omitted; the whole result is the file {} ...]\n…"
_NAMED_FILE: Final = re.compile(rb"the whole result is the file ([0-9a-f]{64})")
_SLICE: Final = re.compile(
    rb"(?:[^\\]{1,256}[\x80-\xbf]{0,3}|\\u[dD][89abAB]..\\u[dD][c-fC-F]..|\\u....|\\.){1,256}",
    re.DOTALL,
)
"""Matches up to 65 KiB of JSON, and ends inside no character and no escape."""


class WholeResult(NamedTuple):
    media_type: str
    content: bytes


class Cut(NamedTuple):
    """A request with excerpts."""

    json: bytes
    results: dict[bytes, WholeResult]
    """By their SHA-256."""


def cut_results(
    json: bytes, files: Mapping[bytes, bytes], key: str, plan: Plan, limits: HttpLimits
) -> Cut | None:
    """Cut the results of a request whose `files` were replaced by stubs with this `key`.

    Returns None if there is nothing to cut, or if the request is invalid or too large for another
    reason. Raises `TooLarge` if the results exceed the limit for files.
    """
    try:
        body = _outline(json, limits)
        cutter = _Cutter(files, key, limits.file_bytes_max)
        for result, excerpt_bytes in _chosen(body, len(json), key, plan, limits):
            cutter.cut(result, excerpt_bytes)
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError, TooManyValues:
        return None
    return Cut(body.encode(), cutter.results) if cutter.results else None


def with_whole_results(message: NewMessage, file_of: Callable[[bytes], Part | None]) -> NewMessage:
    """Give each result of a parsed message the files that its marks name. `file_of` gets a SHA-256,
    and returns None unless this request has cut that result."""

    def files_in(value: object) -> list[Part]:
        names = dict.fromkeys(_NAMED_FILE.findall(encode_json(value)))
        return [file for name in names if (file := file_of(bytes.fromhex(name.decode())))]

    # Only the source has LangChain's `artifact`, whose message has one result.
    in_source = files_in(message.source) if len(message.parts) == 1 else []
    parts = []
    for part in message.parts:
        is_result = part_kind(part) in (RESULT, CALL_AND_RESULT)
        if is_result and (files := files_in(part) + in_source):
            earlier = part[WHOLE_RESULTS] if type(part.get(WHOLE_RESULTS)) is list else []
            part = {**part, WHOLE_RESULTS: [*earlier, *files]}
        parts.append(part)
    if parts == list(message.parts):
        return message
    # No SDK has sent this, and only a UI part can have a field that its format does not know.
    is_ui = message.source is not None and message.source["format"] == "ai-sdk"
    return replace(message, parts=parts, source=message.source if is_ui else None)


def _outline(json: bytes, limits: HttpLimits) -> Outline:
    try:
        return Outline(json, limits)
    except msgspec.DecodeError as error:
        if "surrogate" not in str(error) and "escape" not in str(error):
            raise
    # A tool has cut its output inside a character.
    repaired = b"".join([without_lone_surrogates(each[0]) for each in _SLICE.finditer(json)])
    return Outline(repaired, limits)


def _chosen(
    body: Outline, body_bytes: int, key: str, plan: Plan, limits: HttpLimits
) -> Iterator[tuple[ResultField, int]]:
    """Yield the results to cut, the largest first, each with the size of its excerpt."""
    sizes = [(_size(each, key), each) for each in body.results if _may_cut(each)]
    message_bytes, counts = list(body.message_bytes), [0] * len(body.message_bytes)
    for size, result in sizes:
        counts[result.message] += 1
        message_bytes[result.message] += size - len(result.json)
        body_bytes += size - len(result.json)
    for size, result in sorted(sizes, key=lambda each: -each[0]):
        # The excerpts may fill half of their message, and half of the request.
        room = min(
            limits.message_bytes_max // counts[result.message], limits.batch_bytes_max // len(sizes)
        )
        excerpt_bytes = min(plan.excerpt_bytes, room // 2)
        saved = size - excerpt_bytes - OVERHEAD_BYTES
        fits_message = message_bytes[result.message] <= plan.share * limits.message_bytes_max
        fits_body = body_bytes <= plan.share * limits.batch_bytes_max
        if saved > 0 and not (fits_message and fits_body):
            message_bytes[result.message] -= saved
            body_bytes -= saved
            yield result, excerpt_bytes


def _may_cut(result: ResultField) -> bool:
    """An erasure finds the quotes in a result of the history tools by its text (H8)."""
    if len(result.json) < STUB_CHARS:
        return False
    return len(result.json) > DECODED_BYTES_MAX or not may_be_derived(bytes(result.json))


def _size(result: ResultField, key: str) -> int:
    """Return the bytes that a result takes in its message, where base64 may count as text."""
    size = len(result.json)
    if size > DECODED_BYTES_MAX or not (stubs := [*find_stubs(bytes(result.json), {key})]):
        return size
    as_text, _ = read_as_text({"seq": None, "role": "tool", "parts": [result.as_part()]})
    return size + sum(stub.base64_chars for _, stub in stubs if stub.digest in as_text)


class _Cutter:
    """Replaces results by their excerpts, and collects their files."""

    def __init__(self, files: Mapping[bytes, bytes], key: str, bytes_max: int) -> None:
        self.results: dict[bytes, WholeResult] = {}
        self._files, self._key, self._bytes_max = files, key, bytes_max

    def cut(self, result: ResultField, excerpt_bytes: int) -> None:
        """The excerpt keeps the result's images and other media, so that the model gets them."""
        json, half = bytes(result.json), excerpt_bytes // 2
        whole, head, tail = BytesIO(), b"", b""
        media: dict[str, str] = {}
        for piece, stub in self._slices(json):
            whole.write(piece)
            if stub is not None and (kind := media_type(stub)).startswith(BINARY_TYPES):
                media[stub.spelled(Spelling())] = kind
            else:
                room = half - len(head)
                head, tail = head + piece[:room], (tail + piece[room:])[-half:]
        if len(content := whole.getvalue()) < WHOLE_BYTES_MIN:  # It was mostly escapes.
            return
        digest = sha256(content).digest()
        kind = "text/plain" if json.startswith(b'"') else "application/json"
        self.results[digest] = WholeResult(kind, content)
        self._check_size()
        # A character that is split in two is left out.
        beginning, end = head.decode(errors="ignore"), tail.decode(errors="ignore")
        omitted = len(content) - len((beginning + end).encode())
        mark = _MARK.format(omitted, len(content), digest.hex())
        result.replace(beginning + mark + end, [(kind, data) for data, kind in media.items()])

    def _slices(self, json: bytes) -> Iterator[tuple[bytes, Stub | None]]:
        """Yield a result's file: the text of a string, or else its JSON. Each slice of base64 that
        was taken out comes with its stub. As one Python string, a text may take four times its
        size."""
        is_text = json.startswith(b'"')
        start, end = (1, len(json) - 1) if is_text else (0, len(json))
        for stop, stub in [*find_stubs(json, {self._key}), (end, None)]:
            for found in _SLICE.finditer(json, start, stop):
                yield _unescaped(found[0]) if is_text else found[0], None
            for text in written([self._files[stub.digest]], stub.spelling) if stub else ():
                yield _unescaped(text) if is_text else text, stub
            start = stop + STUB_CHARS

    def _check_size(self) -> None:
        if sum(len(each.content) for each in self.results.values()) > self._bytes_max:
            raise TooLarge(
                f"The tools' results have more than {self._bytes_max} bytes, which is the limit for"
                " the files of a request. Shorten them, or raise the setting file_bytes_max.",
                field="body",
                bytes_max=self._bytes_max,
            )


def _unescaped(json: bytes) -> bytes:
    return msgspec.json.decode(b'"%b"' % json, type=str).encode() if b"\\" in json else json
