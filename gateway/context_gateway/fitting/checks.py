"""Rejects a request if its window lacks something essential, such as the user's last question or an
attached file. The model's answer would otherwise be misleading."""

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

from context_gateway.protocol.errors import Json, invalid
from context_gateway.protocol.requests import Request
from context_windows import FittedWindow, OmissionCode
from contextstore import Window

AnyWindow = Window | FittedWindow[Json]
"""A window that was built either by the store or by the library."""

_LOST_FILE: set[OmissionCode] = {
    "media_unsupported",
    "media_over_limit",
    "media_unreadable",
    "part_dropped",
}


def check_window(request: Request, window: AnyWindow) -> None:
    """Raise `ApiError` unless the window can be sent to the model as the request intends.

    The window must contain the request's last question or tool result, have a result for every tool
    call, and contain the tools if a tool call is required.
    """
    last: Json = request.items[-1] if request.items else {}
    if window.waits_for:
        raise invalid(f"No tool output found for function call {window.waits_for[0]}.", "input")
    is_asked = last.get("role") == "user" or "output" in last
    if not window.messages or (is_asked and window.ends_with == "assistant"):
        text = "The input has no question, and no output with the call_id of a waiting call."
        raise invalid(text, "input")
    has_tools = "tools" in window.request
    if request.tools and not has_tools and request.tool_choice not in ("auto", "none"):
        text = "The chat template of this model has no tools. Choose another, or check the"
        raise invalid(f"{text} gateway's --model-family.", "tool_choice")
    if last.get("role") == "user":
        check_files(window)


def is_last_message_cut(window: AnyWindow) -> bool:
    """Whether the history's last message was truncated to fit the window."""
    # The library reports this as `shortened`, and the store as `truncated`.
    return any(each["code"] in ("shortened", "truncated") for each in _last_omissions(window))


def is_cramped(window: Window) -> bool:
    """Whether a window from the store is too large, or so full that it has no earlier answer."""
    is_full = window.body["rewritten_version"] and window.used_tokens > 0.9 * window.token_budget
    has_answer = any(each["role"] == "assistant" for each in window.messages)
    return window.over_budget or bool(is_full and not has_answer)


def report_headers(window: FittedWindow[Json], *, is_without_images: bool) -> dict[str, str]:
    """Return the response headers that tell the caller the window's size and what it omitted."""
    codes = Counter(each["code"] for each in window.omitted)
    if is_without_images:
        codes["media_over_limit"] += 1
    omitted = ", ".join(f"{code}={count}" for code, count in sorted(codes.items()))
    tokens = {"Contextstore-Window-Tokens": str(window.used_tokens)}
    return tokens | ({"Contextstore-Omitted": omitted} if omitted else {})


def check_files(window: AnyWindow) -> None:
    """Raise `ApiError` if a file attached to the last message was left out of the window."""
    for each in _last_omissions(window):
        if each["part"] is not None and each["code"] in _LOST_FILE:
            raise invalid(f"A file cannot be sent: {each['why']}. Send its text instead.", "input")


def _last_omissions(window: AnyWindow) -> list[Mapping[str, Any]]:
    last_seq = window.body["head_seq"] if isinstance(window, Window) else window.last_seq
    omitted: Sequence[Mapping[str, Any]] = window.omitted
    return [each for each in omitted if each["seq"] == last_seq]
