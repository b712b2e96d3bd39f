"""Errors in the format of OpenAI's API. Each error message tells the caller what to do."""

from typing import Any, NamedTuple

Json = dict[str, Any]

_ANTHROPIC_TYPES = {
    401: "authentication_error",
    403: "permission_error",
    404: "not_found_error",
    413: "request_too_large",
    429: "rate_limit_error",
}


class Reply(NamedTuple):
    """An HTTP response from the model server. For a stream, `body` is one fragment of the body."""

    status: int
    headers: list[tuple[str, str]]
    body: bytes


class ApiError(Exception):
    """An error that is sent to the caller as an HTTP response. `param` names the invalid field of
    the request, if there is one."""

    def __init__(
        self, status: int, code: str, message: str, param: str | None = None, retry_after: str = ""
    ) -> None:
        super().__init__(message)
        self.status = status
        self.code = code
        self.message = message
        self.param = param
        self.retry_after = retry_after
        """The value for the `Retry-After` header, or an empty string to omit the header."""
        self.reply: Reply | None = None
        """The model server's error response that caused this error, if there is one. Callers of
        Chat Completions receive that response unchanged."""
        self.server_text = ""
        """The message of the model server's error, if there is one."""

    def body(self) -> Json:
        """Return the JSON object for the `error` field of the HTTP response."""
        kind = "server_error" if self.status >= 500 else "invalid_request_error"
        kind = "rate_limit_error" if self.status == 429 else kind
        return {"type": kind, "code": self.code, "message": self.message, "param": self.param}

    def anthropic_body(self) -> Json:
        """Return the whole body of the HTTP response, in the format of Anthropic's API."""
        usual = "api_error" if self.status >= 500 else "invalid_request_error"
        kind = _ANTHROPIC_TYPES.get(self.status, usual)
        return {"type": "error", "error": {"type": kind, "message": self.message}}


class Overflow(ApiError):
    """The error for an input that does not fit the model's context window. `limit` and
    `prompt_tokens` are counted in the model's tokens, and are None if unknown."""

    def __init__(self, advice: str, limit: int | None, prompt_tokens: int | None = None) -> None:
        size = f" of {limit} tokens" if limit else ""
        message = f"The input exceeds the model's context window{size}. {advice}"
        super().__init__(400, "context_length_exceeded", message, "input")
        self.limit = limit
        self.prompt_tokens = prompt_tokens


class ContextFull(ApiError):
    """The model server has aborted a call, because concurrent calls have filled the context that
    they share. This says nothing about the size of the prompt."""

    def __init__(self) -> None:
        text = "The model's server has run out of context for concurrent requests. Retry."
        super().__init__(503, "upstream_error", text, None, "1")


def invalid(message: str, param: str | None = None) -> ApiError:
    return ApiError(400, "invalid_value", message, param)


def unsupported(what: str, advice: str, param: str | None) -> ApiError:
    """Build the 400 error for a feature of OpenAI's hosted service that the gateway lacks."""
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
    """Return `value` if it is a dict, and otherwise an empty dict."""
    return value if isinstance(value, dict) else {}


def string_or_empty(value: object) -> str:
    """Return `value` if it is a string, and otherwise an empty string."""
    return value if isinstance(value, str) else ""
