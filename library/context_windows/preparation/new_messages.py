"""Parses and validates a caller's message, in the store's format or the format of any SDK.

Errors name the invalid field by its path, such as `messages[3].content`.
"""

from collections.abc import Mapping, Sequence
from datetime import datetime
from typing import Annotated, Any, Literal

import msgspec
from msgspec import Meta
from msgspec.structs import replace

from context_windows import formats
from context_windows.errors import InvalidInputError
from context_windows.formats.reading.abandoned_blocks import drop_abandoned, with_declined_wrapped
from context_windows.formats.reading.lookalikes import check_not_blank, check_spelling
from context_windows.formats.reading.response_rest import sort_rest
from context_windows.formats.reading.streamed_calls import join_streamed_calls
from context_windows.formats.reading.usage import (
    COUNT_MAX,
    MODEL_CHARACTERS_MAX,
    OLLAMA_FINGERPRINT,
    TokenUsage,
    is_summed,
    read_fingerprint,
    read_usage,
)
from context_windows.formats.rules.media_rules import unix_s
from context_windows.formats.turns import message_fields
from context_windows.messages.audience import AUDIENCE, Audience, is_for_model
from context_windows.messages.parts import check_part
from context_windows.messages.shapes import FormatError, object_or_empty
from context_windows.preparation.fields import (
    SEQ_MAX,
    JsonObject,
    MessageId,
    MetadataObject,
    Parent,
    Parts,
    Role,
    Tokens,
)
from context_windows.preparation.invalid_values import decode_inside, invalid_value

Part = Mapping[str, Any]
"""One element of a message's content: a JSON object with a string `type`, kept exactly as
received."""

_Name = Annotated[str, Meta(max_length=16_384)]


class StepOf(msgspec.Struct, frozen=True, omit_defaults=True, forbid_unknown_fields=True, gc=False):
    """Names the answer that a turn has written a message for. It outlives the message's erasure,
    and no change of the metadata reaches it."""

    turn: _Name
    """The id of the first user message that the answer replies to."""
    joined: _Name | None = None
    """The id of the last user message that it replies to, if there are several."""
    regenerate: _Name | None = None
    """The caller's name for a regenerated answer."""
    user: _Name | None = None
    """In a chat with members: who has asked. An erased message does not keep this field."""
    kept: bool = False
    """Whether the message only repeats the calls of that answer, which was withdrawn."""


class NewMessage(msgspec.Struct, frozen=True, gc=False):
    """A validated message that is about to be appended. Its tokens have not been counted yet."""

    role: str
    """`user`, `assistant`, `system`, `developer` or `tool`. A hidden message may have any role of 1
    to 32 characters from `[a-z_]`."""
    parts: Sequence[Part]
    """The message's content. Each part has passed `check_part`. Empty only for a tombstone, the
    record of an erased message."""
    metadata: Mapping[str, Any] = {}
    token_count: int | None = None
    """The client's token count for the whole message, in [0, 10_000_000]. It overrides our
    count."""
    id: str | None = None
    """The client's id for the message. With an id, a retried append never creates a duplicate,
    however late it comes (H4)."""
    pinned: bool = False
    """Whether the message is never evicted from the window (W3). Messages that must stay with it,
    such as the results of its tool calls, are kept too."""
    source: Mapping[str, Any] | None = None
    """The extra details needed to convert the message back to exactly what the client's SDK sent,
    such as the format's name and unknown fields. None if the parts are enough."""
    window_version: int | None = None
    """The version of the window that the model had read when it wrote this message."""
    open: bool = False
    """Whether the message is unfinished. While it is the newest message, an append with the same id
    replaces it."""
    usage: TokenUsage | None = None
    """The token usage that the provider reported for the response containing this message."""
    billed_tokens: int = 0
    """The input tokens that the provider billed for the request that produced this message, used to
    calibrate our token counts. 0 if unknown or unreliable, for example if the provider reported the
    sum of several requests."""
    at_ms: int = 0
    """The time at which the client says the message was written, in Unix milliseconds; 0 if not
    given."""
    seq: int | None = None
    """The original sequence number, if the message is a copy of one read from a store; see
    `service.appends`."""
    parent: int | None = None
    """The original sequence number of the message that this one follows, if it is a copy of one
    read from a store; see `service.appends`."""
    file_key: str = ""
    """A random secret that marks the placeholders which replace the message's separately stored
    files, so that a client cannot forge one. Empty if the message has no such files."""
    hidden: bool = False
    """Whether the message is kept only in the history, and not sent to the model."""
    step_of: StepOf | None = None
    """The answer that the message is a part of, if a turn has written it."""
    copy_of: int = 0
    """The seq of the earlier message of the same context that it was copied from, or 0."""
    fingerprint: str = ""
    """The `system_fingerprint` of the response that had this message, if any. It is not stored."""


