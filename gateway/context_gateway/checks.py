"""Refuses a window for which the model's answer would look right, but be wrong."""

from context_gateway.protocol.errors import Json, Overflow, invalid
from context_gateway.protocol.items import content_text
from context_gateway.protocol.requests import Request
from context_windows import FittedWindow, OmissionCode
from contextstore import Window

AnyWindow = Window | FittedWindow[Json]
"""From the store, or from the library."""

KEPT_SHARE_MIN = 0.9
"""The store trims white space, but a cut takes more than this leaves."""

_LOST_FILE: set[OmissionCode] = {
    "media_unsupported",
    "media_over_limit",
    "media_unreadable",
    "part_dropped",
}


def check_window(request: Request, window: AnyWindow, limit: int | None) -> None:
    """Raises `ApiError` unless the model gets the last item, and can do what the request asks."""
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
    if window.over_budget and limit and window.used_tokens > limit:
        raise Overflow("Shorten the instructions, the tools or the last message.", limit)
    if last.get("role") != "user":
        return
    check_files(window)
    if is_cut(last, window):
        advice = 'Shorten the last message, or use truncation "disabled" to leave no room for the'
        raise Overflow(f"{advice} answer.", limit)


def is_cut(question: Json, window: AnyWindow) -> bool:
    """Whether the window, which ends with this message, lacks some of its text."""
    given, sent = (
        content_text(each.get("content") or "") for each in (question, window.messages[-1])
    )
    return len(sent) < KEPT_SHARE_MIN * len("".join(given.split()))


def check_files(window: AnyWindow) -> None:
    """Raises `ApiError` if the model does not get a file of the last message."""
    last_seq = window.body["head_seq"] if isinstance(window, Window) else window.last_seq
    for each in window.omitted:
        if each["seq"] == last_seq and each["part"] is not None and each["code"] in _LOST_FILE:
            raise invalid(f"A file cannot be sent: {each['why']}. Send its text instead.", "input")
