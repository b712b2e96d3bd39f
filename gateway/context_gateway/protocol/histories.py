"""Helpers that read the messages of a request's history.

They accept both Chat Completions messages and Responses API items.
"""

from collections.abc import Sequence

from context_gateway.protocol.errors import Json
from context_windows.responses import is_app_output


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
    """Whether a request has the shape in which apps ask for a summary of their chat: a system
    prompt that mentions summarizing, the whole chat as one user message, and no tools."""
    if tools or not history or history[-1].get("role") != "user":
        return False
    system = history[:-1]
    texts = [instructions or "", *map(text_of, system)] if all(map(is_system, system)) else []
    return any("summar" in text.lower() for text in texts)
