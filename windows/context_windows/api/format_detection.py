"""Chooses the format of the request when the caller names none: the format of the history."""

from collections.abc import Iterable, Mapping
from typing import Any

import msgspec

from context_windows import formats
from context_windows.api.sdk_objects import GivenMessage
from context_windows.errors import InvalidInputError

FormatsSeen = Mapping[str, int]
"""The formats in a history, each with the position of its first message."""

_OPENAI_FIELDS = frozenset(
    {"tool_calls", "tool_call_id", "function_call", "name", "refusal", "reasoning_content"}
)


def with_formats_of(seen: FormatsSeen, messages: Iterable[GivenMessage]) -> FormatsSeen:
    """`seen`, with the formats of further messages. These must be valid."""
    found = dict(seen)
    for given in messages:
        message = msgspec.json.decode(given.json)
        if not _is_plain_text(message):
            found.setdefault(formats.recognise(message), given.position)
    return found


def chosen_format(seen: FormatsSeen, default: str) -> str:
    """The one format of a history, or `default` if it has only plain text. Raises
    `InvalidInputError` if it has several."""
    # The store's own format belongs to no SDK, so it says nothing about the caller's.
    of_sdks = [format for format in seen if format != formats.PARTS]
    if len(of_sdks) > 1:
        first, second = of_sdks[:2]
        raise InvalidInputError(
            f"messages[{seen[first]}] has the format {first!r}, and messages[{seen[second]}] has"
            f" {second!r}. Name the SDK that gets the request, such as format={second!r}.",
            field="format",
        )
    return next(iter(of_sdks or seen), default)


def _is_plain_text(message: dict[str, Any]) -> bool:
    """Whether a message is a role and text, which several SDKs write alike."""
    if "type" in message or "parts" in message or not _OPENAI_FIELDS.isdisjoint(message):
        return False
    content = message.get("content")
    if isinstance(content, list):
        return all(block.get("type") == "text" for block in content)
    return isinstance(content, str)
