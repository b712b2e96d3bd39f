"""Reads the messages of a request. Those that reach the service respect every limit."""

from collections.abc import Callable, Iterator, Sequence
from typing import Any

import msgspec

from context_node.contexts.api.errors import InvalidRequest, TooLarge, Unprocessable
from context_node.contexts.api.requests import NewMessage
from context_node.http.limits import HttpLimits
from context_node.http.schema.bodies import MessageBody
from context_node.http.schema.client_messages import parse_message, text_message
from context_node.http.schema.usage import parse_usage
from context_node.messages.parts import check_part
from context_node.messages.shapes import FormatError

ROLES = frozenset({"user", "assistant", "system", "developer", "tool"})
ROLE_CHARACTERS = frozenset("abcdefghijklmnopqrstuvwxyz_")

Reader = Callable[[msgspec.Raw, str | None, str, int, HttpLimits], NewMessage]
"""`read_message`, or that of an upload."""


def new_messages(
    bodies: Sequence[msgspec.Raw],
    format: str | None,
    field: str,
    body_bytes: int,
    limits: HttpLimits,
    read: Reader | None = None,
) -> Iterator[NewMessage]:
    """Read and validate the messages of one request, one by one. Raises `TooLarge`,
    `InvalidRequest`, or `Unprocessable` if two messages have the same id."""
    if len(bodies) > limits.batch_messages_max:
        raise TooLarge(
            f"A batch may have at most {limits.batch_messages_max} messages; this one has"
            f" {len(bodies)}.",
            field=field,
        )
    ids = []
    for index, body in enumerate(bodies):
        message = (read or read_message)(body, format, f"{field}[{index}]", body_bytes, limits)
        if message.id is not None:
            ids.append(message.id)
        yield message
    if len(set(ids)) != len(ids):
        twice = sorted({one for one in ids if ids.count(one) > 1}) if len(ids) <= 100 else []
        raise Unprocessable(f"{field} contains the same id twice.", field=field, ids=twice)


def read_message(
    data: msgspec.Raw, format: str | None, field: str, body_bytes: int, limits: HttpLimits
) -> NewMessage:
    """Read and validate one message. `format` is the name of an SDK's format; None detects it.
    `field` is its path in the body, of `body_bytes`."""
    if format is None and body_bytes <= limits.message_bytes_max:
        text = text_message(data)
        if text is not None:
            return NewMessage(text.role, [{"type": "text", "text": text.content}])
    return new_message(parse_message(data, format, field), field, body_bytes, limits)


def new_message(body: MessageBody, field: str, body_bytes: int, limits: HttpLimits) -> NewMessage:
    """Validate one message. `body_bytes` is the size of the whole request; if it is within a limit,
    the message need not be measured."""
    role = body.role
    if role not in ROLES and (len(role) > 32 or not ROLE_CHARACTERS.issuperset(role)):
        raise InvalidRequest(
            f"{field}.role must have 1 to 32 characters from a-z and _.", field=f"{field}.role"
        )
    parts, metadata = body.parts, body.metadata or {}
    if body.erased and (parts or metadata or body.open or body.pinned):
        raise InvalidRequest(
            f"{field}.erased is only for a tombstone, which has no parts and no metadata. To erase"
            " a message, DELETE it.",
            field=f"{field}.erased",
        )
    if not parts and not body.erased:
        raise InvalidRequest(f"{field}.parts needs at least one part.", field=f"{field}.parts")
    if len(parts) > limits.parts_max:
        raise TooLarge(
            f"A message may have at most {limits.parts_max} parts; {field} has {len(parts)}.",
            field=f"{field}.parts",
        )
    for index, part in enumerate(parts):
        # Fast path: most parts are plain text. They need no field name for errors.
        if part.get("type") != "text" or type(part.get("text")) is not str:
            try:
                check_part(part, f"{field}.parts[{index}]")
            except FormatError as error:
                raise InvalidRequest(str(error), field=error.field) from None
    if metadata and body_bytes > limits.metadata_bytes_max:
        check_metadata(metadata, f"{field}.metadata", limits.metadata_bytes_max)
    if body_bytes > limits.message_bytes_max:
        size = len(msgspec.json.encode((parts, metadata, body.source)))
        if size > limits.message_bytes_max:
            raise TooLarge(
                f"{field} has {size} bytes; a message may have at most {limits.message_bytes_max}"
                " without its files.",
                field=field,
            )
    if body.id is not None and len(body.id.encode()) > limits.id_bytes_max:
        raise InvalidRequest(
            f"{field}.id has more than {limits.id_bytes_max} bytes.", field=f"{field}.id"
        )
    if body.open and body.id is None:
        raise InvalidRequest(
            f"{field}.open needs an id, with which later appends replace the message.",
            field=f"{field}.open",
        )
    return NewMessage(
        role,
        parts,
        metadata,
        body.token_count if parts else 0,
        body.id,
        body.pinned is True,
        body.source if parts else None,
        open=body.open is True,
        usage=parse_usage(body.usage, metadata, field) if body.usage else None,
        seq=body.seq,
        parent=body.parent,
    )


def check_metadata(metadata: dict[str, Any], field: str, bytes_max: int) -> None:
    """Raise `TooLarge` if the metadata exceeds `bytes_max` as compact JSON."""
    size = len(msgspec.json.encode(metadata))
    if size > bytes_max:
        raise TooLarge(
            f"{field} has {size} bytes; it may have at most {bytes_max}.",
            field=field,
            bytes_max=bytes_max,
        )
