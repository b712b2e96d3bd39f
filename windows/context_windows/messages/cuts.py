"""Shortens a part to its beginning and its end, with a marker that names the message.

    cut_part({"type": "text", "text": log}, depth=2, seq=7)

Each depth keeps `KEPT_PERCENT` of the characters of the depth before. The leader counts a long part
at all its depths (`all_cuts`), and the message carries the costs. So applying a command knows the
cost of every cut without a tokenizer, also where the density of tokens varies.

JSON keeps its shape: strings lose their middle, long arrays and objects their middle members, and
media stay whole or leave whole. The arguments of a call are never cut: a model imitates its earlier
calls, and would write the marker into real files.
"""

import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from context_windows.messages.file_stubs import SIGN, with_notes
from context_windows.messages.media import DATA_FIELDS, MIME_FIELDS
from context_windows.messages.outputs import image_spans
from context_windows.messages.parts import (
    CALL_AND_RESULT,
    COSTLY_SEQ,
    OUTPUT_FIELDS,
    REASONING,
    REASONING_TEXT_FIELDS,
    RESULT,
    TEXT,
    encode_json,
    part_kind,
    reasoning_text,
)
from context_windows.messages.shapes import as_text

WHOLE_TOKENS_MAX = 128
"""A part of at most this cost is never shortened: its marker would take much of the gain."""

KEPT_PERCENT = 60
"""Above 50, so that a cut to a target normally ends above half of it."""

LIGHT_PERCENTS = (97, 90, 75)
"""A user's long text has these depths before the usual ones, so that a question that is slightly
too long loses only a little."""
LIGHT_CHARS_MIN = 3_000
"""In a shorter text, the lightest cut would remove less than its marker adds."""

KEPT_CHARS_MIN = 64
FIELDS_MAX = 32
"""An object with at most this many members keeps them all, as a tool's schema may require them."""
NESTING_MAX = 12
"""Deeper JSON is cut as text, which bounds the time."""

TOKENS_PER_CHAR_MAX = 4
"""A character has at most four bytes, and a token at least one."""

CUT_TEXT = " omitted ...]"
"""The end of the marker in a part that the window has shortened."""

_FILE_NOTE = "[... a file omitted ...]"

_CONTENT_FIELDS = {
    TEXT: ("text",),
    RESULT: OUTPUT_FIELDS,
    CALL_AND_RESULT: ("output", "errorText"),
}
_REASONING_FIELDS = (*REASONING_TEXT_FIELDS, "data")
_PROVIDER_FIELDS = frozenset(
    {"providerMetadata", "callProviderMetadata", "providerOptions", "extras"}
)
_BOUND_FIELDS = frozenset(
    [
        *("signature", "thoughtSignature", "thought_signature", "id", "itemId"),
        *("encrypted_content", "reasoningEncryptedContent", "redactedData", "reasoning_details"),
        *("citations", "annotations", "logprobs"),
    ]
)
"""What holds only for the whole content. A provider would refuse the signature of a cut part, and
take its own copy of an item with an id."""

_DATA_URL = re.compile(r"data:[^,\s]{0,200};base64,")
_ENCODED = re.compile(r"[\w+/=-]{60}[\w+/=\r\n-]{0,200}$|(?:https?|gs|s3)://\S*$", re.ASCII)
_MEDIA_TYPES = ("image", "audio", "video", "input_image", "input_audio", "computer_screenshot")


def all_cuts(part: Mapping[str, Any]) -> Iterator[Mapping[str, Any]]:
    """The part at depth 1, 2 and so on, for counting. Nothing if it cannot be shortened: calls,
    media, unknown parts, and tools that the provider ran, which accepts only its own result."""
    content = _content(part)
    if content:
        for chars in _kept_chars(content):
            yield _with_content(part, content, chars, COSTLY_SEQ)


def cut_texts(part: Mapping[str, Any]) -> Iterator[str]:
    """If the content of a part is one string: that string in each of `all_cuts`. Else nothing."""
    content = _content(part)
    if [type(value) for value in content.values()] != [str]:
        return
    ((name, text),) = content.items()
    cutter = _Cutter(COSTLY_SEQ, has_media=name != "text")
    for chars in _kept_chars(content):
        yield cutter.cut(text, chars)


