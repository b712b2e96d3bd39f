"""Truncates a message part by replacing its middle with a marker that names the message.

    cut_part({"type": "text", "text": log}, depth=2, seq=7)

A truncated form is called a cut, and its depth says how short it is: each depth keeps
`KEPT_PERCENT` of the characters of the previous one. When a long part is appended, it is counted at
every depth (`all_cuts`) and the counts are stored with the message. Compaction then knows the cost
of every cut without a tokenizer, even if the density of tokens varies within the text.

JSON keeps its structure: strings lose their middle, long arrays and objects lose their middle
entries, and media are kept or dropped whole. The arguments of a tool call are never truncated,
because a model imitates its earlier calls and would write the marker into real files.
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
"""Message parts with at most this many tokens are never truncated, because the notice that replaces
the removed text would use up much of the saving."""

KEPT_PERCENT = 60
"""A long message part is truncated in steps, and each step keeps this percentage of the previous
step's characters. It is above 50 so that the longest form which fits a space normally fills more
than half of it."""

LIGHT_PERCENTS = (97, 90, 75)
"""The percentages of characters kept by the gentle truncation steps that are tried first on a
user's long text. A question that is slightly too long then loses only a little."""
LIGHT_CHARS_MIN = 3_000
"""The minimum length of text for the gentle truncation steps (`LIGHT_PERCENTS`). In shorter text,
the first step would remove less than its marker adds."""

KEPT_CHARS_MIN = 64
FIELDS_MAX = 32
"""A JSON object with at most this many fields keeps all of them when it is truncated, because a
tool's schema may require them."""
NESTING_MAX = 12
"""JSON that is nested deeper than this is truncated as plain text, to limit the running time."""

CUT_TEXT = " omitted ...]"
"""The end of the marker that replaces the removed middle of a truncated part."""
HINTED_CUT_TEXT = " omitted; read_message(seq="
"""What a marker has instead, before the message's number, in a request with the history tools."""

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
"""The fields that are removed when a message part is truncated, because they are valid only for its
complete content. A provider would reject the signature, and would use an id to look up its own
untruncated copy."""

_DATA_URL = re.compile(r"data:[^,\s]{0,200};base64,")
_ENCODED = re.compile(r"[\w+/=-]{60}[\w+/=\r\n-]{0,200}$|(?:https?|gs|s3)://\S*$", re.ASCII)
_MEDIA_TYPES = ("image", "audio", "video", "input_image", "input_audio", "computer_screenshot")


def all_cuts(part: Mapping[str, Any]) -> Iterator[Mapping[str, Any]]:
    """Yield each truncated form of a part, from the longest to the shortest, so that it can be
    counted.

    Yields nothing for parts that cannot be truncated: tool calls, media, unknown parts, and results
    of tools that the provider ran, since the provider accepts only its original result.
    """
    content = _content(part)
    if content:
        for chars in _kept_chars(content):
            yield _with_content(part, content, chars, COSTLY_SEQ)


def cut_texts(part: Mapping[str, Any]) -> Iterator[str]:
    """Yield the text of each truncated form of a part, from the longest to the shortest. Yields
    nothing unless the part's content is a single string."""
    content = _content(part)
    if [type(value) for value in content.values()] != [str]:
        return
    ((name, text),) = content.items()
    cutter = _Cutter(COSTLY_SEQ, has_media=name != "text")
    for chars in _kept_chars(content):
        yield cutter.cut(text, chars)


