"""Takes the files out of a request with messages, and resolves its references.

    upload = await read_upload(request, context_id)
    body = decode(upload.json)                       # It has stubs instead of files.
    message = upload.read_message(body.message, ...)
    async with service.files.upload(context_id, upload.contents): ...

Base64 is decoded in slices, and joined, hashed and measured in a thread, so that other requests do
not wait. Base64 that a model would read as text is put back, and has the limits of text.
"""

import secrets
from collections.abc import Iterable
from hashlib import sha256
from typing import Any

import msgspec
from aiohttp import web

from context_node.admission.scheduler import in_thread, next_slice
from context_node.contexts.api.errors import FileNotFound, TooLarge, Unprocessable
from context_node.contexts.api.requests import NewMessage
from context_node.formats import FormatError
from context_node.http.environment import ENVIRONMENT
from context_node.http.handlers.new_messages import read_message
from context_node.http.limits import HttpLimits
from context_node.http.requests import read_append_body
from context_node.http.schema import json_body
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
from context_node.service.service import Service
from context_node.tokens.files import measure_content

REFERENCED_FILES_MAX = 4
"""The references of one request may stand for this many times `file_bytes_max`."""

_ANY = msgspec.json.Decoder()
_encode = msgspec.json.Encoder().encode


class Upload:
    """The body of a request, with a stub in place of each file."""

    __slots__ = ("_found", "_is_replacement", "_key", "_text_bytes", "contents", "json")

    def __init__(self, json: bytes, is_replacement: bool) -> None:
        self.json = json
        self.contents: dict[bytes, bytes] = {}
        """By digest, the files of the messages that were read."""
        self._is_replacement = is_replacement
        self._found: dict[bytes, bytes] = {}
        self._key = ""
        self._text_bytes = 0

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
        self.json = _encode(body)

    def with_contents(self, json: bytes) -> bytes:
        """JSON with messages of this upload as a client gets it, although nothing was stored."""
        return self._with_contents(without_keys(json, {self._key}), set(self._found))

    def _add(self, pieces: list[bytes], beginning: str, spelling: Spelling) -> Stub:
        content = b"".join(pieces)
        digest = sha256(content).digest()
        self._found[digest] = content
        self._key = self._key or secrets.token_hex(KEY_CHARS // 2)
        return Stub(beginning, self._key, digest, len(content), spelling, measure_content(content))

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


async def read_upload(
    request: web.Request, context_id: str | None, is_replacement: bool = False
) -> Upload:
    """Read the body of an append, or of a replacement. Without a context, references stay as they
    are. Raises an `ApiError`."""
    environment = request.app[ENVIRONMENT]
    limits = environment.limits
    upload = Upload(await read_append_body(request, limits), is_replacement)
    if len(upload.json) > min(MEDIA_CHARS_MIN, limits.batch_bytes_max):
        await upload.take_files(limits)
    if context_id is not None and b"/files" in upload.json and b"/v1" in upload.json:
        await upload.resolve_references(environment.service, context_id, limits)
    return upload


def _references(json: bytes, depth_max: int) -> tuple[Any, list[tuple[Member, bytes]]]:
    body, _ = json_body.decode_repaired(json, _ANY, depth_max)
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