def light_cuts(part: Mapping[str, Any]) -> list[tuple[str, str]]:
    """For each of `LIGHT_PERCENTS`, the text that the cut removes and the marker that replaces it.
    Empty unless the part is a long text."""
    text = part["text"] if part_kind(part) == TEXT else ""
    if len(text) < LIGHT_CHARS_MIN or SIGN in text:
        return []
    cutter = _Cutter(COSTLY_SEQ, has_media=False)
    removed = [text[chars // 2 : -(chars // 2)] for chars in _light_chars(text)]
    return [(each, f"\n{cutter.marker(len(each), 'characters')}\n") for each in removed]


def cut_part(part: Mapping[str, Any], depth: int, seq: int, depths: int = 0) -> Mapping[str, Any]:
    """The part of message `seq`, cut to a depth from 1 on. `depths` is the number of depths that
    were counted for the part, which shows whether `light_cuts` come before `all_cuts`."""
    content = _content(part)
    kept = _kept_chars(content)
    if depths > len(kept):
        kept = [*_light_chars(part["text"]), *kept]
    return _with_content(part, content, kept[depth - 1], seq)


def cut_bounds(part: Mapping[str, Any], frame_tokens: int, tokens: int) -> tuple[int, ...]:
    """Upper bounds for the costs of `all_cuts`, without counting. The part costs `tokens`, and at
    most `frame_tokens` without its content."""
    content = _content(part)
    kept = _kept_chars(content) if content else ()
    return tuple([min(tokens, frame_tokens + TOKENS_PER_CHAR_MAX * chars) for chars in kept])


def part_frame(part: Mapping[str, Any]) -> dict[str, Any]:
    """The members of a part that no cut makes shorter."""
    cut = _REASONING_FIELDS if part_kind(part) == REASONING else _content(part)
    return {name: value for name, value in part.items() if name not in cut}


def cut_source(source: Mapping[str, Any]) -> dict[str, Any]:
    """The `source` of a message with cut parts. It keeps short members, such as a speaker's name,
    and the spelling of arguments. It has none that may have the whole text again, and no signatures
    or item ids."""
    cut = dict(source)
    fields = source.get("members", {})
    if fields:
        short = {
            name: each
            for name, each in fields.items()
            if name == "arguments" or _size(each) <= KEPT_CHARS_MIN
        }
        cut["members"] = _without_bound_fields(short)
        if len(short) < len(fields):
            cut.pop("absent", None)  # A long member may have stood for an absent one.
    if "inside" in source:
        cut["inside"] = {name: cut_source(each) for name, each in source["inside"].items()}
    if "each" in source:
        cut["each"] = {
            name: [[*keys, cut_source(each)] for *keys, each in elements]
            for name, elements in source["each"].items()
        }
    return cut


def _content(part: Mapping[str, Any]) -> dict[str, Any]:
    """The members of a part that can be cut."""
    kind = part_kind(part)
    if kind == REASONING:
        return {"text": reasoning_text(part)}
    if part.get("providerExecuted") is True:
        return {}
    return {name: part[name] for name in _CONTENT_FIELDS.get(kind, ()) if name in part}


def _kept_chars(content: Mapping[str, Any]) -> list[int]:
    """The number of characters that stay at each depth. There is at least one depth."""
    kept = [max(KEPT_CHARS_MIN, sum(map(_size, content.values())) * KEPT_PERCENT // 100)]
    while (fewer := kept[-1] * KEPT_PERCENT // 100) >= KEPT_CHARS_MIN:
        kept.append(fewer)
    return kept


def _light_chars(text: str) -> list[int]:
    return [len(text) * percent // 100 for percent in LIGHT_PERCENTS]


def _with_content(
    part: Mapping[str, Any], content: Mapping[str, Any], chars: int, seq: int
) -> Mapping[str, Any]:
    shares = _shares([_size(value) for value in content.values()], chars)
    cut = {
        name: _Cutter(seq, has_media=name != "text").cut(value, share)
        for (name, value), share in zip(content.items(), shares, strict=True)
    }
    # The signature and the id of a UI part belong to its call, which a cut output leaves as it is.
    rest = dict(part) if part_kind(part) == CALL_AND_RESULT else _unbound(part)
    if part_kind(part) == REASONING:
        rest = {name: value for name, value in rest.items() if name not in _REASONING_FIELDS}
        rest["type"] = "reasoning"
        cut["text"] = cut["text"] or f"[... the reasoning of message seq {seq}{CUT_TEXT}"
    return {**rest, **cut}


def _unbound(part: Mapping[str, Any]) -> dict[str, Any]:
    rest = _without_bound_fields(part)
    for name in _PROVIDER_FIELDS & rest.keys():
        if type(rest[name]) is dict:
            rest[name] = {
                provider: _without_bound_fields(each) if type(each) is dict else each
                for provider, each in _without_bound_fields(rest[name]).items()
            }
    return rest


def _without_bound_fields(fields: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in fields.items() if name not in _BOUND_FIELDS}


def _size(value: Any) -> int:
    return len(value) if type(value) is str else len(encode_json(value))


def _shares(sizes: Sequence[int], chars: int) -> list[int]:
    """Divide `chars` evenly. What small values do not need goes to the larger ones."""
    shares = list(sizes)
    for done, position in enumerate(sorted(range(len(sizes)), key=sizes.__getitem__)):
        shares[position] = min(sizes[position], chars // (len(sizes) - done))
        chars -= shares[position]
    return shares


@dataclass(frozen=True, slots=True)
class _Cutter:
    """Cuts the JSON values of message `seq`."""

    seq: int
    has_media: bool
    """False for the text of a message, which a model always gets as text."""

    def cut(self, value: Any, chars: int, nesting: int = 0) -> Any:
        """The value with about `chars` characters, besides markers and media."""
        chars = max(chars, KEPT_CHARS_MIN)
        if self._size(value) <= chars:
            return value
        if type(value) is str or nesting >= NESTING_MAX:
            return self._cut_text(as_text(value), chars)
        if type(value) is list:
            return self._cut_list(value, chars, nesting + 1)
        if type(value) is not dict:
            return value
        if len(value) > FIELDS_MAX:
            return self._drop_middle_fields(value, chars, nesting)
        return self._cut_fields(value, chars, nesting)

    def _drop_middle_fields(self, value: dict[str, Any], chars: int, nesting: int) -> Any:
        """Truncate a large object like a list of its fields. The marker gets the key "..."."""
        fields = self._cut_list([{name: value[name]} for name in value], chars, nesting)
        objects = [each if type(each) is dict else {"...": each} for each in fields]
        return {name: each[name] for each in objects for name in each}

    def _cut_fields(self, value: dict[str, Any], chars: int, nesting: int) -> Any:
        """Keep every field of an object and truncate the values, except for a file's data."""
        is_file = self.has_media and _is_labelled(value)
        texts = {name: each for name, each in value.items() if not (is_file and _is_data(each))}
        shares = _shares([self._size(each) for each in texts.values()], chars)
        return value | {
            name: self.cut(each, share, nesting + 1)
            for (name, each), share in zip(texts.items(), shares, strict=True)
        }

    def _size(self, value: Any) -> int:
        return KEPT_CHARS_MIN if self.has_media and _is_media(value) else _size(value)

    def _cut_text(self, text: str, chars: int) -> str:
        half = chars // 2
        if SIGN in text:
            text = _without_other_files(text)
        images = image_spans(text) if self.has_media else []
        head, tail = half, len(text) - half
        for start, end in images:
            if start < head:
                head += end - start
        for start, end in reversed(images):
            if end > tail:
                tail -= end - start
        marker = f"\n{self.marker(tail - head, 'characters')}\n"
        return text if tail - head <= len(marker) + 1 else text[:head] + marker + text[tail:]

    def _cut_list(self, values: list[Any], chars: int, nesting: int) -> list[Any]:
        """The first and the last values that fit, and cuts of their neighbours if there is room."""
        first, end, room = 0, len(values), chars
        while first < end and room - (size := self._size(values[first]) + 1) >= chars // 2:
            first, room = first + 1, room - size
        while first < end and (size := self._size(values[end - 1]) + 1) <= room:
            end, room = end - 1, room - size
        middle = values[first:end]
        ends = []
        if len(middle) <= 2 or room >= chars // 2:
            ends = middle[:1] + middle[1:][-1:]
        cuts = [self.cut(each, room // len(ends), nesting) for each in ends]
        if len(middle) > len(ends):
            marker = self.marker(len(middle) - len(ends), "items")
            is_blocks = all(map(_is_block, (middle[0], middle[-1])))
            cuts.insert(1, {"type": "text", "text": marker} if is_blocks else marker)
        return [*values[:first], *cuts, *values[end:]]

    def marker(self, count: int, what: str) -> str:
        return f"[... {count} {what} of message seq {self.seq}{CUT_TEXT}"


def _without_other_files(text: str) -> str:
    """A text without the stubs of files that are no images. After a cut, the writers might no
    longer find them, and would send their contents as text."""
    pieces, end = [], 0
    for start, stop in image_spans(text):
        pieces += [with_notes(text[end:start], _FILE_NOTE), text[start:stop]]
        end = stop
    return "".join([*pieces, with_notes(text[end:], _FILE_NOTE)])


def _is_media(value: Any) -> bool:
    if type(value) is str:
        return _DATA_URL.match(value) is not None
    return type(value) is dict and _is_labelled(value) and _is_data(value)


def _is_data(value: Any, nesting: int = 0) -> bool:
    """Whether a value has no long text: only base64, addresses and short members."""
    if type(value) is dict and nesting < 2:
        return all(_is_data(each, nesting + 1) for each in value.values())
    if type(value) is str and (_DATA_URL.match(value) or _ENCODED.match(value[:200])):
        return True
    return _size(value) <= KEPT_CHARS_MIN


def _is_labelled(value: Mapping[str, Any]) -> bool:
    """Whether an object says that it is a file. It may be one of text, or have a transcript."""
    kind = value.get("type")
    if type(kind) is str and kind.startswith(_MEDIA_TYPES):
        return True
    return not (value.keys().isdisjoint(MIME_FIELDS) or value.keys().isdisjoint(DATA_FIELDS))


def _is_block(value: Any) -> bool:
    """Whether a value is a block of content. A list of them has no place for a bare string."""
    if type(value) is not dict or type(value.get("type")) is not str:
        return False
    return type(value.get("text")) is str or _is_labelled(value)
