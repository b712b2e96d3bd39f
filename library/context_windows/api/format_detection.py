"""Detects the format of a history, which becomes the request's format if the caller names none."""

from collections.abc import Iterable, Mapping

import msgspec

from context_windows import formats
from context_windows.api.sdk_objects import GivenMessage
from context_windows.errors import InvalidInputError
from context_windows.formats.reading.hints import is_plain_text

FormatsSeen = Mapping[str, int]
"""Maps each message format found in a history to the index of its first message."""


def with_formats_of(seen: FormatsSeen, messages: Iterable[GivenMessage]) -> FormatsSeen:
    """Return a copy of `seen` with the formats of `messages` added. The messages must already be
    validated."""
    found = dict(seen)
    for given in messages:
        message = msgspec.json.decode(given.json)
        if not is_plain_text(message):
            found.setdefault(formats.recognise(message), given.position)
    return found


def chosen_format(seen: FormatsSeen, default: str) -> str:
    """Return the format that a history is written in, or `default` if it is only plain text. Raises
    `InvalidInputError` if the history mixes the formats of several SDKs."""
    # The store's own format belongs to no SDK, so it does not reveal the caller's SDK.
    of_sdks = [format for format in seen if format != formats.PARTS]
    if len(of_sdks) > 1:
        first, second = of_sdks[:2]
        raise InvalidInputError(
            f"messages[{seen[first]}] has the format {first!r}, and messages[{seen[second]}] has"
            f" {second!r}. Give the format of the SDK that gets the request, as format=...",
            field="format",
        )
    return next(iter(of_sdks or seen), default)