class MessageBody(msgspec.Struct, frozen=True, forbid_unknown_fields=True, gc=False):
    """A message with `role` and `parts`. The fields that reads add (`seq`, `revision`,
    `covers`) are ignored, so messages of a window can be sent back unchanged."""

    role: Role
    """`user`, `assistant`, `system`, `developer` or `tool`. A hidden message may have any role."""
    parts: Parts
    metadata: MetadataObject | None = None
    token_count: Tokens | None = None
    """The size of the message in tokens. It overrides the server's count."""
    id: MessageId | None = None
    """Your own id for the message. It makes retries safe, because the same id is never appended
    twice."""
    pinned: bool | None = None
    """Whether the message always stays in the window."""
    source: JsonObject | None = None
    """How an SDK originally wrote the message. Pass it back as a read returned it."""
    window_version: int | None = None
    """Ignored in a message; the `window_version` of the append request applies instead."""
    shortened: bool | None = None
    """Ignored in an append. The server sets this field on truncated messages in a window."""
    said_by: str | None = None
    """Ignored in an append. The server sets this field in a window with several speakers."""
    overtaken: int | None = None
    """Ignored in an append. The server sets this field to the number of leading parts that the
    model wrote for a window that has since changed."""
    erased: bool | None = None
    """Whether this is a tombstone, the empty record that an export has in place of an erased
    message."""
    open: bool | None = None
    """Whether the message is unfinished. While it is open, an append with the same `id` replaces
    it."""
    usage: JsonObject | None = None
    """The token usage that the provider reported, in the format of any SDK, with the `model` and
    any `system_fingerprint`."""
    seq: Annotated[int, Meta(ge=-SEQ_MAX, le=SEQ_MAX)] | None = None
    """The sequence number that a read returned. In an append, the server assigns a new one."""
    parent: Parent | None = None
    revision: int | None = None
    """Ignored in an append. The server counts a message's revisions itself."""
    inserted_at: datetime | None = None
    """When the message was written, in RFC 3339. The default is now, and a later time counts as
    now. In a streaming message, it holds until the next revision."""
    covers: list[int] | None = None
    """Ignored in a message; the `covers` of the request applies instead."""
    hidden: bool | None = None
    """Whether the message is kept only in the history, and not sent to any model."""
    audience: Audience | None = None
    """Whom the message is for: the `model`, the `page`, `both` or `none`, as a note of your staff
    is. It is stored in the metadata. By default, a system message is only for the model."""
    cleared: bool | None = None
    """Ignored in an append. An export sets this field on the messages that are `hidden` only
    because the context was cleared."""
    step_of: StepOf | None = None
    """The answer that a turn has written the message for. Reads return this field. Send it back
    only to copy a whole chat. It is ignored in a request with `user`."""
    copy_of: Annotated[int, Meta(ge=1, le=SEQ_MAX)] | None = None
    """The seq of the message that it was copied from, and is erased with. Reads return this field.
    Send it back only to copy a whole chat. It is ignored in a request with `user`, and if the
    message gets another `seq` than it had."""


