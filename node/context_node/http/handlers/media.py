"""Sends messages in a client's format, with their files (`media=inline`) or with references.

Every response with stored messages passes through here, because stubs and their keys must not reach
a client (`file_stubs`). `keys` are those of the stored messages that a JSON was made of.
"""

import logging
from bisect import bisect_right
from collections.abc import AsyncIterator, Collection, Iterable, Sequence
from dataclasses import replace
from itertools import accumulate

import msgspec
from aiohttp import web
from msgspec import UNSET

from context_node import formats
from context_node.admission.scheduler import in_thread
from context_node.contexts.api.errors import ApiError
from context_node.contexts.api.views import Page, TrialResult, WindowChange
from context_node.http.calls import Call, pre_encoded
from context_node.messages.file_members import for_clients
from context_node.messages.file_stubs import SIGN, file_keys, inline_bytes, may_have_files
from context_node.service.service import Service
from context_node.service.streams.subscriptions import shown

logger = logging.getLogger("contextstore.http")

PAGE_FILE_BYTES_MAX = 64 << 20
"""Size of inline base64 at which a page ends early. A page has at least one message."""

THREAD_ABOVE_BYTES = 64 << 10


class _Window(msgspec.Struct):
    messages: list[msgspec.Raw]


class _Numbered(msgspec.Struct):
    seq: int


_numbered = msgspec.json.Decoder(_Numbered).decode
_window = msgspec.json.Decoder(_Window).decode


def window_keys(preview: WindowChange | TrialResult) -> set[str]:
    """The keys of the messages of a preview's window, which is in the format `parts`."""
    if preview.window is UNSET or not may_have_files(preview.window):
        return set()
    return file_keys(map(bytes, _window(preview.window).messages))


def with_window(preview: WindowChange | TrialResult) -> WindowChange | TrialResult:
    """A preview that is ready to be encoded: the bytes of its window are marked as JSON."""
    window = preview.window and pre_encoded(preview.window)
    return msgspec.structs.replace(preview, window=window)


async def metadata_keys(service: Service, context_id: str, json: bytes) -> set[str]:
    """The keys for `{"seq", "metadata"}`: a framework may keep a file in a message's metadata."""
    if SIGN.encode() not in json:
        return set()
    page = await service.reads.page(context_id, _numbered(json).seq, 1, False, None, True)
    return file_keys(page.messages)


def with_fitting_files(page: Page, keys: Collection[str], is_from_end: bool) -> Page:
    """The page with as many of the first or the last messages as `PAGE_FILE_BYTES_MAX` allows."""
    messages = page.messages
    ordered = messages[::-1] if is_from_end else messages
    sizes = list(accumulate(inline_bytes(body, keys) for body in ordered))
    count = max(1, bisect_right(sizes, PAGE_FILE_BYTES_MAX))
    if count >= len(messages):
        return page
    seqs = [_numbered(body).seq for body in ordered]
    last, kept = seqs[count - 1], set(seqs[:count])
    return replace(
        page,
        messages=messages[-count:] if is_from_end else messages[:count],
        previous=last if seqs[count] < last else page.previous,
        next=last if seqs[count] > last else page.next,
        siblings={seq: each for seq, each in page.siblings.items() if seq in kept},
    )


async def media_response(
    call: Call, context_id: str, json: bytes, keys: Collection[str], media: str = "inline"
) -> web.Response:
    """A response with this JSON."""
    if keys:
        json = await _for_clients(json, keys, context_id, media)
        if inline_bytes(json, keys):
            return await inline_response(call, [(context_id, json)], keys)
    return call.respond(json)


async def window_with_files(
    call: Call, context_id: str, pieces: Sequence[bytes], keys: Collection[str]
) -> web.Response:
    """As `Call.respond_in_pieces`, for a window that may have stubs with these keys. A patch often
    has none. Raises as `inline_response`."""
    if not any(inline_bytes(piece, keys) for piece in pieces):
        return call.respond_in_pieces(pieces)
    return await inline_response(call, [(context_id, piece) for piece in pieces], keys)


async def inline_response(
    call: Call, pieces: Iterable[tuple[str, bytes]], keys: Collection[str]
) -> web.Response:
    """A response with JSON that has stubs, but no keys. Raises as `Service.inline_files`."""
    return call.respond(_sent(call, await call.service.files.inline_files(pieces, keys)))


async def with_media(
    service: Service, context_id: str, json: bytes, keys: Collection[str], media: str
) -> AsyncIterator[bytes]:
    """One JSON value as a client gets it, in pieces. Raises as `Service.inline_files`."""
    json = await _for_clients(json, keys, context_id, media)
    return await service.files.inline_files([(context_id, json)], keys)


async def exported(
    service: Service, context_id: str, has_all: bool, format: str, media: str
) -> AsyncIterator[bytes]:
    """The chunks of `Service.export` as a client gets them. A piece may end within a line."""
    async for chunk in service.reads.export(context_id, has_all):
        if format == "parts" and not may_have_files(chunk):
            yield chunk
            continue
        lines = chunk.splitlines()
        keys = file_keys(lines)
        if format != "parts":
            lines = await in_thread(_history_as, lines, format)
        if keys and media == "reference":
            lines = await in_thread(list, (for_clients(line, keys, context_id) for line in lines))
        chunk = b"".join([line + b"\n" for line in lines])
        async for piece in await with_media(service, context_id, chunk, keys, "inline"):
            yield piece


def message_as(message: bytes, format: str) -> bytes:
    """The JSON of one stored message in another format: `{"seq", "messages"}`, with
    `revision` if the message has grown."""
    return msgspec.json.encode(shown(message, format))


def _history_as(messages: Sequence[bytes], format: str) -> list[bytes]:
    """The JSON of each message in another format. One message may become several."""
    stored = msgspec.json.decode(b"[%b]" % b",".join(messages))
    return [msgspec.json.encode(message) for message in formats.write_history(stored, format)]


async def _for_clients(json: bytes, keys: Collection[str], context_id: str, media: str) -> bytes:
    references_to = context_id if media == "reference" else None
    if len(json) > THREAD_ABOVE_BYTES:
        return await in_thread(for_clients, json, keys, references_to)
    return for_clients(json, keys, references_to)


async def _sent(call: Call, body: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
    try:
        async for piece in body:
            call.environment.metrics.bytes_out += len(piece)
            if piece:
                yield piece
    except ApiError as error:
        logger.warning(
            "a response ended early, because a file could not be read",
            extra={"event": "file_read_failed", "reason": error.message},
        )
        call.abort()
        raise ConnectionResetError from None
