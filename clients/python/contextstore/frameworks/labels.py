"""Finds the messages of a window with several speakers in a provider's format.

The node writes labels only in such a format, whose messages have no seqs. But no text of a user can
pass for a label, so the labels tell which message is which.
"""

import re
from collections import deque
from collections.abc import Iterable

from contextstore.core.label_syntax import ESCAPED, LOOKALIKE, OPENING
from contextstore.core.messages import JsonObject
from contextstore.core.responses import Window
from contextstore.frameworks.foreign import has_label


def labelled_by_seq[T](window: Window, found: Iterable[tuple[str, T]]) -> dict[int, T]:
    """Return the converted form of each labelled message.

    Args:
        window: The window in the format `parts`.
        found: The user messages of the converted window in order, each with its first text.
    """
    unread = deque(each for each in found if begins_label(each[0]))
    forms: dict[int, T] = {}
    for message in filter(_gets_label, window.messages):
        if unread and unread[0][0].startswith(OPENING.format(message["said_by"]).rstrip()):
            forms[message["seq"]] = unread.popleft()[1]
    return forms


def escaped_text(text: str) -> str:
    """Return the text without anything that looks like a label or its end."""
    return re.sub(LOOKALIKE, ESCAPED, text)


def begins_label(text: str) -> bool:
    """Whether a text of a converted window begins with a label."""
    return text.startswith(OPENING.partition("{}")[0])


def _gets_label(message: JsonObject) -> bool:
    said = (part for part in message["parts"] if part["type"] != "tool_result")
    return has_label(message) and any(part.get("text", "file").strip() for part in said)
