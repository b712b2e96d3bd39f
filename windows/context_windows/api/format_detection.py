"""Chooses the format of the request when the caller names none: the format of the history."""

from collections.abc import Iterable, Mapping

import msgspec

from context_windows import formats
from context_windows.api.sdk_objects import GivenMessage
from context_windows.errors import InvalidInputError
from context_windows.formats.reading.hints import is_plain_text

FormatsSeen = Mapping[str, int]
"""The formats in a history, each with the position of its first message."""


def with_formats_of(seen: FormatsSeen, messages: Iterable[GivenMessage]) -> FormatsSeen:
    """`seen`, with the formats of further messages. These must be valid."""
    found = dict(seen)
    for given in messages:
        message = msgspec.json.decode(given.json)
        if not is_plain_text(message):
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
