"""The shape of messages and parts, and the checks of the JSON in which clients send them."""

import re
from collections.abc import Mapping, Sequence
from typing import Any

import msgspec

Part = dict[str, Any]
"""An object with a string `type`, as the table in docs/api/messages.md lists them."""

Message = Mapping[str, Any]
"""An element of a window's or a page's `messages`: `seq` (null for summaries and markers), `role`,
`parts`, `metadata`, and where they exist `id`, `source`, `covers`."""

ParsedMessage = tuple[str, list[Part]]
"""A client's message in the store's own terms: its role, and its parts in order, which may be
none."""


class FormatError(ValueError):
    """A client's message that cannot be understood. The text says what to do; `field` is the path
    inside the message, empty for the message itself."""

    def __init__(self, text: str, field: str = "") -> None:
        super().__init__(text)
        self.field = field


def compact(value: Any) -> str:
    """The compact JSON of a value."""
    return msgspec.json.encode(value).decode()


def as_text(value: Any) -> str:
    """A string as it is, and any other value as compact JSON."""
    return value if isinstance(value, str) else compact(value)


def decoded_object(text: str) -> dict[str, Any] | None:
    """The object that a string of JSON holds, None if it holds none that a body may hold: such a
    string was not checked with the body that carried it."""
    try:
        value = _decode_object(text)
    except (msgspec.DecodeError, UnicodeError, RecursionError):
        return None
    return value if is_plain_json(value, DEPTH_MAX) else None


_decode_object = msgspec.json.Decoder(dict[str, Any]).decode

DEPTH_MAX = 32
"""Deepest nesting of a call's arguments that are kept as an object."""
_INTEGER_MIN, _INTEGER_MAX = -(2**63), 2**63 - 1


def is_plain_json(value: Any, depth: int) -> bool:
    """Whether every replica and client can read decoded JSON: it has at most `depth` levels, and
    integers of 64 bits. The decoder has refused infinite numbers and halves of characters."""
    if type(value) is int:
        return _INTEGER_MIN <= value <= _INTEGER_MAX
    if type(value) is dict:
        return depth > 0 and all(is_plain_json(each, depth - 1) for each in value.values())
    if type(value) is list:
        return depth > 0 and all(is_plain_json(each, depth - 1) for each in value)
    return True


def objects(value: Any, field: str) -> Sequence[dict[str, Any]]:
    """A list of objects, or a `FormatError` that names the one that is none."""
    if isinstance(value, str) and value.lstrip().startswith("["):
        raise FormatError(f"{field} is JSON text; parse it into a list first.", field)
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
    """What the AI SDK keeps in a part for its providers, by provider."""
    return object_or_empty(part.get("providerMetadata") or part.get("providerOptions"))


def source_format(message: Message) -> str:
    """The format in which a message came, "" if it has no `source`."""
    return str((message.get("source") or {}).get("format", ""))


def require_text(value: Any, field: str) -> str:
    """A string that is not empty, or a `FormatError`."""
    if not isinstance(value, str) or not value:
        raise FormatError(f"{field} must be a non-empty string.", field)
    return value


NO_ID = "no_id"
"""Stands for the id of a call that came without one, and of its result."""


def call_id_in(holder: dict[str, Any], name: str, field: str) -> str:
    """The id of a call, or a `FormatError`. Some servers give calls an empty id, or null."""
    return NO_ID if holder.get(name, 0) in ("", None) else require_text(holder.get(name), field)


def parse_message(message: dict[str, Any]) -> ParsedMessage:
    """The role and the parts of a message that is in the store's own shape, or a UI message."""
    parts = typed_objects(message.get("parts"), "parts")
    return require_text(message.get("role"), "role"), parts


def typed_objects(value: Any, field: str) -> list[Part]:
    """A list of objects that each have a `type`, or a `FormatError`."""
    for position, part in enumerate(objects(value, field)):
        require_text(part.get("type"), f"{field}[{position}].type")
    return list(value)


SURROGATE = re.compile(rb"\\u[dD][89a-fA-F]")
# A whole pair, a lone half (the group), or any other escape.
_ESCAPE = re.compile(
    rb"\\u[dD][89abAB][0-9a-fA-F]{2}\\u[dD][c-fC-F][0-9a-fA-F]{2}"
    rb"|(\\u[dD][89a-fA-F][0-9a-fA-F]{2})|\\.",
    re.DOTALL,
)


def without_lone_surrogates(data: bytes) -> bytes:
    """JSON in which the escapes of lone surrogates are those of U+FFFD."""
    if not SURROGATE.search(data):
        return data
    return _ESCAPE.sub(lambda found: b"\\ufffd" if found[1] else found[0], data)
