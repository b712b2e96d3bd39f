"""Errors in the shape of OpenAI's API. Each message says what to do."""

from typing import Any, NamedTuple

Json = dict[str, Any]


class Reply(NamedTuple):
    """A response of the model's server, or a piece of one."""

    status: int
    headers: list[tuple[str, str]]
    body: bytes


class ApiError(Exception):
    """An error for the caller. `param` names the invalid field of the request."""

    def __init__(
        self, status: int, code: str, message: str, param: str | None = None, retry_after: str = ""
    ) -> None:
        super().__init__(message)
        self.status = status
        self.code = code
        self.message = message
        self.param = param
        self.retry_after = retry_after
        """The value of the header `Retry-After`, if there is one."""
        self.reply: Reply | None = None
        """The refusal of the model's server that has caused it, for callers who can read that."""

    def body(self) -> Json:
        """The member `error` of a response."""
        kind = "server_error" if self.status >= 500 else "invalid_request_error"
        kind = "rate_limit_error" if self.status == 429 else kind
        return {"type": kind, "code": self.code, "message": self.message, "param": self.param}


class Overflow(ApiError):
    """The input does not fit the model. The sizes are in the model's tokens, if they are known."""

    def __init__(self, advice: str, limit: int | None, prompt_tokens: int | None = None) -> None:
        size = f" of {limit} tokens" if limit else ""
        message = f"The input exceeds the model's context window{size}. {advice}"
        super().__init__(400, "context_length_exceeded", message, "input")
        self.limit = limit
        self.prompt_tokens = prompt_tokens


def invalid(message: str, param: str | None = None) -> ApiError:
    return ApiError(400, "invalid_value", message, param)


def unsupported(what: str, advice: str, param: str | None) -> ApiError:
    """For a feature of OpenAI's own service."""
    message = f"This gateway does not support {what}. {advice}"
    return ApiError(400, "unsupported_parameter", message, param)


def needs_store(param: str | None = None) -> ApiError:
    text = "This gateway has no store. Send the whole history, or start the gateway with --url."
    return ApiError(400, "unsupported_parameter", text, param)


def not_found(kind: str, name: str, param: str | None = None) -> ApiError:
    return ApiError(404, "not_found", f"There is no {kind} with the id {name[:100]!r}.", param)


def upstream_failed(message: str) -> ApiError:
    return ApiError(502, "upstream_error", message)


def object_or_empty(value: object) -> Json:
    """A JSON value if it is an object, and otherwise an empty one."""
    return value if isinstance(value, dict) else {}


def string_or_empty(value: object) -> str:
    """A JSON value if it is a string, and otherwise an empty one."""
    return value if isinstance(value, str) else ""
