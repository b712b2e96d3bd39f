"""What the middlewares store in a request, and functions that read its path, headers and body.

Invariant: a body is never read beyond its limit.
"""

import re
from typing import TypeVar
from urllib.parse import unquote

import msgspec
from aiohttp import HttpVersion11, web
from aiohttp.http_exceptions import HttpProcessingError

from context_node.admission.scheduler import grow_body, hold_body, in_thread, take_turn
from context_node.admission.storage_limits import Reserve
from context_node.contexts.api.errors import InvalidRequest, TooLarge
from context_node.contexts.shard.audit import Actor, Cause
from context_node.http.compression import REQUEST_CODINGS, decompress
from context_node.http.environment import ENVIRONMENT
from context_node.http.limits import MIB, HttpLimits
from context_node.http.responses import ExpectationFailed, UnsupportedMediaType
from context_node.http.schema.fields import SEQ_MAX
from context_node.http.schema.queries import parse_query
from context_node.http.tickets import Ticket
from context_node.security.key_format import Identity

REQUEST_ID = web.RequestKey("request_id", str)
IDENTITY = web.RequestKey("identity", Identity)
"""The sender. It has the scope that the route needs."""
TICKET = web.RequestKey("ticket", Ticket)
"""Only present if a stream ticket replaced the key."""
RESERVE: web.RequestKey[Reserve] = web.RequestKey("reserve")
"""Only present for a write with a storage limit."""

KEY_CHARACTERS_MAX = 256
_KEY = re.compile(r"[!-~]{1,256}\Z")
_ID = re.compile(r"[A-Za-z0-9._:~@-]+\Z")

Q = TypeVar("Q", bound=msgspec.Struct)


def read_query(request: web.Request, query_type: type[Q]) -> Q:
    """The query string as `query_type`. Raises `InvalidRequest`."""
    return parse_query(request.rel_url.raw_query_string, query_type)


def read_actor(request: web.Request, cause: Cause = "request") -> Actor:
    """The sender, for audit events."""
    identity = request[IDENTITY]
    return Actor(identity.key_id, identity.name, identity.prefix, request[REQUEST_ID], cause)


def read_context_id(request: web.Request) -> str:
    """The context id in the path. Raises `InvalidRequest`."""
    return valid_id(request.match_info["id"], request.app[ENVIRONMENT].limits.id_bytes_max)


def read_seq(request: web.Request) -> int:
    """The seq in the path. Raises `InvalidRequest`."""
    text = request.match_info["seq"]
    if not (text.isascii() and text.isdigit() and len(text) <= 16 and 1 <= int(text) <= SEQ_MAX):
        raise InvalidRequest("The seq in the path must be a positive integer.", field="seq")
    return int(text)


def read_message_id(request: web.Request, position: int = -1) -> str:
    """The message id in the segment of the path at this position. Raises `InvalidRequest`."""
    try:
        # The router leaves invalid UTF-8 percent-encoded.
        return unquote(request.rel_url.raw_parts[position], errors="strict")
    except UnicodeError:
        raise InvalidRequest("The message id in the path is not valid UTF-8.", field="id") from None


def valid_id(given: str, bytes_max: int, what: str = "context id") -> str:
    """`given`, or an `InvalidRequest` for an invalid id."""
    if len(given) > bytes_max:
        raise InvalidRequest(
            f"A {what} may have at most {bytes_max} bytes; this one has {len(given)}.",
            field="id",
            bytes_max=bytes_max,
        )
    if not _ID.match(given):
        raise InvalidRequest(
            f"A {what} needs at least one character, and only A-Z a-z 0-9 . _ : ~ @ - are allowed.",
            field="id",
        )
    if given == "." or given == "..":
        # URL libraries resolve these segments before sending, so such a context would be
        # unreachable.
        raise InvalidRequest(
            f"A {what} cannot be . or .. because they have a special meaning in URLs.", field="id"
        )
    return given


def read_idempotency_key(request: web.Request) -> str | None:
    """The idempotency key, or None. Raises `InvalidRequest` unless it has 1 to 256 visible ASCII
    characters."""
    headers = request.headers
    key = headers.get("Idempotency-Key")
    if key is None:
        return None
    if not _KEY.match(key):
        raise InvalidRequest(
            f"Idempotency-Key must have 1 to {KEY_CHARACTERS_MAX} visible ASCII characters.",
            field="Idempotency-Key",
        )
    if len(headers.getall("Idempotency-Key")) > 1:
        raise InvalidRequest("Idempotency-Key is given twice.", field="Idempotency-Key")
    return key


