"""The basic types for messages and their parts, and validators for the JSON that clients send."""

import re
from collections.abc import Mapping, Sequence
from typing import Any

import msgspec

Part = dict[str, Any]
"""One element of a message's content, such as text, a file or a tool call. It is a JSON object with
a string `type`; docs/api/messages.md lists the types."""

Message = Mapping[str, Any]
"""A stored message as a JSON object, as it appears in a window or in the history.

It has `role`, `parts`, `metadata` and `seq`, its sequence number, which is null for generated
messages such as summaries. It may have `id`, `source` (how an SDK originally wrote it) and `covers`
(the messages that a summary replaces).
"""

ParsedMessage = tuple[str, list[Part]]
"""A client's message converted to the store's format: its role, and its parts in order. The list of
parts may be empty."""


class FormatError(ValueError):
    """A client's message cannot be parsed. The error text explains what to do. `field` is the path
    of the invalid value inside the message, or empty for the message as a whole."""

    def __init__(self, text: str, field: str = "") -> None:
        super().__init__(text)
        self.field = field


def compact(value: Any) -> str:
    """Encode a value as JSON without whitespace."""
    return msgspec.json.encode(value).decode()


def as_text(value: Any) -> str:
    """Return a string unchanged, and any other value as compact JSON."""
    return value if isinstance(value, str) else compact(value)


def decoded_object(text: str) -> dict[str, Any] | None:
    """Parse a string as a JSON object. Returns None if it is not one, is nested too deeply, or
    contains an integer that does not fit in 64 bits."""
    # JSON inside a string escapes the validation of the request body, so it is checked here.
    try:
        value = _decode_object(text)
    except msgspec.DecodeError, UnicodeError, RecursionError:
        return None
    return value if is_plain_json(value, DEPTH_MAX) else None


_decode_object = msgspec.json.Decoder(dict[str, Any]).decode

DEPTH_MAX = 32
"""The maximum nesting depth at which a tool call's arguments are still stored as an object."""
_INTEGER_MIN, _INTEGER_MAX = -(2**63), 2**63 - 1


def is_plain_json(value: Any, depth: int) -> bool:
    """Whether a decoded JSON value is safe for every replica and client to read.

    It must be nested at most `depth` levels deep, and its integers must fit in 64 bits. The decoder
    has already rejected infinite numbers and lone surrogates.
    """
    if type(value) is int:
        return _INTEGER_MIN <= value <= _INTEGER_MAX
    if type(value) is dict:
        return depth > 0 and all(is_plain_json(each, depth - 1) for each in value.values())
    if type(value) is list:
        return depth > 0 and all(is_plain_json(each, depth - 1) for each in value)
    return True


def objects(value: Any, field: str) -> Sequence[dict[str, Any]]:
    """Return `value` if it is a list of JSON objects. Otherwise raise a `FormatError` that names
    `field` or the invalid element."""
    if isinstance(value, str) and (not value or value.lstrip().startswith(("[", "null"))):
        raise FormatError(f"{field} is JSON text; parse it into a list, or leave it out.", field)
    if not isinstance(value, list):
        raise FormatError(f"{field} must be a list.", field)
    for position, item in enumerate(value):
        if not isinstance(item, dict):
            raise FormatError(f"{field}[{position}] must be an object.", f"{field}[{position}]")
    return value


def object_or_empty(value: Any) -> dict[str, Any]:
    return value if isinstance(value, dict) else {}


def string_or_empty(value: Any) -> str:
    return value if isinstance(value, str) else ""


def provider_options(part: Mapping[str, Any]) -> dict[str, Any]:
    """The provider-specific options that the AI SDK stores in a part, by provider name."""
    return object_or_empty(part.get("providerMetadata") or part.get("providerOptions"))


def source_format(message: Message) -> str:
    """Return the name of the SDK format in which the client sent a message, such as `openai`, or ""
    if none was recorded."""
    return str((message.get("source") or {}).get("format", ""))


def require_text(value: Any, field: str) -> str:
    """Return `value` if it is a non-empty string, otherwise raise `FormatError` for `field`."""
    if not isinstance(value, str) or not value:
        raise FormatError(f"{field} must be a non-empty string.", field)
    return value


NO_ID = "no_id"
"""The id given to a tool call that arrived without one, and to its result."""


def call_id_in(holder: dict[str, Any], name: str, field: str) -> str:
    """Return the tool call id in `holder[name]`, or raise `FormatError` for `field`. An empty or
    null id, which some servers produce, becomes `NO_ID`."""
    return NO_ID if holder.get(name, 0) in ("", None) else require_text(holder.get(name), field)


def parse_message(message: dict[str, Any]) -> ParsedMessage:
    """Return the role and the parts of a message in the store's format or the AI SDK's UI
    format."""
    parts = typed_objects(message.get("parts"), "parts")
    return require_text(message.get("role"), "role"), parts


def typed_objects(value: Any, field: str) -> list[Part]:
    """Return `value` as a list of JSON objects that each have a `type`, or raise `FormatError`."""
    for position, part in enumerate(objects(value, field)):
        require_text(part.get("type"), f"{field}[{position}].type")
    return list(value)


SURROGATE = re.compile(rb"\\u[dD][89a-fA-F]")
# Matches a surrogate pair, a lone surrogate (group 1), or any other escape.
_ESCAPE = re.compile(
    rb"\\u[dD][89abAB][0-9a-fA-F]{2}\\u[dD][c-fC-F][0-9a-fA-F]{2}"
    rb"|(\\u[dD][89a-fA-F][0-9a-fA-F]{2})|\\.",
    re.DOTALL,
)


def without_lone_surrogates(data: bytes) -> bytes:
    """Replace each escaped lone surrogate in JSON with the replacement character U+FFFD."""
    if not SURROGATE.search(data):
        return data
    return _ESCAPE.sub(lambda found: b"\\ufffd" if found[1] else found[0], data)
