"""Says why an answer has failed. An exception's own text may have secrets, so it is only logged."""

import traceback
from pathlib import PurePath
from typing import Any

from contextstore.core.chunks import BrokenStream
from contextstore.core.errors import (
    TOOL_FAILED,
    AnswerError,
    ContextStoreError,
    Rejected,
    Withdrawn,
    was_marked,
)
from contextstore.core.exchange import logger
from contextstore.core.messages import JsonObject
from contextstore.core.refusals import FrameworkError, refusal_in

CHARS_MAX = 2_000


class Stalled(TimeoutError):
    """Neither the model nor a tool has made progress in time."""


def error_of_chunk(text: str) -> Exception:
    """Frameworks catch any exception, and pass on its text. It may be that of an `AnswerError`."""
    return AnswerError(text) if was_marked(text) else FrameworkError(text)


def without_exceptions(message: JsonObject) -> JsonObject:
    """Mask the failed results in a message of LangChain or Anthropic. Their tool runners put the
    text of any exception there."""
    if message.get("type") == "tool" and isinstance(data := message.get("data"), dict):
        return {**message, "data": _masked(data)}
    if message.get("role") == "user" and isinstance(blocks := message.get("content"), list):
        return {**message, "content": [*map(_masked, blocks)]}
    return dict(_masked(message)) if message.get("type") == "tool" else message


def _masked(result: Any) -> Any:
    fields = result if isinstance(result, dict) else {}
    if not (fields.get("is_error") or fields.get("status") == "error"):
        return result
    if was_marked(text := str(result.get("content"))):
        return result
    logger.error("A tool has failed inside a framework: %s", text)
    return {**result, "content": TOOL_FAILED}


def failure_fields(error: object) -> JsonObject:
    """Return the reason for the user as `error`, and that for whoever runs the app as `cause`."""
    texts = {"error": _reason_for_user(error), "cause": _cause(error)}
    fields: JsonObject = {name: text[:CHARS_MAX] for name, text in texts.items() if text}
    if isinstance(error, Withdrawn):
        scope = "question" if isinstance(error, Rejected) else "answer"
        return {**fields, "error": reason_of(error), "withdraw": scope}
    return fields | ({"refusal": refusal} if (refusal := refusal_in(error)) else {})


def reason_of(verdict: Withdrawn) -> str:
    return str(verdict)[:CHARS_MAX] or "This answer was withdrawn."


def _reason_for_user(error: object) -> str | None:
    if isinstance(error, AnswerError):
        return str(error)
    if isinstance(error, TimeoutError):
        return "The answer has taken too long. Try again."
    # The node has the words for a refusal.
    if isinstance(status := getattr(error, "status_code", None), int) and not refusal_in(error):
        return f"The model's provider has responded with the status {status}. Try again."
    return None


def _cause(error: object) -> str:
    if not isinstance(error, BaseException):
        return "The model has ended without a word."
    if isinstance(error, Stalled | BrokenStream):
        return str(error.args[0])
    if isinstance(error, FrameworkError):
        return "The framework has reported an error. Its text is in the app's log."
    if isinstance(error, ContextStoreError):
        return f"The store has refused a request with {error.code or error.status}."
    cause = type(error).__name__
    if isinstance(status := getattr(error, "status_code", None), int):
        cause += f" with the status {status}"
    if error.__cause__ is not None:
        cause += f" from {type(error.__cause__).__name__}"
    for frame in traceback.extract_tb(error.__traceback__, limit=-1):
        cause += f" in {frame.name} ({PurePath(frame.filename).name}:{frame.lineno})"
    return cause + "."
