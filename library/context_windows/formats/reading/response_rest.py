"""Sorts what a response has besides the content of its message.

The clients take the message out of a response, and pass the other fields on unread, as
`response_metadata.rest`. No model gets `response_metadata`, and it costs no tokens.
"""

import re
from typing import Any

from context_windows.formats.reading.lookalikes import UNDERSTOOD_FIELDS
from context_windows.formats.reading.sources import source_parts
from context_windows.messages.shapes import object_or_empty

_NEEDED_BACK = re.compile("reason|think|thought|signature|encrypt|call", re.IGNORECASE)
"""The names of unknown fields that a provider may need in the next request."""


def sort_rest(message: dict[str, Any]) -> None:
    """Change a message that has come out of a response into the form that is stored.

    Of the response's other fields, those with sources stay, and a usage among them becomes the
    message's own, with the server's fingerprint. Bookkeeping inside the message, such as a
    gateway's report, joins them.
    """
    given = object_or_empty(message.get("response_metadata"))
    if given.keys() != {"rest"}:
        return
    del message["response_metadata"]
    rest = object_or_empty(given["rest"])
    # Groq reports it in `x_groq`, and Moonshot in the choice.
    for holder in map(object_or_empty, (rest, *rest.values())):
        if usage := object_or_empty(holder.get("usage")):
            message.setdefault("usage", usage)
    fingerprint, usage = rest.get("system_fingerprint"), message.get("usage", {})
    if fingerprint and isinstance(usage, dict):
        message["usage"] = {**usage, "system_fingerprint": fingerprint}
    kept = {name: value for name, value in rest.items() if source_parts({name: value})}
    kept |= {name: message.pop(name) for name in _bookkeeping(message)}
    if kept:
        message["response_metadata"] = kept


def _bookkeeping(message: dict[str, Any]) -> list[str]:
    """Return the names of the fields that a server has added to a message of Chat Completions."""
    # An unknown field of an empty message may have its content, which `check_not_blank` reports.
    if "type" in message or not (message.get("content") or message.get("tool_calls")):
        return []
    return [
        name
        for name, value in message.items()
        if value is not None
        and name not in UNDERSTOOD_FIELDS
        and not _NEEDED_BACK.search(name)
        and "ignature" not in str(value)
    ]