def light_cuts(part: Mapping[str, Any]) -> list[tuple[str, str]]:
    """Return (removed text, omission notice) for each of the mild truncations of a long text part,
    which keep 75 to 97 percent of it. The list is empty for short text and other parts."""
    text = part["text"] if part_kind(part) == TEXT else ""
    if len(text) < LIGHT_CHARS_MIN or SIGN in text:
        return []
    cutter = _Cutter(COSTLY_SEQ, has_media=False)
    removed = [text[chars // 2 : -(chars // 2)] for chars in _light_chars(text)]
    return [(each, f"\n{cutter.marker(len(each), 'characters')}\n") for each in removed]


def cut_part(part: Mapping[str, Any], depth: int, seq: int, depths: int = 0) -> Mapping[str, Any]:
    """Return a message part with its middle replaced by an omission notice. The notice names the
    message by its sequence number, `seq`.

    `depth` is the truncation level, starting at 1 for the mildest. `depths` is the total number of
    levels that were counted for this part when it was appended.
    """
    # If more levels were counted than `all_cuts` yields, the levels of `light_cuts` come first.
    content = _content(part)
    kept = _kept_chars(content)
    if depths > len(kept):
        kept = [*_light_chars(part["text"]), *kept]
    return _with_content(part, content, kept[depth - 1], seq)


def cut_source(source: Mapping[str, Any]) -> dict[str, Any]:
    """Return a message's `source`, the record of how its SDK wrote it, without the fields that
    become invalid when the message is truncated.

    Signatures and provider ids are removed, and so are long fields, which may repeat the full text.
    Short fields and the original text of tool arguments are kept.
    """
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
            cut.pop("absent", None)  # A removed field may have replaced an absent one.
    if "inside" in source:
        cut["inside"] = {name: cut_source(each) for name, each in source["inside"].items()}
    if "each" in source:
        cut["each"] = {
            name: [[*keys, cut_source(each)] for *keys, each in elements]
            for name, elements in source["each"].items()
        }
    return cut


def _content(part: Mapping[str, Any]) -> dict[str, Any]:
    """The fields of a part that can be truncated."""
    kind = part_kind(part)
    if kind == REASONING:
        return {"text": reasoning_text(part)}
    if part.get("providerExecuted") is True:
        return {}
    return {name: part[name] for name in _CONTENT_FIELDS.get(kind, ()) if name in part}


def _kept_chars(content: Mapping[str, Any]) -> list[int]:
    """The number of characters that each truncation step keeps. The list is never empty."""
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
    # In an AI SDK UI part, the signature and the id belong to the call, which is not truncated.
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
    """Divide an allowance of `chars` characters evenly among values of these sizes. Whatever the
    small values do not need goes to the larger ones."""
    shares = list(sizes)
    for done, position in enumerate(sorted(range(len(sizes)), key=sizes.__getitem__)):
        shares[position] = min(sizes[position], chars // (len(sizes) - done))
        chars -= shares[position]
    return shares


@dataclass(frozen=True, slots=True)
class _Cutter:
    """Truncates JSON values. Removed content is replaced by an omission notice that names the
    message by its sequence number, `seq`."""

    seq: int
    has_media: bool
    """Whether the values may contain media, which must not be split. False for the text of a
    message, which a model always receives as text."""

    def cut(self, value: Any, chars: int, nesting: int = 0) -> Any:
        """Truncate a value to about `chars` characters, not counting markers and media."""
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
        """Truncate an object with many fields by dropping the middle fields. An omission notice
        with the key "..." takes their place."""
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
        """Keep the first and last elements that fit, and replace the rest with a marker. If room
        remains, the elements next to the gap are truncated instead of dropped."""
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
    """Replace the placeholders for stored files in `text` with a short omission notice, except for
    images."""
    # After truncation they might not be recognised as files, and their content would be sent as
    # text.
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
    """Whether a value contains only base64, URLs and short fields, and thus no text to truncate."""
    if type(value) is dict and nesting < 2:
        return all(_is_data(each, nesting + 1) for each in value.values())
    if type(value) is str and (_DATA_URL.match(value) or _ENCODED.match(value[:200])):
        return True
    return _size(value) <= KEPT_CHARS_MIN


def _is_labelled(value: Mapping[str, Any]) -> bool:
    """Whether an object's `type` or media type declares it to be a file. It may still contain text,
    as a text file or a transcript does."""
    kind = value.get("type")
    if type(kind) is str and kind.startswith(_MEDIA_TYPES):
        return True
    return not (value.keys().isdisjoint(MIME_FIELDS) or value.keys().isdisjoint(DATA_FIELDS))


def _is_block(value: Any) -> bool:
    """Whether a value is a content block: an object with a `type` that contains text or a file,
    such as `{"type": "text", "text": "Hi"}`."""
    if type(value) is not dict or type(value.get("type")) is not str:
        return False
    return type(value.get("text")) is str or _is_labelled(value)
