"""Separates binary data in a part from its text: encrypted reasoning, signatures, and media in the
output of a tool that the provider ran.

Their base64 is no text for a model. Media cost their rate, and encrypted content about a fifth of
its length. The arguments of a call stay text, because a model gets them as such.
"""

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from context_node.messages.file_stubs import base64_chars
from context_node.messages.media import GENERATED_IMAGE, is_media_block
from context_node.messages.parts import OUTPUT_FIELDS
from context_node.messages.shapes import Part

ENCRYPTED_FIELDS: Final = frozenset(
    [
        *("encrypted_content", "encryptedContent", "reasoningEncryptedContent"),
        *("redactedData", "redacted_content", "redactedContent"),
    ]
)
SIGNATURE_FIELDS: Final = frozenset({"signature", "thoughtSignature", "thought_signature"})
INPUT_FIELDS: Final = frozenset({"input", "args", "arguments"})


_HINTS = (
    "ncrypted",
    "redacted",
    "ignature",
    *(
        f'"type":"{name}'
        for name in ("image", "input_", "audio", "video", "file", "doc", "media", "computer_")
    ),
)


class Separated(NamedTuple):
    """A part without its binary data, the media in it, and the length of encrypted content."""

    text: Any
    media: list[Part]
    encrypted_chars: int
    signature_chars: int


def sent_reasoning(part: Mapping[str, Any]) -> str | None:
    """The text that a model gets back with reasoning, besides encrypted content. None if the part
    has neither in a known place."""
    text = part.get("thinking", part.get("text"))
    if isinstance(text, str):
        return text
    return "" if part.get("encrypted_content") else None  # OpenAI's `summary` is for people.


def may_have_binary(json: str) -> bool:
    """Whether compact JSON may contain binary data. A quick check; false positives are possible."""
    return any(hint in json for hint in _HINTS)


def separate(part: Mapping[str, Any]) -> Separated:
    """Separate the binary data of a part from its text."""
    found = _Separation()
    text: dict[str, Any] = {}
    for name, value in part.items():
        if name in INPUT_FIELDS:
            text[name] = value
        elif not found.has_taken(part, name):
            found.add(text, name, value, in_output=name in OUTPUT_FIELDS)
    return Separated(text, found.media, found.encrypted_chars, found.signature_chars)


class _Separation:
    def __init__(self) -> None:
        self.media: list[Part] = []
        self.encrypted_chars = 0
        self.signature_chars = 0

    def has_taken(self, owner: Mapping[str, Any], name: str) -> bool:
        """Whether a member is binary because of its owner's type. It is then noted."""
        kind, value = owner.get("type"), owner[name]
        if not isinstance(kind, str) or not isinstance(value, str):
            return False
        if kind in ("redacted_thinking", "reasoning.encrypted") and name == "data":
            self.encrypted_chars += base64_chars(value)
        elif kind == GENERATED_IMAGE and name == "result":
            self.media.append({"type": "image_url", "image_url": value})
        else:
            return False
        return True

    def add(self, text: dict[str, Any], name: str, value: Any, *, in_output: bool) -> None:
        """Add a member to `text`, unless it is binary."""
        if isinstance(value, str):
            if name in ENCRYPTED_FIELDS:
                self.encrypted_chars += base64_chars(value)
            elif name in SIGNATURE_FIELDS and not in_output:
                self.signature_chars += base64_chars(value)
            else:
                text[name] = value
        elif not (in_output and self._is_media(value)):
            text[name] = self._without_binary(value, in_output)

    def _without_binary(self, value: Any, in_output: bool) -> Any:
        if isinstance(value, Mapping):
            text: dict[str, Any] = {}
            for name, inner in value.items():
                if not self.has_taken(value, name):
                    self.add(text, name, inner, in_output=in_output)
            return text
        if isinstance(value, list):
            return [
                self._without_binary(inner, in_output)
                for inner in value
                if not (in_output and self._is_media(inner))
            ]
        return value

    def _is_media(self, value: Any) -> bool:
        """Whether a value in a tool's output is media, which is then noted."""
        is_media = isinstance(value, dict) and is_media_block(value)
        if is_media:
            self.media.append(value)
        return is_media
