"""The library's exceptions. Each has a code, a message that explains what to do, and details.

The server returns them to its clients unchanged, and derives its own errors from `WindowError`.
"""

from collections.abc import Mapping
from typing import Any


class WindowError(Exception):
    """The base class of the library's errors.

    `code` is a stable identifier in snake_case, `message` explains what to do, and `details` holds
    further facts that can be encoded as JSON.
    """

    code = "refused"

    def __init__(self, message: str, **details: Any) -> None:
        super().__init__(message)
        self.message = message
        self.details: Mapping[str, Any] = details


class InvalidInputError(WindowError, ValueError):
    """An argument or a message has an invalid value. `details["field"]` is the path of that value,
    such as `messages[3].content`."""

    code = "invalid_request"


class BudgetTooSmallError(WindowError, ValueError):
    """The instructions and the tools leave no room for messages in the token budget."""

    code = "unprocessable"


class InvalidPolicyError(WindowError, ValueError):
    """A policy has an unknown strategy, or an unknown or invalid config field."""

    code = "invalid_policy"


class InvalidFileError(WindowError, ValueError):
    """An input file cannot be read, or contains no conversations."""

    code = "invalid_file"
