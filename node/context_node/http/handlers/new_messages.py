"""Reads the messages of a request, in the store's own shape or in that of any SDK. Those that reach
the service respect every limit.

    upload = await read_upload(call, context_id)
    body = decode(upload.json)                       # It has stubs instead of files.
    messages = await upload.read_messages(body.messages, ...)
    async with service.files.upload(context_id, upload.contents): ...

A message means the same alone and in a batch: what is stored depends on it and the format only.
"""

import secrets
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from hashlib import sha256
from typing import Any, Literal

import msgspec

from context_node import formats
from context_node.admission.scheduler import in_slices, in_thread, next_slice
from context_node.config.settings import HttpLimits
from context_node.contexts.api.errors import FileNotFound, InvalidRequest, TooLarge, Unprocessable
from context_node.contexts.api.fields import Tokens
from context_node.contexts.api.requests import NewMessage
from context_node.contexts.api.usage import COUNT_MAX, MODEL_CHARACTERS_MAX, TokenUsage
from context_node.formats.turns import message_members
from context_node.formats.usage import read_counts
from context_node.http.calls import Call, check_content_type, read_body
from context_node.http.routing import JSON
from context_node.http.schema import parsing
from context_node.http.schema.bodies import MessageBody
from context_node.messages.file_members import Member, find_references, put_stub, read_as_text
from context_node.messages.file_stubs import (
    BEGINNING_CHARS,
    KEY_CHARS,
    STUB_CHARS,
    Spelling,
    Stub,
    find_stubs,
    split_at_stubs,
    without_keys,
    written,
)
from context_node.messages.inline_files import MEDIA_CHARS_MIN, find_files
from context_node.messages.parts import check_part
from context_node.messages.shapes import FormatError, object_or_empty
from context_node.service.service import Service
from context_node.tokens.counting import count_text_file
from context_node.tokens.media import measure_content

ROLES = frozenset({"user", "assistant", "system", "developer", "tool"})
ROLE_CHARACTERS = frozenset("abcdefghijklmnopqrstuvwxyz_")

REFERENCED_FILES_MAX = 4
"""The references of one request may stand for this many times `file_bytes_max`."""

Reader = Callable[[msgspec.Raw, str | None, str, int, HttpLimits], NewMessage]
"""`read_message`, or that of an upload."""


class TextMessage(msgspec.Struct, frozen=True, forbid_unknown_fields=True, gc=False):
    """The message that most apps send. It means the same in all formats."""

    role: Literal["user", "assistant", "system"]
    content: str


class _Options(msgspec.Struct, frozen=True):
    """The members that every message may have, whatever its format."""

    token_count: Tokens | None = None
    pinned: bool | None = None
    open: bool | None = None


_TEXT = msgspec.json.Decoder(TextMessage)
_OWN = msgspec.json.Decoder(MessageBody)
_ANY = msgspec.json.Decoder()
_PLAIN = frozenset({"role", "content", "id", "metadata"})
_SPEAKERS = frozenset({"user", "assistant", "system"})


async def read_upload(call: Call, context_id: str | None, is_replacement: bool = False) -> "Upload":
    """Read the body of an append, or of a replacement. Without a context, references stay as they
    are. Raises an `ApiError`."""
    limits = call.limits
    check_content_type(call.request, (JSON,))
    try:
        upload = Upload(await read_body(call.request, limits.append_bytes_max), is_replacement)
    except TooLarge as error:
        raise TooLarge(
            f"The body exceeds {limits.append_bytes_max} bytes. Its files may have"
            f" {limits.file_bytes_max} bytes together; split the request, or raise the setting"
            " file_bytes_max.",
            **error.details,
        ) from None
    if len(upload.json) > min(MEDIA_CHARS_MIN, limits.batch_bytes_max):
        await upload.take_files(limits)
    if context_id is not None and b"/files" in upload.json and b"/v1" in upload.json:
        await upload.resolve_references(call.service, context_id, limits)
    return upload


