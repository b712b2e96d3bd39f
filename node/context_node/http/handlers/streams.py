"""Streams a context's events, such as new messages, over WebSocket or Server-Sent Events.

A stream fetches events only when the node has memory to spare, and writes large ones in chunks. A
client that stops reading is disconnected after `stream_write_timeout_s`. Where possible, the client
is told why its stream ended.

The task of an idle stream sleeps until its context changes. Heartbeats, and the text of an answer
that is being written, go to the socket without waking it.
"""

import asyncio
import logging
import math
import struct
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Mapping
from contextlib import aclosing, suppress
from dataclasses import replace
from functools import partial
from typing import Protocol

import msgspec
from aiohttp import WSCloseCode, WSMsgType, web

from context_node.admission.streams import StreamMemory
from context_node.http.auth import chosen_protocols
from context_node.http.calls import TICKET, Call
from context_node.http.environment import Slot, WatchedConnection
from context_node.http.handlers.audiences import Reader, ReaderEvents
from context_node.http.handlers.media import json_for_clients, message_as, metadata_keys
from context_node.http.heartbeats import Heartbeats
from context_node.http.responses import InternalError
from context_node.http.routing import CONTEXT, EVENTS, PATH, READ, Routes
from context_node.http.schema.queries import StreamQuery
from context_node.http.schema.responses import TicketResponse
from context_node.http.tickets import EventIds, seq_in
from context_node.service.streams.streams import FrameSource
from context_node.service.streams.subscriptions import BYTES_PER_PULL, Take
from context_node.state.api.context_keys import ContextKey
from context_node.state.api.errors import ApiError, ContextNotFound, InvalidRequest
from context_node.state.api.views import Frame
from context_windows.messages.file_stubs import file_keys, inline_bytes
from context_windows.preparation.fields import SEQ_MAX

logger = logging.getLogger("contextstore.http")
routes = Routes("Streams")

SSE_HEADERS = {
    "Content-Type": EVENTS,
    "Cache-Control": "no-store, no-transform",  # A proxy would hold events back to compress them.
    "X-Accel-Buffering": "no",  # nginx would hold them back in its buffer.
}
COMPLETE = "complete"
"""The `event` of a frame with one or more events for a page, which have no files to fill in."""
CONNECTION_CLOSED = "the connection is closed"
TICKET_CHECK_BEATS = 4
"""An idle stream checks its ticket at least once in this many heartbeats."""
CLIENT_MESSAGE_BYTES_MAX = 4096
CLOSE_TIMEOUT_S = 2.0
PIECE_BYTES = 64 << 10
"""A stream event of at least this size is written to the socket in several chunks."""
UNBLOCKED_BYTES = 8 << 10
"""A transport never makes its writer wait while it has buffered less than this."""
COPIES = 3
"""The factor by which to multiply a message's size to estimate the memory for streaming it. The
message is held three times: as stored, in the client's format, and as chunks."""

Send = Callable[[bytes, bool], Awaitable[None]]
"""The type of `send(chunk, is_last)`, which writes one chunk of an event to a streaming client. It
waits while the socket's buffer is full. `is_last` is true for the event's final chunk."""
Envelope = Callable[[Frame | None], tuple[bytes, bytes]]
"""A function that returns the WebSocket or SSE framing for a stream event: the bytes to write
before and after its data. Pass None to get a heartbeat."""


class EventSource(Protocol):
    """Supplies the events of one stream."""

    async def next(self, send_now: Take) -> Frame | None:
        """Wait for the next event. Returns None to be called again, and raises `StreamEnd`. While
        it waits, it may write events with `Outlet.send_now`."""

    def data(self, frame: Frame) -> AsyncGenerator[bytes]:
        """Yield an event's payload in chunks."""


class StreamEnd(Exception):
    """A stream has no more events. The argument is the reason."""


