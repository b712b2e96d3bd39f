"""Finds a provider's refusal in an SDK's exception. The node decides what it means."""

import json
import re
from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import Any

from contextstore.core.chunks import BrokenStream
from contextstore.core.errors import ContextStoreError
from contextstore.core.messages import JsonObject

BODY_CHARS_MAX = 10_000
CAUSES_MAX = 5

_ORDINARY_END = re.compile(r"stop|end_turn|complete|length|max_|tool|call|eos", re.IGNORECASE)


class FrameworkError(Exception):
    """A framework has caught an exception, and reported this text in its stream."""


class AskAgain(Exception):
    """The provider has ended its response with a refusal, and the node has another window."""


def refusal_by(reasons: Sequence[str]) -> JsonObject | None:
    """Return a finish reason that may stand for a refusal, in the form of one."""
    unusual = [each for each in reasons if not _ORDINARY_END.search(each)]
    return {"status": 200, "body": json.dumps({"finish_reason": unusual[0]})} if unusual else None


def refusal_in(error: object) -> JsonObject | None:
    """Return the status and the body with which a request was refused, if it was."""
    for each in causes(error):
        if isinstance(status := _status(each), int) and (400 <= status < 600 or status == 200):
            return {"status": status, "body": _body(each)[:BODY_CHARS_MAX]}
    return None


def _status(error: Any) -> object:
    if isinstance(error, FrameworkError):  # The node looks for a status in its text.
        return 200
    if isinstance(error, BrokenStream) or type(error).__name__ == "APIError":  # OpenAI's
        return 200 if _details(error) else None  # It was an event of the stream.
    response = getattr(error, "response", None)
    if isinstance(response, dict):  # Boto, whose error for an event of its stream has no status
        in_stream = 200 if "Error" in response else None
        return response.get("ResponseMetadata", {}).get("HTTPStatusCode", in_stream)
    status = getattr(error, "status_code", None) or getattr(response, "status_code", None)
    return status or getattr(error, "code", None)  # Google's SDK calls it so.


def _body(error: Any) -> str:
    if body := _details(error):
        return body if isinstance(body, str) else json.dumps(body, default=str)
    with suppress(AttributeError, RuntimeError):  # The body of a stream may be unread.
        return str(error.response.text or error)
    return str(error)


def _details(error: Any) -> object:
    if isinstance(error, BrokenStream):
        return next(iter(error.args[1:]), None)
    return getattr(error, "body", None) or getattr(error, "details", None)


def causes(error: object) -> Iterator[Any]:
    """Frameworks wrap their SDK's exceptions."""
    for _ in range(CAUSES_MAX):
        if not isinstance(error, Exception) or isinstance(error, ContextStoreError):
            return
        yield error
        error = error.__cause__
