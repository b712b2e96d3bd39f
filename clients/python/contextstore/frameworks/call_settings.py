"""Fits a window to one call of a model, for frameworks that read the window in the format `parts`.

    if not counts_call(window, call):
        chat.update(**call)
        window = chat.window("parts", explain=True)

The call's settings become the context's own, because these frameworks also read the window between
calls. A read with other instructions or tools would rewrite the window and break the prompt cache.
"""

import re
from typing import Any, TypedDict

from contextstore.core.responses import Window

_ACCEPTS_ALL_THINKING = re.compile(r"claude-(3|[a-z]+-4)")
"""Matches the Claude models that accept their thinking even after earlier messages have changed."""


class ModelCall(TypedDict):
    """The settings of a window that a framework's call of the model determines."""

    model: str | None
    instructions: Any
    """A string or a list of text blocks. Use "" for none, so that a policy's do not count."""
    tools: list[dict[str, Any]]
    """The definitions as JSON, in the shape of any SDK."""


def counts_call(window: Window, call: ModelCall) -> bool:
    """Whether the window was fitted to the call's model, instructions and tools."""
    return (
        call["model"] in (None, window.body.get("model"))
        and call["instructions"] == (window.body.get("instructions") or "")
        and call["tools"] == (window.body.get("tools") or [])
    )


def is_claude(model: str | None) -> bool:
    """Whether the name is that of a Claude model, at any provider."""
    return "claude" in (model or "").lower()


def has_stale_thinking(window: Window, seq: int | None) -> bool:
    """Whether the thinking of a message must be left out of the request. Claude rejects thinking
    if anything before it has changed since it was written, for example by a compaction."""
    model = window.body.get("model") or ""
    if seq is None or not is_claude(model) or _ACCEPTS_ALL_THINKING.search(model):
        return False
    return any(first <= seq <= last for first, last, _ in window.body.get("rewrites", ()))