@routes.add(
    "GET",
    CONTEXT + "/stream",
    READ,
    PATH,
    statuses=(200, 101),
    errors=(404, 409),
    content_type=EVENTS,
    is_stream=True,
    is_waiting=True,
    role="visitor",
)
async def stream_context(call: Call, context_id: str, query: StreamQuery) -> web.StreamResponse:
    """Follow a context's changes live.

    The stream first sends the stored messages after the seq `cursor`, and then each change as it
    happens. Open it as a WebSocket, or send `Accept: text/event-stream` for Server-Sent Events.

    The event types are message, delta, metadata, branch, turn, context, context_metadata,
    compaction, erased, tombstoned, purged, gap, heartbeat and closing. If you choose a `format`,
    each message event has the data `{seq, messages}`.

    A browser can authenticate with the WebSocket subprotocols `contextstore.v1` and
    `contextstore.bearer.KEY`, or with a token from `POST /v1/contexts/{id}/stream-ticket`.
    """
    request = call.request
    cursor = _cursor(request, query)
    is_websocket = request.headers.get("Upgrade", "").lower() == "websocket"
    if not is_websocket and EVENTS not in request.headers.get("Accept", ""):
        raise InvalidRequest(
            "Open a WebSocket, or request Server-Sent Events with `Accept: text/event-stream`.",
            field="Accept",
        )
    if request.get(TICKET) is not None:  # A ticket is for a browser.
        call.role = call.role or "owner"
    if call.role == "visitor" and query.format != "parts":
        raise InvalidRequest("A visitor's stream has the format parts.", field="format")
    with call.environment.streams.slot(call.identity, request.get(TICKET)) as slot:
        source = Source(call, call.context_key, query, slot.memory)
        await source.open(cursor, needs_patches=True)
        try:
            if is_websocket:
                return await _follow_by_websocket(call, slot, source)
            renew = None if request.get(TICKET) is None else source.renewed_ticket
            ids = EventIds(renew, seq_in(request.headers.get("Last-Event-ID", "")))
            opening = b": stream of contextstore\n\n"
            envelope, heartbeats = partial(sse_envelope, ids), call.environment.streams.heartbeats
            return await send_events(call, slot, source, envelope, opening, heartbeats)
        finally:
            source.close()


@routes.add("POST", CONTEXT + "/stream-ticket", READ, PATH, statuses=(201,), errors=(404,))
async def create_stream_ticket(call: Call, context_id: str) -> TicketResponse:
    """Create a short-lived ticket for one stream, for clients that cannot set headers.

    A browser's `EventSource` cannot send an API key, so it sends this signed token as `?ticket=`
    instead.
    """
    try:
        key = (await call.service.reads.get_context(context_id)).key
    except ContextNotFound:
        key = ContextKey(context_id)  # The stream waits for the context.
    tickets = call.environment.tickets
    issued = tickets.issue(context_id, key.incarnation, call.identity.key_id)
    return TicketResponse(issued, tickets.ttl_s)