def check_content_type(request: web.Request, accepted: tuple[str, ...]) -> str:
    """The body's content type; the first of `accepted` if the header is missing. Raises
    `UnsupportedMediaType`."""
    given = request.headers.get("Content-Type")
    if given is None or given == accepted[0]:
        return accepted[0]
    media_type, _, parameters = given.partition(";")
    media_type = media_type.strip().lower()
    charset = parameters.strip().lower().replace(" ", "").replace('"', "")
    if media_type not in accepted or (
        charset.startswith("charset=") and charset not in ("charset=utf-8", "charset=utf8")
    ):
        raise UnsupportedMediaType(
            f"Send the body as {' or '.join(accepted)} in UTF-8.",
            given=given[:100],
            accepted=list(accepted),
        )
    return media_type


async def read_body(request: web.Request, bytes_max: int) -> bytes:
    """Read and decompress the whole body.

    Raises `TooLarge` as soon as the body exceeds `bytes_max`, as sent or decompressed;
    `UnsupportedMediaType` for an unknown content coding; `InvalidRequest` if the body is incomplete
    or cannot be decompressed."""
    headers = request.headers
    if int(headers.get("Content-Length", 0)) > bytes_max:
        raise _too_large(bytes_max)
    coding = _coding(headers["Content-Encoding"]) if "Content-Encoding" in headers else ""
    if "Expect" in headers:
        _send_continue(request)
    content = request.content
    has_arrived = content.is_eof()
    try:
        data = content.read_nowait() if has_arrived else await _read_chunks(request, bytes_max)
    except (HttpProcessingError, web.RequestPayloadError, ConnectionError) as error:
        why = type(error).__name__
        raise InvalidRequest("The body is incomplete; retry.", field="body", why=why) from None
    if coding and data and len(data) <= bytes_max:
        try:
            data = await decompress(coding, data, bytes_max)
        except ValueError as error:
            text = f"The body is not valid {coding}; correct it, or send it uncompressed."
            raise InvalidRequest(text, field="body", why=str(error)) from None
    if len(data) > bytes_max:
        raise _too_large(bytes_max)
    request.app[ENVIRONMENT].metrics.bytes_in += len(data)
    if coding or not has_arrived:
        (grow_body if coding else hold_body)(len(data))
        if (reserve := request.get(RESERVE)) is not None:
            await reserve(len(data))
        await take_turn()
    return data


async def read_append_body(request: web.Request, limits: HttpLimits) -> bytes:
    """`read_body` for messages that may have files."""
    try:
        return await read_body(request, limits.append_bytes_max)
    except TooLarge as error:
        raise TooLarge(
            f"The body exceeds {limits.append_bytes_max} bytes. Its files may have"
            f" {limits.file_bytes_max} bytes together; split the request, or raise the setting"
            " file_bytes_max.",
            **error.details,
        ) from None


async def _read_chunks(request: web.Request, bytes_max: int) -> bytes:
    """A body that is still arriving, up to the first chunk that exceeds `bytes_max`. Each
    MiB renews the timeout of the request, so that a large file may come over a slow network."""
    chunks, size = [], 0
    while size <= bytes_max and (chunk := await request.content.readany()):
        chunks.append(chunk)
        if (size + len(chunk)) // MIB > size // MIB:
            request.app[ENVIRONMENT].deadlines.renew()
            if request.content_length is None:
                grow_body(size + len(chunk))
        size += len(chunk)
    # A thread copies a large body without the interpreter's lock.
    return await in_thread(b"".join, chunks) if size > MIB else b"".join(chunks)


def _coding(given: str) -> str:
    """The body's content coding, "" for none. Raises `UnsupportedMediaType`."""
    coding = given.strip().lower()
    if coding in ("", "identity"):
        return ""
    if coding not in REQUEST_CODINGS:
        known = ", ".join(REQUEST_CODINGS)
        text = f"This Content-Encoding is not supported; use {known}, or none."
        raise UnsupportedMediaType(text, given=given[:100], accepted=list(REQUEST_CODINGS))
    return coding


def _send_continue(request: web.Request) -> None:
    """Respond to `Expect: 100-continue` only when the body is needed, so that a request that is
    rejected by its headers never sends one."""
    if request.headers["Expect"].lower() != "100-continue":
        raise ExpectationFailed("Only Expect: 100-continue is supported; omit the header.")
    if request.version >= HttpVersion11 and request.transport is not None:
        request.transport.write(b"HTTP/1.1 100 Continue\r\n\r\n")


def _too_large(bytes_max: int) -> TooLarge:
    return TooLarge(
        f"The body exceeds {bytes_max} bytes; split the request.",
        field="body",
        bytes_max=bytes_max,
    )
