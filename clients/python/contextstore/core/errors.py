"""The exceptions that the client raises, and how HTTP error responses map to them."""

import json
from collections import deque
from collections.abc import Mapping
from contextvars import ContextVar
from typing import Any

from contextstore.core.responses import Appended, LimitStatus, parse_response


class ContextStoreError(Exception):
    """The base class of the client's errors.

    Attributes:
        message: What went wrong, often with advice on how to fix it.
        code: The API's error code, such as `context_not_found`.
        status: The HTTP status, or 0 if there was no response.
        details: Further fields from the error response.
        request_id: The id under which the request appears in the node's log.
        server_message: The node's original error text.
    """

    def __init__(
        self,
        message: str,
        *,
        code: str = "",
        status: int = 0,
        details: Mapping[str, Any] | None = None,
        request_id: str = "",
        server_message: str = "",
    ) -> None:
        super().__init__(message)
        self.message = message
        self.code = code
        self.status = status
        self.details: Mapping[str, Any] = details or {}
        self.request_id = request_id
        self.server_message = server_message

    @property
    def page_status(self) -> int | None:
        """The HTTP status with which to send `message` to a page as plain text. None if the error
        is not about its user's request, so that they must not read it."""
        return self.status if self.status in (400, 404, 409, 413, 422) else None


class InvalidRequest(ContextStoreError):
    """The request is wrong. `details["field"]` names the invalid field."""


class AccessDenied(ContextStoreError):
    """The API key is missing or unknown, or may not do this. Check `CONTEXTSTORE_API_KEY`."""


class NotFound(ContextStoreError):
    """There is no such context or message."""


class TooLarge(ContextStoreError):
    """The message or the batch exceeds a limit of the server. Send smaller ones."""


class Conflict(ContextStoreError):
    """The context is not in the state that the call expects, for example because another client has
    appended first. Read the context again before you retry."""

    @property
    def version(self) -> int | None:
        """The window's current version, if the call failed because its `if_version` or `if_seq`
        condition did not hold."""
        return self.details.get("version")

    @property
    def seq(self) -> int | None:
        """If the request reused a message id for different content, the seq of the message that
        already has that id. Otherwise None."""
        return self.details.get("seq")


class Busy(Conflict):
    """A `Cue` has waited in vain, and was not stored. Send it again later. `details["waits_for"]`
    is `answer` or `approval`."""


class Deleted(Conflict):
    """The context was deleted. `restore()` brings it back."""


class Stopped(Conflict):
    """The answer was stopped while it streamed, for example by the user's stop button. `with
    chat.turn(...)` catches this error, and keeps the text so far."""


TOOL_FAILED = "The call has failed with an error."
"""What the model reads if a tool raises. An exception's own text may have secrets."""

_marked: deque[tuple[str, type[Exception]]] = deque(maxlen=1_000)

made_verdicts: ContextVar[list[Withdrawn] | None] = ContextVar("made_verdicts", default=None)
"""The verdicts that the present call of `ask` has made, even if a framework has caught them."""


class _Marked(Exception):
    """An error whose text the app has written for others to read."""

    def __init__(self, *arguments: object) -> None:
        super().__init__(*arguments)
        _marked.append((str(self), type(self)))


def was_marked(text: object) -> bool:
    """Whether a recent `AnswerError` or `ToolError` had this text. A framework passes on only the
    text of what it has caught."""
    return marked_type(text) is not None


def marked_type(text: object) -> type[Exception] | None:
    """Return the class of the newest such error."""
    return next((kind for known, kind in reversed(_marked.copy()) if known == text), None)


class AnswerError(_Marked):
    """Raise this in `ask` to tell the user why the answer has failed. Pages show the text. The text
    of any other exception is only logged."""


class Withdrawn(AnswerError):
    """Raise this in any function that `respond` calls, if you object to the answer. Pages show the
    text in its place, and no model reads the answer again. Its tool calls stay in the window."""

    def __init__(self, *arguments: object) -> None:
        super().__init__(*arguments)
        self._has_arrived = False
        """Whether it has reached some answer as an exception, which tells whose it is."""
        if (made := made_verdicts.get()) is not None:
            made.append(self)


class Rejected(Withdrawn):
    """The same for a question, which is then withdrawn together with any answer. In a guard or in
    the function that finds passages, it takes only the message that the function has got."""


class ToolError(_Marked):
    """Raise this in a tool to tell the model why its call has failed. The model reads the text, and
    pages may show it. The text of any other exception is only logged."""


