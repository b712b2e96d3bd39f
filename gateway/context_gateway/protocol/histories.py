"""Helpers that read the messages of a request's history.

They accept both Chat Completions messages and Responses API items.
"""

from collections.abc import Sequence

from context_gateway.protocol.errors import Json
from context_windows.responses import is_app_output

_SUMMARY_PROMPTS = (
    "You are a context summarization agent.",  # opencode 1.19.5
    "You are a context summarization assistant.",  # pi 0.73.1
)


def is_system(message: Json) -> bool:
    return message.get("role") in ("system", "developer")


def text_of(message: Json) -> str:
    return "".join(_texts_of(message))


def ends_with_user(history: Sequence[Json]) -> bool:
    return bool(history) and history[-1].get("role") == "user"


def ends_with_question(history: Sequence[Json], *, is_continued: bool = False) -> bool:
    """Whether a person wrote the last message. Some agents send command output in the user's role
    too, once the model has answered. `is_continued` says that stored turns precede `history`."""
    has_answer = is_continued or any(each.get("role") == "assistant" for each in history)
    return ends_with_user(history) and not (has_answer and is_app_output(_texts_of(history[-1])))


def _texts_of(message: Json) -> list[str]:
    content = message.get("content")
    if not isinstance(content, list) or message.get("type") == "reasoning":
        return [content] if isinstance(content, str) else []
    return [str(part.get("text") or "") for part in content if isinstance(part, dict)]


def is_summary_request(history: Sequence[Json], instructions: str | None, tools: object) -> bool:
    """Whether opencode or pi asks for a summary of its chat: with its fixed system prompt, the
    whole chat as one user message, and no tools. Their users could not shorten that message."""
    if tools or not ends_with_user(history) or not all(map(is_system, history[:-1])):
        return False
    prompts = instructions or "", *map(text_of, history[:-1])
    is_apps = any(text.startswith(_SUMMARY_PROMPTS) for text in prompts)
    return is_apps and "<conversation>\n" in text_of(history[-1])


def lasting_messages(history: Sequence[Json]) -> list[Json]:
    """Return the messages that the chat's next request will repeat. Apps put a clock into system
    messages, and add text to the newest question that is gone in the next request."""
    messages = [each for each in history if not is_system(each)]
    has_answer = any(each.get("role") == "assistant" for each in messages)
    return messages[:-1] if has_answer and ends_with_user(messages) else messages or [*history]