class Source:
    """Supplies a context's live events to one client, in the format that the client asked for.

    If the context does not exist yet, this waits for it, so that a web page can connect before the
    first message. The stream ends when the client's credentials expire.
    """

    def __init__(
        self,
        call: Call,
        key: ContextKey,
        query: StreamQuery,
        memory: StreamMemory,
        events: ReaderEvents | None = None,
    ) -> None:
        self._memory = memory
        self._pull_bytes = BYTES_PER_PULL + call.limits.message_bytes_max
        self._call, self._service = call, call.service
        self._tickets = call.environment.tickets
        self._context_id = key.id
        self._format, self._media = query.format, query.media
        self._ticket = call.request.get(TICKET)
        self._key = key
        if self._ticket is not None and self._ticket.context_key.is_bound:
            self._key = self._ticket.context_key
        self._events = events or ReaderEvents()
        self._subscription: FrameSource | None = None
        self._kept: Frame | None = None
        """Text for which the connection had no room."""

    @property
    def is_open(self) -> bool:
        """Whether the context has been found."""
        return self._subscription is not None

    @property
    def may_have_frames(self) -> bool:
        """Whether `pull` may find an event at once."""
        return self._subscription is not None and self._subscription.may_have_frames

    async def open(self, cursor: int, *, needs_patches: bool = False) -> None:
        """Subscribe to the context's events after the seq `cursor`. Does nothing if the context
        does not exist yet, and raises `ContextNotFound` if it existed but was permanently
        deleted. With `needs_patches`, it repeats the `metadata` events up to `cursor`."""
        try:
            await self._check_incarnation()
            subscription = await self._service.streams.subscribe(
                self._context_id, cursor, self._format, needs_patches=needs_patches
            )
        except ContextNotFound:
            if cursor > 0 or self._key.is_bound:
                raise  # The context has existed.
            return
        try:
            await self._check_incarnation()  # A purge may have come between the two calls.
        except BaseException:
            subscription.close()
            raise
        self._subscription = subscription

    async def next(self, send_now: Take) -> Frame | None:
        frame = await self.pull(math.inf, partial(self._send_or_keep, send_now))
        if frame is not None and frame.event == "context_metadata" and self._call.user:
            role = self._call.role
            await self._call.check_user(self._context_id, role or "visitor")
        kept, self._kept = self._kept, None
        return frame or kept

    async def pull(self, timeout_s: float, take: Take) -> Frame | None:
        """Return the next event, or None if there is none yet. `timeout_s` may be infinite.

        While this waits, an answer's new text goes straight to `take`. If that returns False, this
        returns None at once.
        """
        if self._ticket is not None:
            # A ticket ends by the wall clock, which may jump.
            longest_s = TICKET_CHECK_BEATS * self._call.limits.heartbeat_s
            timeout_s = min(timeout_s, longest_s, self._tickets.left_s(self._ticket))
        if self._subscription is None:
            await self._service.streams.wait_for_context(self._context_id, timeout_s)
            await self.open(0)
        frame = None
        if self._subscription is not None:
            frame = await self._pull(self._subscription, timeout_s, take)
        return self._checked(frame)

    async def data(self, frame: Frame) -> AsyncGenerator[bytes]:
        """Yield the JSON payload of a stream event in chunks. Messages are converted to the format
        that the client asked for, and their attached files are filled in. Raises an `ApiError` if a
        file cannot be read."""
        data, keys = frame.data, set[str]()
        if frame.event == "metadata":
            keys = await metadata_keys(self._service, self._context_id, data)
        elif frame.event == "message":
            keys = file_keys([data])
            if self._format != "parts":
                data = await asyncio.to_thread(message_as, data, self._format)
        if keys:
            data = await json_for_clients(data, keys, self._context_id, self._media)
        pieces = with_files(self._call, self._context_id, self._memory, data, keys)
        async with aclosing(pieces):
            async for piece in pieces:
                yield piece

    def close(self) -> None:
        if self._subscription is not None:
            self._subscription.close()

    def renewed_ticket(self) -> str:
        assert self._ticket is not None
        return self._tickets.renew(self._ticket)

    def _checked(self, frame: Frame | None) -> Frame | None:
        """Return an event as this client may see it. Raises an `ApiError` if its ticket ended."""
        if self._ticket is not None:
            self._tickets.check_not_ended(self._ticket)
        role = self._call.role
        return (
            self._events.filter(Reader(role, self._call.rater), frame) if frame and role else frame
        )

    def _send_or_keep(self, send_now: Take, frame: Frame) -> bool:
        self._kept = None if send_now(frame) else frame
        return self._kept is None

    def _pass_on(self, take: Take, frame: Frame) -> bool:
        shown = self._checked(frame)
        return shown is None or take(shown)

    async def _pull(self, subscription: FrameSource, timeout_s: float, take: Take) -> Frame | None:
        if not subscription.has_frames:
            subscription.release(self._memory)
            if not await subscription.wait(timeout_s, partial(self._pass_on, take)):
                return None
            if (live := subscription.next_live()) is not None:
                return live  # It is small and needs no read, so it waits for no memory and no turn.
            await self._memory.reserve(self._pull_bytes)
        with await self._memory.turn():  # Many streams may wake at once, and a replay never pauses.
            frame = await subscription.next(0)
        self._memory.hold(subscription.held_bytes + COPIES * len(frame.data if frame else b""))
        return frame

    async def _check_incarnation(self) -> None:
        """Raise `ContextNotFound` if the context that the client or its ticket means was purged,
        even if a new context has reused its id."""
        if self._ticket is None and not self._key.is_bound:
            return
        present = (await self._service.reads.get_context(self._context_id)).key
        if not self._key.matches(present):
            raise ContextNotFound("The context of this stream was purged.", id=self._context_id)
        # A ticket that was issued before the context existed is bound to the context from now on.
        self._key = present
        if self._ticket is not None:
            self._ticket = replace(self._ticket, incarnation=present.incarnation)