class Upload:
    """The body of a request, with a stub in place of each file.

    Base64 is decoded in slices, and joined, hashed and measured in a thread, so that other requests
    do not wait. Base64 that a model would read as text is put back, and has the limits of text."""

    __slots__ = ("_found", "_is_replacement", "_key", "_text_bytes", "contents", "json")

    def __init__(self, json: bytes, is_replacement: bool) -> None:
        self.json = json
        self.contents: dict[bytes, bytes] = {}
        """By digest, the files of the messages that were read."""
        self._is_replacement = is_replacement
        self._found: dict[bytes, bytes] = {}
        self._key = ""
        self._text_bytes = 0

    async def read_messages(
        self, bodies: Sequence[msgspec.Raw], format: str | None, field: str, limits: HttpLimits
    ) -> list[NewMessage]:
        """As `new_messages`, for messages of `json`, in slices."""
        size = len(self.json)
        return await in_slices(new_messages(bodies, format, field, size, limits, self.read_message))

    def read_message(
        self, data: msgspec.Raw, format: str | None, field: str, body_bytes: int, limits: HttpLimits
    ) -> NewMessage:
        """As the function of this name, for a message of `json`."""
        message = read_message(data, format, field, body_bytes, limits)
        if not self._found or not (stubs := self._stubs(json := bytes(data))):
            return message
        inline, text_files = read_as_text(
            {"seq": None, "role": message.role, "parts": message.parts}
        )
        # Only their content gives an exact count, and a summary holds no files of its own.
        wanted = inline | ({stub.digest for stub in stubs} if self._is_replacement else text_files)
        if _size_with(json, stubs, wanted) <= limits.message_bytes_max:
            inline = wanted
        if any(stub.digest in inline for stub in stubs):
            self._check_text(_size_with(json, stubs, inline), field, limits)
            json = self._with_contents(json, inline)
            message = read_message(msgspec.Raw(json), format, field, len(json), limits)
        files = {stub.digest for stub in stubs} - inline
        self.contents.update({digest: self._found[digest] for digest in files})
        return msgspec.structs.replace(message, file_key=self._key) if files else message

    async def take_files(self, limits: HttpLimits) -> None:
        """Replace the files in `json` by stubs. Raises `TooLarge`."""
        data, end = memoryview(self.json), 0
        pieces: list[bytes | memoryview] = []
        for file in find_files(self.json, limits.batch_bytes_max):
            if file is not None:
                _check_file(sum(map(len, file.content)), limits)
                stub = await in_thread(self._add, file.content, file.beginning, file.spelling)
                pieces += [data[end : file.start], stub.text.encode()]
                end = file.end
            await next_slice()
        pieces.append(data[end:])
        _check_rest(sum(map(len, pieces)), limits)
        if end:
            self.json = b"".join(pieces)

    async def resolve_references(
        self, service: Service, context_id: str, limits: HttpLimits
    ) -> None:
        """Replace the references in `json` by stubs. Raises an `ApiError`."""
        body, references = await in_thread(_references, self.json, limits.json_depth_max)
        if not references:
            return
        digests = list({digest for _, digest in references})
        held = {file.digest: file for file in await service.files.find_files(context_id, digests)}
        if missing := [digest for digest in digests if digest not in held]:
            raise _unknown_file(missing[0])
        size = sum(held[digest].size_bytes for _, digest in references)
        if size > (most := REFERENCED_FILES_MAX * limits.file_bytes_max):
            raise TooLarge(
                f"The references stand for {size} bytes, and may for {most}; split the request, or"
                " raise the setting file_bytes_max.",
                field="body",
                bytes_max=most,
            )
        stubs = {}
        for digest in digests:
            try:
                content = [piece async for piece in service.files.file_pieces(context_id, digest)]
            except FileNotFound:
                raise _unknown_file(digest) from None
            beginning = next(written(content, Spelling()))[:BEGINNING_CHARS].decode()
            stubs[digest] = await in_thread(self._add, content, beginning, Spelling())
        for member, digest in references:
            put_stub(member, stubs[digest], held[digest].media_type)
        self.json = msgspec.json.encode(body)

    def with_contents(self, json: bytes) -> bytes:
        """JSON with messages of this upload as a client gets it, although nothing was stored."""
        return self._with_contents(without_keys(json, {self._key}), set(self._found))

    def _add(self, pieces: list[bytes], beginning: str, spelling: Spelling) -> Stub:
        content = b"".join(pieces)
        digest = sha256(content).digest()
        self._found[digest] = content
        self._key = self._key or secrets.token_hex(KEY_CHARS // 2)
        measures = measure_content(content, count_text_file)
        return Stub(beginning, self._key, digest, len(content), spelling, measures)

    def _stubs(self, json: bytes) -> list[Stub]:
        return [stub for _, stub in find_stubs(json, {self._key})]

    def _with_contents(self, json: bytes, digests: set[bytes]) -> bytes:
        pieces: list[bytes] = []
        for piece in split_at_stubs(json, {self._key}):
            if isinstance(piece, bytes):
                pieces.append(piece)
            elif piece.digest in digests:
                pieces += written([self._found[piece.digest]], piece.spelling)
            else:
                pieces.append(piece.text.encode())
        return b"".join(pieces)

    def _check_text(self, size: int, field: str, limits: HttpLimits) -> None:
        if size > 2 * limits.message_bytes_max:  # `read_message` knows the exact size.
            raise TooLarge(
                f"{field} has {size} bytes; a message may have at most {limits.message_bytes_max}"
                " without its files. Base64 in a text, in the arguments of a call, or without a"
                " media type in a result is text; send it as a file or an image part.",
                field=field,
            )
        self._text_bytes += size
        _check_rest(self._text_bytes, limits)


def _references(json: bytes, depth_max: int) -> tuple[Any, list[tuple[Member, bytes]]]:
    body, _ = parsing.decode_repaired(json, _ANY, depth_max)
    try:
        return body, find_references(body)
    except FormatError as error:
        raise Unprocessable(str(error), field="body") from None


def _size_with(json: bytes, stubs: Iterable[Stub], digests: set[bytes]) -> int:
    """The size of a message in which these files are inline."""
    more = (stub.base64_chars - STUB_CHARS for stub in stubs if stub.digest in digests)
    return len(json) + sum(more)


def _check_file(size: int, limits: HttpLimits) -> None:
    if size > limits.file_bytes_max:
        raise TooLarge(
            f"A file has {size} bytes, and may have {limits.file_bytes_max}; send a smaller one, or"
            " raise the setting file_bytes_max.",
            field="body",
            bytes_max=limits.file_bytes_max,
        )


def _check_rest(size: int, limits: HttpLimits) -> None:
    if size > limits.batch_bytes_max:
        raise TooLarge(
            f"The body exceeds {limits.batch_bytes_max} bytes without its files; split it.",
            field="body",
            bytes_max=limits.batch_bytes_max,
        )


def _unknown_file(digest: bytes) -> Unprocessable:
    return Unprocessable(
        "A reference names a file that no message of this context has; send its content.",
        field="body",
        sha256=digest.hex(),
    )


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
    given = parsing.decode_inside(data, _ANY, field)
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
                raise parsing.invalid_value(problem, field)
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
        raise parsing.invalid_value(str(error), field) from None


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


def take_usage(message: dict[str, Any], field: str) -> dict[str, Any] | None:
    """The usage of an SDK's message. It is taken out of the message, unless the SDK itself has it
    there: Anthropic's and LangChain's do. Raises `InvalidRequest`."""
    members = message_members(message)
    if isinstance(usage := members.get("usage_metadata"), dict):
        response = object_or_empty(members.get("response_metadata"))
        model = response.get("model_name") or response.get("model") or response.get("model_id")
        usage = {"model": model, **usage}
    is_own = "stop_reason" in message
    given = message.get("usage") if is_own else message.pop("usage", None)
    if not isinstance(given, dict | None):
        raise InvalidRequest(f"{field}.usage must be an object.", field=f"{field}.usage")
    return given or (usage if isinstance(usage, dict) else None)


def parse_usage(
    usage: Mapping[str, Any], metadata: Mapping[str, Any], field: str
) -> TokenUsage | None:
    """The usage of a message; None if it has no count that is known. An answer is not refused for
    that: its provider may count in a way of its own. Raises `InvalidRequest`."""
    counts = read_counts(usage)
    if not any(counts):
        return None
    if max(counts) > COUNT_MAX:
        raise InvalidRequest(
            f"{field}.usage has a count above {COUNT_MAX:,} tokens.", field=f"{field}.usage"
        )
    names = usage.get("model"), metadata.get("model")
    model = next((name for name in names if isinstance(name, str) and name), "")
    return TokenUsage(model[:MODEL_CHARACTERS_MAX], *counts)
