"""Handles the files of results that were too large for their message.

    {"type": "tool_result", "tool_call_id": "a", "output": "its beginning […] its end",
     "wholeResults": [{"mediaType": "text/plain", "url": "data:text/plain;base64,…"}]}

The node writes such a part. Only the history in the store's own format has the files.
"""

from collections.abc import Mapping
from typing import Any

from context_windows.messages.parts import WHOLE_RESULTS
from context_windows.messages.shapes import Message, Part


def whole_result(media_type: str, base64: str) -> Part:
    """Return an element of a part's `wholeResults`."""
    return {"mediaType": media_type, "url": f"data:{media_type};base64,{base64}"}


def files_of(part: Mapping[str, Any]) -> Part:
    """Return the field that has to go with a part's output into another part, if it has that."""
    return {WHOLE_RESULTS: part[WHOLE_RESULTS]} if WHOLE_RESULTS in part else {}


def without_whole_results(message: Message) -> Message:
    """Return a message without the files of its cut results, or `message` itself if it has none."""
    parts = message["parts"]
    for part in parts:  # any() is slower, and every message of a window needs this.
        if WHOLE_RESULTS in part:
            break
    else:
        return message
    parts = [{name: part[name] for name in part if name != WHOLE_RESULTS} for part in parts]
    return {**message, "parts": parts}