ROLES = frozenset({"user", "assistant", "system", "developer", "tool"})
SENT_ROLES = ROLES | {"model", "human"}
"""The roles that a message may have unless it is hidden."""


ROLE_CHARACTERS = frozenset("abcdefghijklmnopqrstuvwxyz_")


class TextMessage(msgspec.Struct, frozen=True, forbid_unknown_fields=True, gc=False):
    """A message with only a role and text, which is what most applications send. It means the same
    in every format."""

    role: Literal["user", "assistant", "system"]
    content: str


class _Options(msgspec.Struct, frozen=True):
    """The fields that Context Store accepts on a message of any format."""

    token_count: Tokens | None = None
    pinned: bool | None = None
    open: bool | None = None
    inserted_at: datetime | None = None
    hidden: bool | None = None
    audience: Audience | None = None


_TEXT = msgspec.json.Decoder(TextMessage)


_NATIVE = msgspec.json.Decoder(MessageBody)


_ANY = msgspec.json.Decoder()


_PLAIN = frozenset({"role", "content", "id", "metadata"})


_SPEAKERS = frozenset({"user", "assistant", "system"})


def check_format(format: str, field: str = "format") -> None:
    """Raise `InvalidInputError` if `format` is not a known message format. The error lists the
    valid ones."""
    if format not in formats.FORMATS:
        raise InvalidInputError(
            f"{field} must be one of {', '.join(formats.FORMATS)}.",
            field=field,
            formats=list(formats.FORMATS),
        )


def read_message(data: bytes, field: str) -> NewMessage:
    """Parse and validate a JSON message, detecting its format. `field` is the message's path, for
    errors. Raises `InvalidInputError`."""
    if text := text_message(raw := msgspec.Raw(data)):
        return NewMessage(text.role, [{"type": "text", "text": text.content}])
    return checked_message(parse_message(raw, None, field), field)


def checked_message(body: MessageBody, field: str) -> NewMessage:
    """Validate the result of `parse_message`, and convert it to a `NewMessage`. The message's size
    is not checked. Raises `InvalidInputError`."""
    body = _with_audience(body)
    role = body.role
    if role not in ROLES:
        _check_custom_role(body, field)
    parts, metadata = body.parts, body.metadata or {}
    if body.erased:
        _check_tombstone(body, field)
    elif not parts:
        raise InvalidInputError(f"{field}.parts needs at least one part.", field=f"{field}.parts")
    for index, part in enumerate(parts):
        # Fast path: most parts are plain text. Skip building an error path for them.
        if part.get("type") != "text" or type(part.get("text")) is not str:
            try:
                check_part(part, f"{field}.parts[{index}]")
            except FormatError as error:
                raise InvalidInputError(str(error), field=error.field) from None
    if body.open and body.id is None:
        raise InvalidInputError(
            f"{field}.open needs an id, with which later appends replace the message.",
            field=f"{field}.open",
        )
    usage = parse_usage(body.usage, metadata, field) if body.usage else None
    return NewMessage(
        role=role,
        parts=with_declined_wrapped(parts, body.source) if len(parts) > 1 else parts,
        metadata=metadata,
        token_count=body.token_count if parts else 0,
        id=body.id,
        pinned=body.pinned is True,
        source=body.source if parts else None,
        open=body.open is True,
        usage=usage,
        billed_tokens=_billed_tokens(body, usage) if usage else 0,
        at_ms=max(0, round(1000 * unix_s(body.inserted_at))) if body.inserted_at else 0,
        seq=body.seq,
        parent=body.parent,
        hidden=body.hidden is True or role not in SENT_ROLES,
        step_of=body.step_of,
        copy_of=body.copy_of or 0,
        fingerprint=read_fingerprint(body.usage) if body.usage else "",
    )


