"""The errors of the library. Each has a code, a sentence that says what to do, and details.

The server sends them as they are, and derives its own errors from `ApiError`.
"""

from collections.abc import Mapping
from typing import Any


class ApiError(Exception):
    """An expected error. `code` is stable, in snake_case; `message` says what to do; `details`
    can be encoded as JSON."""

    code = "refused"

    def __init__(self, message: str, **details: Any) -> None:
        super().__init__(message)
        self.message = message
        self.details: Mapping[str, Any] = details


class InvalidRequest(ApiError):
    """A field has an invalid value. `details["field"]` is its path."""

    code = "invalid_request"


class Unprocessable(ApiError):
    """The request is well-formed but impossible for this context."""

    code = "unprocessable"


class InvalidPolicy(ApiError):
    """A policy has an unknown strategy, or an unknown or invalid config field."""

    code = "invalid_policy"


class InvalidFile(ApiError):
    """A file cannot be read, or has no conversations."""

    code = "invalid_file"