async def with_files(
    call: Call, context_id: str, memory: StreamMemory, data: bytes, keys: Collection[str]
) -> AsyncGenerator[bytes]:
    """Yield an event's data in chunks, with files in place of the placeholders that have one of
    these keys. Raises an `ApiError` if a file cannot be read."""
    if not (keys and inline_bytes(data, keys)):
        yield data
        return
    async with memory.sending_file():
        async for piece in call.service.files.inline_in_chunks(context_id, data, keys):
            yield piece


def _cursor(request: web.Request, query: StreamQuery) -> int:
    """Return the seq after which a stream starts. The `Last-Event-ID` header overrides the URL's
    `cursor`, because a reconnecting browser reuses its original URL."""
    last = seq_in(request.headers.get("Last-Event-ID", ""))
    if not last:
        return query.cursor
    if not (last.isascii() and last.isdigit() and len(last) <= 16 and int(last) <= SEQ_MAX):
        raise InvalidRequest("Last-Event-ID must be a seq or 0.", field="Last-Event-ID")
    return int(last)


class Outlet:
    """Writes the events of one stream to its client, between `open` and `close`. It also sends the
    heartbeats, and stops the stream when the client disconnects."""

    __slots__ = "_call", "_envelope", "_framed", "_heartbeats", "_slot", "_write", "is_truncated"

    def __init__(
        self,
        call: Call,
        slot: Slot,
        envelope: Envelope,
        write: Send,
        framed: Callable[[bytes], bytes | None],
        heartbeats: Heartbeats,
    ) -> None:
        """`framed` returns a whole event as it goes on the wire, or None if none may follow."""
        self._call, self._slot, self._heartbeats = call, slot, heartbeats
        self._envelope, self._write, self._framed = envelope, write, framed
        self.is_truncated = False
        """Whether only the beginning of an event has been written."""

    def open(self) -> None:
        self._heartbeats.postpone(self._beat)
        if self._call.is_disconnected:
            self._note_loss()
        elif isinstance(connection := self._call.request.transport, WatchedConnection):
            connection.on_lost = self._note_loss

    def close(self) -> None:
        self._heartbeats.remove(self._beat)
        if isinstance(connection := self._call.request.transport, WatchedConnection):
            connection.on_lost = None

    def send_now(self, frame: Frame) -> bool:
        """Write an event without waiting, if it is complete as it is and the connection has room
        for it. Returns whether it was written."""
        # Most events are a few words, which need no conversion, no chunks and no timeout.
        if frame.event not in ("delta", COMPLETE) or not self._has_room(len(frame.data)):
            return False
        self._write_whole(frame.data.join(self._envelope(frame)))
        self._heartbeats.postpone(self._beat)
        return True

    async def send(self, frame: Frame, pieces: AsyncGenerator[bytes]) -> None:
        """Write an event whose payload is `pieces`. A large one goes in chunks, each smaller than
        twice `PIECE_BYTES`. Raises `TimeoutError` if the client does not read."""
        unsent, ending = self._envelope(frame)
        async with aclosing(pieces):
            async for piece in pieces:
                for start in range(0, len(piece), PIECE_BYTES):
                    unsent += piece[start : start + PIECE_BYTES]
                    if len(unsent) >= PIECE_BYTES:
                        await self._write_in_time(unsent, False)
                        unsent = b""
        await self._write_in_time(unsent + ending, True)
        self._call.environment.metrics.stream_frames += 1
        self._heartbeats.postpone(self._beat)

    async def _write_in_time(self, piece: bytes, is_last: bool) -> None:
        self.is_truncated = not is_last
        async with asyncio.timeout(self._call.limits.stream_write_timeout_s):
            await self._write(piece, is_last)
        self._call.environment.metrics.bytes_out += len(piece)

    def _beat(self) -> None:
        if self._has_room(0):
            self._write_whole(b"".join(self._envelope(None)))
        elif self._call.is_disconnected:  # A socket with unsent bytes reports its loss late.
            self._note_loss()

    def _has_room(self, size: int) -> bool:
        """Whether the connection takes an event of `size` bytes without waiting for the client."""
        transport = self._call.request.transport
        if transport is None or transport.is_closing() or self._slot.stop_reason:
            return False
        return not self.is_truncated and transport.get_write_buffer_size() + size < UNBLOCKED_BYTES

    def _write_whole(self, event: bytes) -> None:
        transport, metrics = self._call.request.transport, self._call.environment.metrics
        if transport is not None and (data := self._framed(event)) is not None:
            transport.write(data)
            metrics.bytes_out += len(event)
            metrics.stream_frames += 1

    def _note_loss(self) -> None:
        self._slot.stop(CONNECTION_CLOSED, WSCloseCode.OK)