def _with_audience(body: MessageBody) -> MessageBody:
    """Return a message with its audience in its metadata, and hidden if that lacks the model."""
    if body.audience is not None:
        stored = {"role": body.role, "parts": body.parts, "metadata": body.metadata or {}}
        stored |= {"id": body.id} if body.id else {}
        stored |= {"source": body.source} if body.source else {}
        marked = formats.with_metadata(stored, {**(body.metadata or {}), AUDIENCE: body.audience})
        body = replace(body, metadata=marked["metadata"], source=marked.get("source"))
    if body.metadata and not is_for_model(body.role, body.metadata):
        return replace(body, hidden=True)
    return body


def _check_custom_role(body: MessageBody, field: str) -> None:
    role = body.role
    if len(role) > 32 or not ROLE_CHARACTERS.issuperset(role):
        raise InvalidInputError(
            f"{field}.role must have 1 to 32 characters from a-z and _.", field=f"{field}.role"
        )
    # A copy of a stored message has a seq. Earlier releases accepted any role.
    if role not in SENT_ROLES and not (body.hidden or body.erased or body.seq):
        raise InvalidInputError(
            f"{field}.role is {role!r}, which no model knows. Use user, assistant, system,"
            ' developer or tool. To keep the message in the history only, add "hidden": true.',
            field=f"{field}.role",
        )


def _check_tombstone(body: MessageBody, field: str) -> None:
    if body.parts or body.metadata or body.open or body.pinned:
        raise InvalidInputError(
            f"{field}.erased is only for a tombstone, which has no parts and no metadata. To erase"
            " a message, DELETE it.",
            field=f"{field}.erased",
        )


def _billed_tokens(body: MessageBody, usage: TokenUsage) -> int:
    """Return the input tokens that the provider billed for the request that produced this message.
    Returns 0 if the message was imported, or if `usage` is the sum of several requests."""
    is_imported = body.inserted_at is not None
    return 0 if is_imported or is_summed(body.usage or {}) else usage.input_tokens


def text_message(data: msgspec.Raw) -> TextMessage | None:
    """Decode a message that has only a role and text; None for any other message. This fast path
    takes a third of the time of `parse_message`."""
    if b'"content"' in bytes(data):
        try:
            return _TEXT.decode(data)
        except msgspec.DecodeError, UnicodeDecodeError:
            pass  # The message has other fields, or is invalid.
    return None


def parse_message(data: msgspec.Raw, format: str | None, field: str) -> MessageBody:
    """Parse a JSON message and convert it to the store's format.

    If `format` is None, it is detected from the message's shape. `field` is the path of the message
    in the request, and is the prefix of the path in any `InvalidInputError`.
    """
    body: MessageBody | None = None
    problem = ""
    if format is None or format == formats.PARTS:
        try:
            body = _NATIVE.decode(data)
        except msgspec.ValidationError as error:
            problem = str(error)
        except msgspec.DecodeError, UnicodeDecodeError:
            pass  # The decoder below reports it.
        else:
            if format is not None or _has_types(body.parts):
                return _with_checked_source(body) if body.source is not None else body
    given = _decode_object(data, field)
    sort_rest(given)
    drop_abandoned(given)
    options = msgspec.structs.asdict(_take_options(given, field))
    options["usage"] = take_usage(given, field)
    if format is None and _is_plain_text(given):
        parts = [{"type": "text", "text": given["content"]}]
        return MessageBody(
            given["role"], parts, given.get("metadata"), id=given.get("id"), **options
        )
    try:
        join_streamed_calls(given)
        format = format or _detect_format(given)
        if format == formats.PARTS:
            if body is None:
                raise invalid_value(problem, field)
            return body
        check_spelling(given)
        (read,) = formats.read(given, format)
        if format == "openai":
            check_not_blank(given, read.parts)
    except FormatError as error:
        raise _error(error, field) from None
    return MessageBody(
        read.role, read.parts, read.metadata, id=read.id, source=read.source, **options
    )


