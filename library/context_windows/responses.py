"""Public helpers for a proxy that serves OpenAI's Responses API through Chat Completions.

`fit(items, format="openai")` converts Responses items to chat messages. The functions here cover
the proxy's other needs, so that it validates items, names tools and passes on reasoning signatures
exactly as `fit` does.
"""

from typing import Any

from context_windows import formats
from context_windows.compaction.user_requests import is_app_output
from context_windows.errors import InvalidInputError
from context_windows.formats.dialects.openai import arguments_value, foreign_fields
from context_windows.formats.dialects.responses import parse_message
from context_windows.formats.reading.message_fields import format_fields
from context_windows.formats.rules.request_rules import qualified_name
from context_windows.messages.envelopes import Envelope, has_envelope

__all__ = [
    "Envelope",
    "arguments_value",
    "checked_item",
    "foreign_fields",
    "has_envelope",
    "is_app_output",
    "is_known_item",
    "qualified_name",
]

_FORMAT = "openai-responses"


def checked_item(item: dict[str, Any]) -> dict[str, Any]:
    """Validate a Responses API item, and return a copy with only the fields that this API defines.

    The item must have a `type`. Null fields are removed, and so are the library's own fields such
    as `pinned`, which a proxy's callers must not set. Raises `InvalidInputError`, whose
    `details["field"]` is a path inside the item.
    """
    fields = format_fields(item, _FORMAT) | {"id", "role"}
    if item["type"] == "message":
        fields.remove("name")  # Only tool calls have a name.
    kept = {name: value for name, value in item.items() if name in fields and value is not None}
    try:
        parse_message(kept)
    except formats.FormatError as error:
        raise InvalidInputError(str(error), field=error.field or "type") from None
    return kept


def is_known_item(item: dict[str, Any]) -> bool:
    """Whether `fit` would recognise this object as an item of the Responses API."""
    try:
        return formats.recognise(item) == _FORMAT
    except formats.FormatError:
        return False