async def _follow_by_websocket(call: Call, slot: Slot, source: Source) -> web.StreamResponse:
    request = call.request
    socket = web.WebSocketResponse(
        protocols=chosen_protocols(request),
        heartbeat=call.limits.heartbeat_s,
        max_msg_size=CLIENT_MESSAGE_BYTES_MAX,
        compress=False,
        timeout=CLOSE_TIMEOUT_S,
    )
    if not socket.can_prepare(request).ok:
        raise InvalidRequest("This is not a valid WebSocket handshake.", field="Upgrade")
    writer = await socket.prepare(request)
    opcode = WSMsgType.TEXT

    async def write(piece: bytes, is_last: bool) -> None:
        nonlocal opcode
        if socket.closed:
            raise ConnectionResetError
        # aiohttp may send a ping or a close frame between two fragments, which RFC 6455 allows.
        await writer.write(websocket_fragment(opcode, piece, is_last))
        opcode = WSMsgType.TEXT if is_last else WSMsgType.CONTINUATION
        await writer.drain()

    def framed(event: bytes) -> bytes | None:
        return None if socket.closed else websocket_fragment(WSMsgType.TEXT, event, True)

    async def pump() -> None:
        heartbeats = call.environment.streams.heartbeats
        outlet = Outlet(call, slot, websocket_envelope, write, framed, heartbeats)
        reason = await _pump(call, slot, source, outlet)
        # The reason in a close frame may have at most 123 bytes (RFC 6455, section 5.5).
        await socket.close(code=slot.close_code, message=reason.encode()[:120])

    async with asyncio.TaskGroup() as tasks:
        pumping = tasks.create_task(pump())
        # Client messages are ignored, but must be read for pings and the closing handshake.
        async for _ in socket:
            pass
        pumping.cancel()
    return socket