class TurnTaken(Conflict):
    """Another process or task of your app has taken over answering the user's message. To wait for
    that answer, call `chat.turn` again."""


class Unavailable(ContextStoreError):
    """No node could serve the request before the retries ran out (`retry_s`). A write may still
    have succeeded. To repeat it safely, pass this error's `key` as the idempotency key."""

    key: str | None = None
    """The idempotency key of the write that has failed."""


class RateLimited(Unavailable):
    """The API key was still over its rate limit when the client's retries ran out. Send fewer
    requests."""


class StorageLimitExceeded(ContextStoreError):
    """The write would exceed the API key's storage limit, and is not retried.

    Free some space with `delete(purge=True)`. In `details`, `storage_bytes` is the limit and
    `used_bytes` is the current usage.
    """


class LimitReached(ContextStoreError):
    """One of the call's `limits` is used up, so the question was not stored. It is not retried.
    `message` is a sentence for the user."""

    @property
    def limits(self) -> list[LimitStatus]:
        """Each of the call's limits, with what is used and what is left."""
        return [parse_response(LimitStatus, limit) for limit in self.details.get("limits", ())]

    @property
    def page_status(self) -> int:
        return 429  # A page takes 403 for the loss of its chat.


class WindowNotRead(ContextStoreError):
    """`step` appended its messages, but could not read the new window. Call `window` instead of
    appending them again. The attribute `appended` has the result of the append."""

    appended: Appended | None = None
    """The result of the append."""


class ServerError(ContextStoreError):
    """The server failed. Its log has the reason under `request_id`."""


_BY_STATUS: dict[int, type[ContextStoreError]] = {
    401: AccessDenied,
    403: AccessDenied,
    404: NotFound,
    409: Conflict,
    413: TooLarge,
    429: Unavailable,
    502: Unavailable,
    503: Unavailable,
    504: Unavailable,
}


_BY_CODE: dict[str, type[ContextStoreError]] = {
    "context_tombstoned": Deleted,
    "limit_reached": LimitReached,
    "rate_limited": RateLimited,
    "storage_limit_exceeded": StorageLimitExceeded,
}


_NO_SUCH_CHAT = "There is no such chat."
_HOW_A_CHAT_BEGINS = (
    "A chat begins with its first question, or with append(…, create=True). An answer does not"
    " bring back a chat that was erased."
)
"""A note for the traceback. Apps show the error's own message to their users."""

_ADVICE = {
    "unauthenticated": "The API key is missing or unknown. Give the store an api_key, or set "
    "CONTEXTSTORE_API_KEY.",
    "route_not_found": "The node does not know this path. Give its URL without one, "
    "such as http://127.0.0.1:4000.",
    "context_not_found": _NO_SUCH_CHAT,
    "context_tombstoned": "The context was deleted and takes no writes. restore() brings it back.",
}
"""Error messages to show instead of the server's, by error code. The server's advice refers to the
HTTP API, whereas these refer to the Python client."""


def parse_error(status: int, body: bytes, request_id: str) -> ContextStoreError:
    """Convert an HTTP error response to the matching exception. This also handles responses that do
    not come from a node, such as a proxy's error page."""
    try:
        problem = json.loads(body)
        code, message = str(problem["error"]), str(problem["message"])
        details = dict(problem["details"])
    except ValueError, KeyError, TypeError:
        code, details = "", {}
        message = (
            f"HTTP status {status} is not from a Context Store node. Check the URL and proxies."
        )
    kind = _BY_STATUS.get(status, ServerError if status >= 500 else InvalidRequest)
    advice = _ADVICE.get(code, message)
    if code == "turn_ended":
        kind = {"stopped": Stopped, "abandoned": TurnTaken}.get(details.get("state", ""), kind)
    elif code in _BY_CODE:
        kind = _BY_CODE[code]
    elif kind is AccessDenied and "prefix" in details:
        advice += " Give the store this prefix, or set CONTEXTSTORE_PREFIX."
    elif kind is NotFound and code in ("", "route_not_found"):
        kind = InvalidRequest  # The URL is wrong. The context may exist.
    error = kind(
        advice,
        code=code,
        status=status,
        details=details,
        request_id=request_id,
        server_message=message,
    )
    if code == "context_not_found":
        error.add_note(_HOW_A_CHAT_BEGINS)
    return error


def no_such_chat() -> NotFound:
    """Return the error for a chat that is missing or somebody else's. It does not say which."""
    return NotFound(_NO_SUCH_CHAT, code="context_not_found", status=404)
