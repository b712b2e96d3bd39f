"""The settings `instructions` and `tools` of contexts and policies, in requests."""

from collections.abc import Callable
from typing import Any

from context_node.config.settings import HttpLimits
from context_node.contexts.api.errors import InvalidRequest, TooLarge
from context_node.formats.preamble import check_instructions, check_tools, unwrapped
from context_node.messages.parts import encode_json
from context_node.messages.shapes import FormatError


def instructions_json(value: Any, limits: HttpLimits) -> bytes:
    """The JSON of valid instructions; no bytes for None. Raises `InvalidRequest`, `TooLarge`."""
    return _checked(value, "instructions", check_instructions, limits)


def tools_json(value: Any, limits: HttpLimits) -> bytes:
    """The same for tools."""
    return _checked(unwrapped(value), "tools", check_tools, limits)


def _checked(value: Any, field: str, check: Callable[[Any], None], limits: HttpLimits) -> bytes:
    if value is None:
        return b""
    data = encode_json(value)
    if len(data) > limits.message_bytes_max:
        raise TooLarge(
            f"{field} has {len(data)} bytes; at most {limits.message_bytes_max} are allowed, as for"
            " a message.",
            field=field,
            bytes=len(data),
        )
    try:
        check(value)
    except FormatError as error:
        raise InvalidRequest(str(error), field=field) from None
    return data