async def send_events(
    call: Call,
    slot: Slot,
    source: EventSource,
    envelope: Envelope,
    opening: bytes,
    heartbeats: Heartbeats,
    own_headers: Mapping[str, str] | None = None,
) -> web.StreamResponse:
    """Respond with server-sent events until the stream ends. `opening` goes out at once."""
    response = web.StreamResponse(headers={**SSE_HEADERS, **(own_headers or {})})
    await response.prepare(call.request)
    await response.write(opening)

    async def write(piece: bytes, _is_last: bool) -> None:
        await response.write(piece)
        await call.request.writer.drain()

    # A proxy that speaks HTTP/1.0, as nginx does by default, gets no chunks.
    is_chunked = response.headers.get("Transfer-Encoding") == "chunked"
    outlet = Outlet(call, slot, envelope, write, _http_chunk if is_chunked else bytes, heartbeats)
    reason = await _pump(call, slot, source, outlet)
    if outlet.is_truncated:
        call.abort()  # Any further event would complete the truncated one.
        return response
    closing = Frame("closing", None, msgspec.json.encode({"reason": reason}))
    with suppress(ConnectionError):  # The client disconnected first.
        await response.write_eof(closing.data.join(envelope(closing)))
    return response


def _http_chunk(data: bytes) -> bytes:
    """See RFC 9112, section 7.1."""
    return b"%x\r\n%b\r\n" % (len(data), data)


async def _pump(call: Call, slot: Slot, source: EventSource, outlet: Outlet) -> str:
    """Send events to the client until the stream ends, and return why it ended. `slot.stop` ends it
    by cancelling the current task."""
    task = asyncio.current_task()
    assert task is not None
    outlet.open()
    slot.attach(task)
    try:
        while not slot.stop_reason:
            if (frame := await source.next(outlet.send_now)) is None:
                continue
            if not outlet.send_now(frame):
                await outlet.send(frame, source.data(frame))
            if frame.event == "purged":
                return "the context was purged"
            del frame  # An idle stream must not hold its last message.
        return slot.stop_reason
    except asyncio.CancelledError:
        if not slot.stop_reason or task.uncancel():
            raise
        return slot.stop_reason
    except StreamEnd as end:
        return str(end)
    except ApiError as error:
        call.note_error(error.code)
        return error.message
    except ConnectionError:
        return CONNECTION_CLOSED
    except TimeoutError:
        # The socket buffer is full, so the client cannot receive a reason.
        call.abort()
        return "the client is too slow"
    except Exception:
        logger.exception("a stream failed", extra={"event": "stream_failed"})
        call.note_error(InternalError.code)
        return "internal error"
    finally:
        slot.attach(None)
        outlet.close()


def websocket_envelope(frame: Frame | None) -> tuple[bytes, bytes]:
    """Return the (prefix, suffix) that wrap an event's JSON payload into a WebSocket message such
    as `{"event": "message", "seq": 7, "data": PAYLOAD}`. If `frame` is None, they form a
    heartbeat."""
    if frame is None:
        return b'{"event":"heartbeat"', b"}"
    position = b"" if frame.seq is None else b'"seq":%d,' % frame.seq
    return b'{"event":"%b",%b"data":' % (frame.event.encode(), position), b"}"


def websocket_fragment(opcode: WSMsgType, payload: bytes, is_last: bool) -> bytes:
    """Encode one fragment of a WebSocket message (RFC 6455, sections 5.2 and 5.4). This lets us
    send a large message in chunks, which aiohttp cannot do."""
    first, size = is_last << 7 | opcode, len(payload)
    if size < 126:
        return struct.pack("!BB", first, size) + payload
    if size < 1 << 16:
        return struct.pack("!BBH", first, 126, size) + payload
    return struct.pack("!BBQ", first, 127, size) + payload


def sse_envelope(ids: EventIds, frame: Frame | None) -> tuple[bytes, bytes]:
    """Return the (prefix, suffix) that wrap an event's JSON payload into a server-sent event. If
    `frame` is None, they form a heartbeat.

    See https://html.spec.whatwg.org/multipage/server-sent-events.html for the format.
    """
    if frame is None:
        return ids.heartbeat(), b""
    is_branch = frame.event == "branch"
    # Only events with a seq get an `id:`, since a client can resume only at a seq.
    position = b"" if frame.seq is None else b"id: %b\n" % ids.for_seq(frame.seq, is_branch)
    return b"%bevent: %b\ndata: " % (position, frame.event.encode()), b"\n\n"