def _decode_object(data: msgspec.Raw, field: str) -> dict[str, Any]:
    given = decode_inside(data, _ANY, field)
    if not isinstance(given, dict):
        raise InvalidInputError(f"{field} must be an object.", field=field)
    return given


def _has_types(parts: list[dict[str, Any]]) -> bool:
    for part in parts:  # noqa: SIM110 - all() is slower, and every append needs this
        if type(part.get("type")) is not str:
            return False
    return True


def _is_plain_text(given: dict[str, Any]) -> bool:
    """Whether a message has only a role, text, and optionally an id and metadata. Such a message is
    the same in every SDK's format, so it needs no conversion."""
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
    # The AI SDK gives messages an empty id if the app does not generate ids.
    return "ai-sdk" if format == formats.PARTS and given.get("id") == "" else format


def _take_options(given: dict[str, Any], field: str) -> _Options:
    """Remove Context Store's own fields, such as `pinned`, from `given` and return them."""
    found = {name: given.pop(name) for name in _Options.__struct_fields__ if name in given}
    try:
        return msgspec.convert(found, _Options)
    except msgspec.ValidationError as error:
        raise invalid_value(str(error), field) from None


def _with_checked_source(body: MessageBody) -> MessageBody:
    """Return the message without its `source`, the record of how an SDK originally wrote it, if
    that record no longer matches the parts. This happens when a client edits a stored message and
    sends it back."""
    message = {"role": body.role, "parts": body.parts, "metadata": body.metadata or {}}
    if formats.has_source({**message, "seq": None, "id": body.id, "source": body.source}):
        return body
    return replace(body, source=None)


def _error(error: FormatError, field: str) -> InvalidInputError:
    text = str(error)
    if error.field and text.startswith(error.field):
        text = f"{field}.{text}"
    return InvalidInputError(text, field=f"{field}.{error.field}" if error.field else field)


def take_usage(message: dict[str, Any], field: str) -> dict[str, Any] | None:
    """Return the token usage in an SDK's message, or None.

    The `usage` field is removed from `message`, unless usage belongs to the SDK's own message
    format, as with Anthropic and LangChain. Raises `InvalidInputError`.
    """
    fields = message_fields(message)
    if isinstance(usage := fields.get("usage_metadata"), dict):
        response = object_or_empty(fields.get("response_metadata"))
        model = response.get("model_name") or response.get("model") or response.get("model_id")
        is_native = "prompt_eval_count" in response  # of Ollama's own API
        fingerprint = OLLAMA_FINGERPRINT if is_native else response.get("system_fingerprint")
        usage = {"model": model, "system_fingerprint": fingerprint, **usage}
    is_anthropic = "stop_reason" in message
    given = message.get("usage") if is_anthropic else message.pop("usage", None)
    if not isinstance(given, dict | None):
        raise InvalidInputError(f"{field}.usage must be an object.", field=f"{field}.usage")
    return given or (usage if isinstance(usage, dict) else None)


def parse_usage(
    usage: Mapping[str, Any], metadata: Mapping[str, Any], field: str
) -> TokenUsage | None:
    """Convert a provider's usage object to a `TokenUsage`. Raises `InvalidInputError` for an
    implausibly large count.

    Returns None if it has no count that we recognise. That is not an error, because a provider may
    report usage in its own way.
    """
    counts = read_usage(usage)
    if not any(counts):
        return None
    if max(counts) > COUNT_MAX:
        raise InvalidInputError(
            f"{field}.usage has a count above {COUNT_MAX:,} tokens.", field=f"{field}.usage"
        )
    names = usage.get("model"), metadata.get("model")
    model = next((name for name in names if isinstance(name, str) and name), "")
    return TokenUsage(model[:MODEL_CHARACTERS_MAX], *counts)
