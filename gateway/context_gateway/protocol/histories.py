"""Finds the opening of a history that a request carries, which stays in every window.

A history is the messages of Chat Completions, or the items of the Responses API.
"""

from collections.abc import Sequence

from context_gateway.protocol.errors import Json

OPENING_MAX = 16
"""Number of first messages in which the opening of a history ends."""

ACKNOWLEDGMENT_CHARS_MAX, CONTEXT_CHARS_MIN = 120, 200
"""Some apps give the model files or rules as a user's long message with a short fixed answer."""


def opening_count(history: Sequence[Json]) -> int:
    """The number of first messages, without system messages, that must stay in a window: what
    stands before the first question, and that question. Apps put their standing context there."""
    said = [each for each in history[: 2 * OPENING_MAX] if not is_system(each)][:OPENING_MAX]
    count = next((at for at, each in enumerate(said) if each.get("role") != "user"), len(said))
    for at in range(count, len(said)):
        given, answer = said[at - 1], said[at]
        is_plain = answer.get("role") == "assistant" and not answer.get("tool_calls")
        is_short = is_plain and len(text_of(answer)) <= ACKNOWLEDGMENT_CHARS_MAX
        is_context = given.get("role") == "user" and len(text_of(given)) >= CONTEXT_CHARS_MIN
        if (
            at
            and is_short
            and is_context
            and text_of(answer).lower().startswith(("ok", "understood"))
        ):
            count = at + 1
    return max(1, count)


def is_system(message: Json) -> bool:
    return message.get("role") in ("system", "developer")


def text_of(message: Json) -> str:
    content = message.get("content")
    if not isinstance(content, list) or message.get("type") == "reasoning":
        return content if isinstance(content, str) else ""
    return "".join([str(part.get("text") or "") for part in content if isinstance(part, dict)])
