"""Shows a model who wrote each user message, in a window with several speakers.

    <said_by user (Ann)>
    I am allergic to nuts.
    </said_by>

The window decides which messages get a label, and counts its tokens (see `window.speakers`). The
label has an end, because many formats merge neighbouring user messages and generated notes.

Invariant: in a request with labels, only the model's own output and the app's system text can
contain anything else that looks like one.
"""

import re
from collections.abc import Sequence
from functools import cache
from itertools import accumulate, chain
from typing import Any, Final
from unicodedata import ucd_3_2_0

from context_windows.formats.omissions import POSITIONS, Omissions
from context_windows.formats.senders import SAID_BY, without_other_name
from context_windows.formats.turns import ASSISTANT, SYSTEM
from context_windows.messages.file_stubs import Spelling, parse_stub
from context_windows.messages.media import parse_media, text_in
from context_windows.messages.outputs import contents
from context_windows.messages.parts import (
    CALL_AND_RESULT,
    MEDIA,
    RESULT,
    TEXT,
    UNSEEN,
    is_hosted,
    output_field,
    part_kind,
    read_part,
)
from context_windows.messages.shapes import Message, Part

OPENING: Final = "<said_by {}>\n"
CLOSING: Final = "\n</said_by>"

ESCAPED: Final = "(quote"
"""Replaces the start of anything that looks like a label or its end. It has no more tokens than any
such text, so it needs no counting."""


def has_labels(messages: Sequence[Message]) -> bool:
    return any(SAID_BY in message for message in messages)


def labelled(message: Message, omitted: Omissions) -> Message:
    """Return a message as it is sent in a request with labels."""
    if message["role"] in (SYSTEM, "developer"):
        return message
    speaker, parts = message.get(SAID_BY), message["parts"]
    if message["role"] == ASSISTANT:
        escaped = [_with_escaped_output(part, message) for part in parts]
    else:
        parts = _without_label(parts, speaker) if speaker else parts
        escaped = [_escaped_part(part, message) for part in _with_escaped_texts(parts)]
    for position, (before, after) in enumerate(zip(parts, escaped, strict=True)):
        if after != before:
            omitted.add_message(message, "converted", "text like a speaker's label", position)
    message = {**message, "parts": escaped}
    if "source" in message and message["role"] != ASSISTANT:
        message["source"] = _escaped_value(message["source"])
    if speaker is None:
        return message
    omitted.add_message(message, "converted", "sent with its speaker's label")
    return _enclosed(without_other_name(message), speaker)


def escaped_text(text: str) -> str:
    """Return the text without anything that looks like a label or its end."""
    return lookalike().sub(ESCAPED, text)


def _without_label(parts: list[Part], speaker: str) -> list[Part]:
    """Remove the speaker's own label from a text. An app may fit its last request again."""
    opening, text = OPENING.format(speaker), parts[0].get("text")
    if len(parts) == 1 and _is_text(parts[0]) and isinstance(text, str):
        inner = text.removeprefix(opening).removesuffix(CLOSING)
        if inner.strip() and text == opening + inner + CLOSING:
            return [{**parts[0], "text": inner}]
    return parts


def _with_escaped_texts(parts: list[Part]) -> list[Part]:
    """Escape the text parts as one text, because a model sees no border between them."""
    texts = [part["text"] if _is_text(part) else "" for part in parts]
    whole = "".join(texts)
    spans = [match.span() for match in lookalike().finditer(whole)]
    if not spans:
        return parts
    characters = list(whole)
    for start, end in spans:
        characters[start:end] = [ESCAPED, *[""] * (end - start - 1)]
    return [
        {**part, "text": "".join(characters[end - len(text) : end])} if text else part
        for part, text, end in zip(parts, texts, accumulate(map(len, texts)), strict=True)
    ]


def _with_escaped_output(part: Part, message: Message) -> Part:
    """Escape the output of an app's tool in the model's message. All else there is the model's or
    its provider's, and may be signed."""
    if part_kind(part) not in (RESULT, CALL_AND_RESULT):
        return part
    if any(map(is_hosted, read_part(part, message, 0))):
        return part
    escaped = _escaped_part(part, message)
    return {**escaped, "input": part["input"]} if "input" in part else escaped


def _escaped_part(part: Part, message: Message) -> Part:
    """Escape all strings in a part, and the text files in it or in its tool output."""
    kind = part_kind(part)
    if kind == MEDIA:
        part = _escaped_file(part)
    elif kind in (RESULT, CALL_AND_RESULT):
        part = _with_escaped_files(part, message)
    escaped: Part = _escaped_value(part)
    return escaped


def _with_escaped_files(part: Part, message: Message) -> Part:
    result = read_part(part, message, 0)[-1]
    found = contents(result) if result.kind == RESULT else ""
    if isinstance(found, str):
        return part
    items = [_escaped_file(each.part) if each.media else each.part for each in found]
    if items == [each.part for each in found]:
        return part
    is_wrapped = part["type"] == "tool-result" and "state" not in part
    return {
        **part,
        output_field(part): {"type": "content", "value": items} if is_wrapped else items,
    }


def _escaped_file(part: Part) -> Part:
    """Replace a text file by its escaped text, if it may contain something like a label."""
    media = parse_media(part)
    text = text_in(media) if media else ""
    if not (media and text):
        return part
    if stub := parse_stub(media.data):  # The node escapes a stored file while it sends it.
        plain, escaping = Spelling(is_text=True), Spelling(is_text=True, escapes_labels=True)
        return _text(text.replace(stub.spelled(plain), stub.spelled(escaping)))
    return _text(text) if lookalike().search(text) else part


