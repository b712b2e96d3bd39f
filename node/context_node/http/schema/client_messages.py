"""Reads one message of a request: the store's own shape, or that of any SDK.

A message means the same alone and in a batch: what is stored depends on it and the format only.
"""

from typing import Any, Literal

import msgspec

from context_node import formats
from context_node.contexts.api.errors import InvalidRequest
from context_node.formats import FormatError
from context_node.http.schema import json_body
from context_node.http.schema.bodies import MessageBody
from context_node.http.schema.fields import Tokens
from context_node.http.schema.usage import take_usage


class TextMessage(msgspec.Struct, frozen=True, forbid_unknown_fields=True, gc=False):
    """The message that most apps send. It means the same in all formats."""

    role: Literal["user", "assistant", "system"]
    content: str


_TEXT = msgspec.json.Decoder(TextMessage)
_OWN = msgspec.json.Decoder(MessageBody)
_ANY = msgspec.json.Decoder()
_PLAIN = frozenset({"role", "content", "id", "metadata"})
_SPEAKERS = frozenset({"user", "assistant", "system"})


class _Options(msgspec.Struct, frozen=True):
    """The members that every message may have, whatever its format."""

    token_count: Tokens | None = None
    pinned: bool | None = None
    open: bool | None = None


def text_message(data: msgspec.Raw) -> TextMessage | None:
    """The message, if it is a role and a text. This takes a third of the time of
    `parse_message`."""
    if b'"content"' in bytes(data):
        try:
            return _TEXT.decode(data)
        except (msgspec.DecodeError, UnicodeDecodeError):
            pass  # It has more than that, or it is wrong.
    return None


def parse_message(data: msgspec.Raw, format: str | None, field: str) -> MessageBody:
    """The message in the store's own shape. Without a format, the shape tells it. `field` is the
    path of the message in the request; errors (`InvalidRequest`) start with it."""
    body: MessageBody | None = None
    problem = ""
    if format is None or format == formats.PARTS:
        try:
            body = _OWN.decode(data)
        except msgspec.ValidationError as error:
            problem = str(error)
        except (msgspec.DecodeError, UnicodeDecodeError):
            pass  # The decoder below reports it.
        else:
            if format is not None or _has_types(body.parts):
                return _with_checked_source(body) if body.source is not None else body
    given = json_body.decode_inside(data, _ANY, field)
    if not isinstance(given, dict):
        raise InvalidRequest(f"{field} must be an object.", field=field)
    options = _options(given, field)
    usage = take_usage(given, field)
    if format is None and _is_plain_text(given):
        return MessageBody(
            given["role"],
            [{"type": "text", "text": given["content"]}],
            given.get("metadata"),
            options.token_count,
            given.get("id"),
            options.pinned,
            open=options.open,
            usage=usage,
        )
    try:
        format = format or _detect_format(given)
        if format == formats.PARTS:
            if body is None:
                raise json_body.invalid_value(problem, field)
            return body
        (read,) = formats.read(given, format)
    except FormatError as error:
        raise _error(error, field) from None
    return MessageBody(
        role=read.role,
        parts=read.parts,
        metadata=read.metadata,
        token_count=options.token_count,
        id=read.id,
        pinned=options.pinned,
        source=read.source,
        usage=usage,
        open=options.open,
    )


def _has_types(parts: list[dict[str, Any]]) -> bool:
    for part in parts:  # noqa: SIM110 - all() is slower, and every append needs this
        if type(part.get("type")) is not str:
            return False
    return True


def _is_plain_text(given: dict[str, Any]) -> bool:
    """Whether a message is a role and a text, maybe with an id and metadata. The stored message
    says all of it, in every format."""
    content = given.get("content")
    if not isinstance(content, str) or not _PLAIN.issuperset(given):
        return False
    for name, kind in (("id", str), ("metadata", dict)):
        if name in given and not (isinstance(given[name], kind) and given[name]):
            return False
    role = given.get("role")
    return isinstance(role, str) and role in _SPEAKERS


def _detect_format(given: dict[str, Any]) -> str:
    format = formats.recognise(given)
    # The AI SDK gives messages an empty id if the app makes none.
    return "ai-sdk" if format == formats.PARTS and given.get("id") == "" else format


def _options(given: dict[str, Any], field: str) -> _Options:
    """Take the store's own members out of a message."""
    found = {name: given.pop(name) for name in _Options.__struct_fields__ if name in given}
    try:
        return msgspec.convert(found, _Options)
    except msgspec.ValidationError as error:
        raise json_body.invalid_value(str(error), field) from None


def _with_checked_source(body: MessageBody) -> MessageBody:
    """Keep the source of a message that was read from a store, if it still fits its parts."""
    message = {"role": body.role, "parts": body.parts, "metadata": body.metadata or {}}
    if formats.has_source({**message, "seq": None, "id": body.id, "source": body.source}):
        return body
    return msgspec.structs.replace(body, source=None)


def _error(error: FormatError, field: str) -> InvalidRequest:
    text = str(error)
    if error.field and text.startswith(error.field):
        text = f"{field}.{text}"
    return InvalidRequest(text, field=f"{field}.{error.field}" if error.field else field)
