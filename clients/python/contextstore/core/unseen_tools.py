"""Finds out from a refused request whether `ask` has run tools of its own before it.

An `ask` that yields nothing until its end, or only text, may have paid a bill already. Calling it
again would pay twice, so that takes evidence: the refused request was its first.
"""

import json
import re
from collections.abc import Sequence
from contextlib import suppress
from typing import Any

from contextstore.core.chunks import texts_in
from contextstore.core.refusals import causes

_TOOL_RESULT = re.compile(
    r'"role": "tool"|"type": "(tool_result|\w+_call_output)"|"(functionResponse|toolResult)":'
)


def is_first_request(error: object, stream: object, window: Sequence[Any]) -> bool | None:
    """Whether the refused request has the last message of the `window`, and no tool's result after
    that. Returns None if neither the error nor the SDK's stream has the request."""
    if (items := _refused_items(error, stream)) is None:
        return None
    question = next(reversed([*texts_in(window[-1:], "text", "content")]), "").strip()
    for item in reversed(items):
        if _TOOL_RESULT.search(json.dumps(item)):
            return False
        texts = [item] if isinstance(item, str) else [*texts_in(item, "text", "content")]
        if not question or any(question in text for text in texts):
            return True
    return not items  # A request without the question is one that a tool has made.


def _refused_items(error: object, stream: object) -> list[Any] | None:
    for source in (*causes(error), stream):
        with suppress(AttributeError, RuntimeError, StopIteration, TypeError, ValueError):
            # OpenAI's error for an event of its stream has no response.
            holder: Any = getattr(source, "response", source)
            sent = json.loads(holder.request.content)
            items = next(sent[name] for name in ("messages", "input", "contents") if name in sent)
            return items if isinstance(items, list) else [items]
    return None
