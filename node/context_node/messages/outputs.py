"""Finds the media in a tool's output. Writers and the counter both use this, so that base64 is
either sent and counted as media, or sent and counted as text.

    rest, media = split_media({"title": "Home", "image": "data:image/png;base64,iVBORw0KGgo…"})
    rest    # {"title": "Home", "image": "[image 1]"}
    media   # [{"type": "file", "mediaType": "image/png", "data": "iVBORw0KGgo…"}]

Media are a data URL, base64 with its media type in the same object (the Model Context Protocol's
images, audio and embedded resources), and base64 that begins like a common image or a PDF. They may
stand at any depth, in JSON that is a string, and inside a longer text.
"""

import re
from typing import Any, Final, NamedTuple

import msgspec

from context_node.messages.media import parse_media
from context_node.messages.shapes import Part, compact

IN_TEXT_CHARS_MIN: Final = 1000
"""Shorter base64 inside a longer text stays text, such as an icon in a style sheet that a model
edits."""

DATA_CHARS_MIN: Final = 32
"""Minimum length of base64 that is a whole value. No file is shorter, but a name may be."""

DEPTH_MAX: Final = 64
"""Deeper values stay text. JSON in a string has no other limit."""

DATA_FIELDS: Final = ("data", "blob", "base64")
"""The members of an object that may be base64."""

_MIME_FIELDS = ("mimeType", "mediaType", "mime_type", "media_type")
_BINARY_TYPES = ("image/", "audio/", "video/", "application/pdf")
_BEGINNINGS = ("iVBORw0KGg", "/9j/", "R0lGOD", "UklGR", "JVBERi0")
_HINTS = [
    (letter, [hint for hint in (";base64,", *_MIME_FIELDS, *_BEGINNINGS) if letter in hint])
    for letter in ";T_R/"
]
"""Each has one of these letters. A search for one letter is many times faster."""

_HEADER = r"data:[\w.+-]{1,64}/[\w.+-]{1,128}(?:;[\w.+-]{1,32}=[^;,\s]{0,128}){0,4};base64,"
_START = f"(?:{_HEADER}|(?={'|'.join(_BEGINNINGS)}))"
_WHOLE = re.compile(rf"{_START}[\w+/\r\n-]{{{DATA_CHARS_MIN},}}+=*+\s*+", re.ASCII)
_IN_TEXT = re.compile(rf"(?<![\w+/]){_START}([\w+/]{{{IN_TEXT_CHARS_MIN},}}+=*+)", re.ASCII)


class Split(NamedTuple):
    """A tool's output without its media, and the media."""

    rest: Any
    """The output in its own shape, with a label such as `[image 1]` in place of each file."""
    media: list[Part]
    """The files as parts, each once. Empty if `rest` is the output itself."""


def may_hold_media(text: str) -> bool:
    """Whether a text or JSON may contain media. A quick check; false positives are possible."""
    if len(text) >= DATA_CHARS_MIN:
        for letter, hints in _HINTS:
            if letter in text:
                for hint in hints:
                    if hint in text:
                        return True
    return False


def split_media(output: Any) -> Split:
    """Take the media out of a tool's output."""
    if not may_hold_media(output if isinstance(output, str) else compact(output)):
        return Split(output, [])
    found = _Found()
    rest = found.without_media(output, 0)
    return Split(rest if found.media else output, found.media)


class _Found:
    def __init__(self) -> None:
        self.media: list[Part] = []
        self._labels: dict[str, str] = {}

    def without_media(self, value: Any, depth: int) -> Any:
        if depth > DEPTH_MAX:
            return value
        if isinstance(value, str):
            return self._text(value, depth) if may_hold_media(value) else value
        if isinstance(value, list):
            return [self.without_media(each, depth + 1) for each in value]
        if not isinstance(value, dict):
            return value
        labels = self._described(value)
        if labels and value.get("type") in ("image", "audio") and "mimeType" in value:
            # An MCP client may read the rest, and would take a label for the data.
            return {"type": "text", "text": " ".join(labels.values())}
        return {
            name: labels.get(name) or self.without_media(each, depth + 1)
            for name, each in value.items()
        }

    def _described(self, value: dict[str, Any]) -> dict[str, str]:
        """The labels for the members that are base64 of the object's media type."""
        mime = next((value[name] for name in _MIME_FIELDS if isinstance(value.get(name), str)), "")
        return {
            name: label
            for name in DATA_FIELDS
            if (mime.startswith(_BINARY_TYPES) or (mime and name == "blob"))
            and isinstance(data := value.get(name), str)
            and len(data) >= DATA_CHARS_MIN
            and " " not in data
            and (label := self._take(data, mime))
        }

    def _text(self, text: str, depth: int) -> str:
        if _WHOLE.fullmatch(text):
            return self._take(text) or text
        if text.lstrip()[:1] in '{["':
            try:
                decoded = msgspec.json.decode(text)
            except (ValueError, RecursionError, msgspec.MsgspecError):
                pass
            else:
                rest = self.without_media(decoded, depth + 1)
                return text if rest == decoded else compact(rest)
        return _IN_TEXT.sub(self._label_in_text, text)

    def _label_in_text(self, match: re.Match[str]) -> str:
        # A provider refuses the whole request for a file that a tool has cut off.
        is_cut = len(match[1]) % 4 or match.string.startswith(("..", "…", "["), match.end())
        return match[0] if is_cut else self._take(match[0]) or match[0]

    def _take(self, where: str, mime: str = "") -> str:
        """Note a file and return its label. "" if it is no inline file."""
        media = parse_media({"type": "file", "mediaType": mime, "data": where})
        if media is None or not media.data:
            return ""
        if media.data not in self._labels:
            self.media.append({"type": "file", "mediaType": media.mime, "data": media.data})
            self._labels[media.data] = f"[{media.kind} {len(self.media)}]"
        return self._labels[media.data]
