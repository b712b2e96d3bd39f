"""The errors of the library. Each has a code, a sentence that says what to do, and details.

The server sends them as they are, and derives its own errors from `WindowError`.
"""

from collections.abc import Mapping
from typing import Any


class WindowError(Exception):
    """The base class of the library's errors. `code` is stable, in snake_case; `message` says what
    to do; `details` can be encoded as JSON."""

    code = "refused"

    def __init__(self, message: str, **details: Any) -> None:
        super().__init__(message)
        self.message = message
        self.details: Mapping[str, Any] = details


class InvalidInputError(WindowError, ValueError):
    """An argument or a message has an invalid value. `details["field"]` is its path."""

    code = "invalid_request"


class BudgetTooSmallError(WindowError, ValueError):
    """The instructions and the tools leave no room for messages in the token budget."""

    code = "unprocessable"


class InvalidPolicyError(WindowError, ValueError):
    """A policy has an unknown strategy, or an unknown or invalid config field."""

    code = "invalid_policy"


class InvalidFileError(WindowError, ValueError):
    """A file cannot be read, or has no conversations."""

    code = "invalid_file"