def _escaped_value(value: Any) -> Any:
    if isinstance(value, str):
        return escaped_text(value)
    if isinstance(value, list):
        return [*map(_escaped_value, value)]
    if isinstance(value, dict):
        return {escaped_text(name): _escaped_value(each) for name, each in value.items()}
    return value


def _enclosed(message: Message, speaker: str) -> Message:
    """Put the label around the texts and files of a message. Tool results stay outside."""
    parts: list[Part] = list(message["parts"])
    positions: list[int | None] = list(range(len(parts)))
    said = [position for position, part in enumerate(parts) if _is_said(part)]
    if not said:
        return message
    first, last = said[0], said[-1]
    if _is_text(parts[last]):
        parts[last] = {**parts[last], "text": parts[last]["text"] + CLOSING}
    else:
        parts.insert(last + 1, _text(CLOSING.lstrip()))
        positions.insert(last + 1, None)
    opening = OPENING.format(speaker)
    if _is_text(parts[first]):
        parts[first] = {**parts[first], "text": opening + parts[first]["text"]}
    else:
        parts.insert(first, _text(opening.rstrip()))
        positions.insert(first, None)
    return {**message, "parts": parts, POSITIONS: positions}


def _is_said(part: Part) -> bool:
    if _is_text(part):
        return bool(part["text"].strip())
    return part_kind(part) not in (RESULT, UNSEEN) and "cachePoint" not in part


def _is_text(part: Part) -> bool:
    return part_kind(part) == TEXT and isinstance(part.get("text"), str)


def _text(text: str) -> Part:
    return {"type": "text", "text": text}


# --- text that looks like a label ---------------------------------------------------------------

_SIMILAR: Final = {
    "<": "[{\xab\u02c2\u1438\u2039\u226a\u227a\u2329\u276c\u276e\u2770\u27e6\u27e8\u27ea\u29fc"
    "\u3008\u300a\u3010\u3014\u3016\u301a",
    "s": "5$\u0405\u0455\u054f\u13da\ua4e2\ua731",
    "a": "4@\u0251\u0391\u03b1\u0410\u0430\u13aa\u1d00\u1d43\ua4ee",
    "i": "1l\u0131\u0269\u026a\u0399\u03b9\u0406\u0456\u04c0\u04cf\u13a5\u1d62\ua4f2",
    "d": "\u0111\u0257\u0501\u13a0\u146f\u1d05\u1d48\ua4d3",
    "b": "\u0184\u0185\u0299\u0392\u03b2\u0412\u042c\u0432\u044c\u13f4\u15af\u1d47\ua4d0",
    "y": "\u0263\u028f\u03a5\u03b3\u0423\u0443\u04ae\u04af\u13a9\ua4ec",
}
"""The characters that look like those of a label, although Unicode does not decompose them so."""

_WRITTEN_OUT: Final = r"&(?:amp;)?(?i:lt|#0{0,8}60|#x0{0,8}3c);?|(?i:%3c|\\u003c|\\x3c)"
"""Matches a `<` in the escapes of HTML, URLs and JSON."""

_FILLER: Final = (
    r"[\x00-\x20*+./:=?\\^_`|~!#\x7f-\xa0\xad\xb7\u02cd\u0300-\u036f\u061c\u115f\u1160\u1680"
    r"\u17b4\u17b5\u180b-\u180f\u1ab0-\u1aff\u1dc0-\u1dff\u2000-\u2017\u2022\u2024\u2027-\u202f"
    r"\u203f\u2044\u205f-\u206f\u20d0-\u20ff\u2212\u2215\u2571\u2581\u2800\u29f8\u3000\u3164"
    r"\ufe00-\ufe0f\ufe20-\ufe2f\ufe4d-\ufe4f\ufeff\uff0d-\uff0f\uff3f\uffa0"
    r"\U000e0000-\U000e0020\U000e002f\U000e005f\U000e0100-\U000e01ef-]"
    r"|&#0{0,8}(?:47|95);|%(?:2[0fF]|5[fF])"
)
"""Matches a space, a sign, an accent or an invisible character that a model reads past."""

_TAG_CHARACTERS: Final = 0xE0000
"""The start of Unicode's invisible copy of ASCII, which some models read."""


@cache
def lookalike() -> re.Pattern[str]:
    """Match an opening bracket and the label's name, in any case, script or styled alphabet."""
    similar = {plain: [plain, *others] for plain, others in _SIMILAR.items()}
    # These tables are frozen, so all versions of Python write the same request (W5).
    styled = range(0x80, 0x2500), range(0xFE30, 0xFF60), range(0x1D400, 0x1D800)
    for character in map(chr, chain(range(0x80), *styled)):
        decomposed = ucd_3_2_0.normalize("NFKD", character).replace("[", "<").replace("{", "<")
        plain, accents = decomposed[0], decomposed[1:]
        if plain.isascii() and plain.lower() in similar and all(map(ucd_3_2_0.combining, accents)):
            similar[plain.lower()].append(character)
    for plain, found in similar.items():
        found += [chr(_TAG_CHARACTERS + ord(each)) for each in (plain, plain.upper())]
    bracket, *letters = (f"[{re.escape(''.join(dict.fromkeys(similar[at])))}]" for at in "<saidby")
    return re.compile(f"(?>{_FILLER})*+".join([f"(?:{bracket}|{_WRITTEN_OUT})", *letters]))
