"""One end of a TCP connection between two nodes.

It carries requests, responses and one-way messages, and sends urgent ones first. Nothing is
delivered until both nodes are authenticated, or after invalid data has arrived.

If a request gets no response, the error says whether the peer may have received the request.
"""

import asyncio
import logging
import math
from collections.abc import Callable
from typing import cast

from context_node.base.timers import coalesced
from context_node.cluster.transport.frames import (
    BUSY,
    WRITE_HIGH_BYTES,
    WRITE_LOW_BYTES,
    BadFrame,
    FrameReader,
    FrameWriter,
    Item,
    Kind,
    Lanes,
    PeerBusy,
    PeerRefused,
    PeerUnavailable,
    PendingRequest,
    TransportCounters,
    TransportLimits,
)
from context_node.cluster.transport.handshake import (
    Handshake,
    HandshakeRefused,
    PeerIdentity,
    SecretMismatch,
)

logger = logging.getLogger("contextstore.transport")

TURN_BYTES = 1 << 20
"""How many bytes a connection writes in one event loop iteration before it lets other tasks run."""
READ_BYTES = 2 * TURN_BYTES
"""How many bytes a connection reads before it lets other tasks run. Without this limit, uvloop
would read up to 8 MB from each socket at once."""


class PeerConnection(asyncio.Protocol):
    """One end of an authenticated connection between two nodes.

    The connection adds itself to the set `registry` while its socket is open. When the socket
    opens, it calls `admit`, which returns a reason to refuse the connection, or an empty string to
    accept it.
    """

    def __init__(
        self,
        handshake: Handshake,
        limits: TransportLimits,
        counters: TransportCounters,
        registry: set[PeerConnection],
        *,
        admit: Callable[[], str],
        on_message: Callable[[PeerIdentity, bytes], None],
        on_request: Callable[[PeerConnection, int, bytes], None],
    ) -> None:
        self._loop = asyncio.get_running_loop()
        self.settled: asyncio.Future[None] = self._loop.create_future()
        """A future that completes when the authentication handshake ends, successfully or not. On
        success, `self.peer` holds the other node's identity."""
        self.lost: asyncio.Future[None] = self._loop.create_future()
        """A future that completes when the socket has closed."""
        self.peer: PeerIdentity | None = None
        self.why = ""
        """The reason why the connection was closed."""
        self.is_closed = False
        self.is_silent = False
        """Whether the connection was closed because it timed out waiting for any data from the
        other node."""
        self.has_secret_mismatch = False
        """Whether the handshake failed because the peer could not prove that it knows the cluster's
        secret."""
        self.is_retired = False
        """Whether a newer connection to the same node has replaced this one. A replaced connection
        stays open only until its pending requests are answered."""
        self.handling = 0
        """Number of the peer's requests that are being handled."""
        self._handshake = handshake
        self._limits = limits
        self._counters = counters
        self._registry = registry
        self._admit = admit
        self._on_message = on_message
        self._on_request = on_request
        self._transport: asyncio.Transport
        self._reader: FrameReader | None = None
        self._writer: FrameWriter | None = None
        self._lanes = Lanes(limits.queue_bytes_max)
        self._pending: dict[int, PendingRequest] = {}
        self._requests_sent = 0
        self._timer: asyncio.TimerHandle | None = None
        self._flushing: asyncio.Handle | None = None
        self._is_paused = False
        self._has_heard = False
        self._read_bytes = 0
        """The number of bytes received since this connection last paused reading to let other tasks
        run."""
        # Counts ticks instead of time: after a stall of this process, the peer would seem to have
        # been silent.
        self._tick_s = limits.keepalive_s / 2
        self._unsent_ticks = self._unheard_ticks = self._unended_ticks = 0

    @property
    def roots(self) -> tuple[bytes, ...]:
        """The keys that can authenticate this connection between two nodes. There may be several
        while the cluster's secret is being rotated. After the handshake, only the key that was used
        remains."""
        return self._handshake.roots

    # --- sending ------------------------------------------------------------------------------

    def put(
        self,
        kind: Kind,
        payload: bytes,
        bulk: bool,
        number: int = 0,
        pending: PendingRequest | None = None,
    ) -> bool:
        """Queue `payload` for sending to the peer. Returns False if it was dropped, for example
        because the connection is closed or the queue is full.

        Args:
            bulk: Send it with low priority.
            number: The id that matches a response to its request.
            pending: For a request, the object that waits for the response.
        """
        if (
            self.is_closed
            or self._writer is None
            or len(payload) > self._limits.frame_bytes_max
            or not self._lanes.put((kind, number, payload), pending, bulk)
        ):
            return False
        # Write at the end of this event loop iteration, so that everything queued until then shares
        # a frame.
        if self._flushing is None:
            self._schedule_flush()
        return True

    async def ask(self, payload: bytes, timeout_s: float, bulk: bool) -> bytes:
        """Send a request to the other node, and return its response. `bulk` lowers the request's
        priority.

        Raises `PeerUnavailable` if it was never sent, `PeerLost` if it was sent but not answered,
        and `PeerRefused` if the other node rejected it.
        """
        pending = PendingRequest(self._loop.create_future())
        self._requests_sent += 1
        number = self._requests_sent
        if not self.put(Kind.REQUEST, payload, bulk, number, pending):
            self._counters.dropped += 1
            raise PeerUnavailable(self.why or "the queue to the peer has no room for this request")
        self._pending[number] = pending
        timer = self._loop.call_later(
            timeout_s, pending.fail, f"no response within {timeout_s:g} s"
        )
        try:
            return await pending.response
        finally:
            timer.cancel()
            self._pending.pop(number, None)

    def respond(self, kind: Kind, number: int, payload: bytes) -> None:
        """Send the response to the peer's request `number`, with low priority if it is large. If
        the queue is full, the response is dropped, and the request times out at the peer."""
        if len(payload) > self._limits.frame_bytes_max:
            kind, payload = Kind.REJECTION, b"the response is larger than a frame"
        is_bulk = len(payload) >= WRITE_LOW_BYTES
        if not self.put(kind, payload, is_bulk, number):
            self._counters.dropped += 1

    def _schedule_flush(self) -> None:
        if self._flushing is None and not self._is_paused and not self.is_closed:
            self._flushing = self._loop.call_soon(self._flush)

    def _flush(self) -> None:
        self._flushing = None
        assert self._writer is not None
        written = 0
        while (
            not self._is_paused
            and not self.is_closed
            and written < TURN_BYTES
            and (taken := self._lanes.take())
        ):
            items: list[Item] = []
            for item, pending in taken:
                if pending is not None:
                    # The request has already failed as not sent, so the peer must never see it.
                    if pending.response.done():
                        continue
                    pending.is_written = True
                items.append(item)
            if items:
                self._counters.items_out += len(items)
                data = self._writer.frame(items)
                written += len(data)
                self._write(data)
        if self._lanes:
            self._schedule_flush()

    def _write(self, data: bytes) -> None:
        if data:
            self._unsent_ticks = 0
            self._transport.write(data)

    def pause_writing(self) -> None:
        self._is_paused = True

    def resume_writing(self) -> None:
        self._is_paused = False
        if self._lanes:
            self._schedule_flush()

    # --- receiving ----------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        # The dial was abandoned before its socket arrived.
        if self.lost.done():
            self._transport.abort()
            return
        if not self.is_closed and (why := self._admit()):
            self._end(why)
        self._registry.add(self)
        if self.is_closed:
            self._transport.abort()
            return
        self._transport.set_write_buffer_limits(high=WRITE_HIGH_BYTES, low=WRITE_LOW_BYTES)
        self._timer = self._loop.call_later(self._limits.handshake_timeout_s, self._refuse_late)
        self._write(self._handshake.start())

    def data_received(self, data: bytes) -> None:
        if self.is_closed:
            return
        self._counters.bytes_in += len(data)
        self._has_heard = True
        self._unheard_ticks = 0
        self._read_bytes += len(data)
        if self._read_bytes >= READ_BYTES:
            self._read_bytes = 0
            self._transport.pause_reading()
            self._loop.call_soon(self._resume_reading)
        if self._reader is None:
            data = self._continue_handshake(data)
        if self._reader is None or not data:
            return
        try:
            for kind, number, payload in self._reader.feed(data):
                self._receive(kind, number, payload)
        except BadFrame as error:
            self._counters.bad_frames += 1
            logger.warning(
                "invalid frame from %s, connection closed: %s",
                self._name(),
                error,
                extra={"event": "peer_frame_invalid"},
            )
            self.close(f"invalid frame from the peer: {error}")
        except Exception as error:
            self._loop.call_exception_handler(
                {
                    "message": "a message of a peer could not be handled",
                    "exception": error,
                    "protocol": self,
                }
            )
            self.close("a message could not be handled")

    def _resume_reading(self) -> None:
        if not self.is_closed:
            self._transport.resume_reading()

    def _continue_handshake(self, data: bytes) -> bytes:
        """Pass newly received bytes to the authentication handshake. If the handshake is now
        complete, return any bytes that followed it, which are normal traffic. Otherwise return
        `b""`."""
        try:
            self._write(self._handshake.receive(data))
        except HandshakeRefused as refused:
            self.has_secret_mismatch = isinstance(refused, SecretMismatch)
            self._refuse(str(refused), refused.response)
            return b""
        session = self._handshake.session
        if session is None:
            return b""
        self.peer = session.peer
        self._reader = FrameReader(session.receive_key, self._limits.frame_bytes_max)
        self._writer = FrameWriter(session.send_key)
        self._wait_a_tick()
        self.settled.set_result(None)
        return session.rest

    def _receive(self, kind: int, number: int, payload: bytes) -> None:
        # The handler of the previous item may have closed the connection.
        if self.is_closed or self.peer is None:
            return
        self._counters.items_in += 1
        self._unended_ticks = 0
        if kind == Kind.MESSAGE:
            self._on_message(self.peer, payload)
        elif kind == Kind.REQUEST:
            self._on_request(self, number, payload)
        elif kind == Kind.PING:
            self.put(Kind.PONG, b"", bulk=False)
        elif kind != Kind.PONG:
            pending = self._pending.pop(number, None)
            # None or done: the response is late, and the request has already failed.
            if pending is None or pending.response.done():
                return
            if kind == Kind.RESPONSE:
                pending.response.set_result(payload)
            else:
                pending.response.set_exception(
                    (PeerBusy if payload == BUSY else PeerRefused)(payload.decode(errors="replace"))
                )

    # --- life ---------------------------------------------------------------------------------

    def _wait_a_tick(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._loop.call_later(coalesced(self._tick_s), self._tick)

    def _tick(self) -> None:
        assert self._reader is not None
        self._wait_a_tick()
        self._unsent_ticks += 1
        self._unheard_ticks += 1
        self._unended_ticks = self._unended_ticks + 1 if self._reader.is_partial else 0
        if self._unheard_ticks > math.ceil(self._limits.silence_s / self._tick_s):
            self.is_silent = True
            self.close(f"the peer sent nothing for {self._limits.silence_s:g} s")
        elif self._unended_ticks > math.ceil(self._limits.frame_s / self._tick_s):
            # A corrupted length would otherwise swallow all later frames unnoticed.
            self.close(f"a frame was incomplete for {self._limits.frame_s:g} s")
        elif (
            self.is_retired
            and self._unsent_ticks >= 2
            and not (self._pending or self._lanes or self._is_paused)
        ):
            self.close("replaced by a newer connection")
        elif self._unsent_ticks >= 2 and not self._is_paused:
            self.put(Kind.PING, b"", bulk=False)

    def begin_request(self) -> bool:
        """Reserve a slot for handling an incoming request, and return True. Returns False if this
        connection has reached its limit of concurrent requests. Call `end_request` to free the
        slot."""
        if self.handling >= self._limits.requests_max:
            return False
        self.handling += 1
        return True

    def end_request(self) -> None:
        """Record that one of the peer's requests has been handled."""
        self.handling -= 1

    def retire(self) -> None:
        """Mark this connection as replaced by a newer one, so that it closes once its pending
        requests are answered."""
        self.is_retired = True

    def close(self, why: str) -> None:
        """Close the connection, recording `why` as the reason. Unsent data is discarded, and
        pending requests fail at once."""
        if not self.is_closed:
            self._end(why)
            if self._timer is not None:
                self._timer.cancel()
            if self in self._registry:
                self._transport.abort()

    def abandon_dial(self, why: str) -> None:
        """Give up a connection attempt that has not completed. The event loop closes its socket."""
        self.close(why)
        # uvloop does not call this for an abandoned attempt, even after `connection_made`.
        self.connection_lost(None)

    def _refuse_late(self) -> None:
        self.is_silent = not self._has_heard
        self._refuse("the handshake took too long")

    def _refuse(self, why: str, response: bytes = b"") -> None:
        """Fail the handshake and close the connection, after sending `response` if there is one. If
        the peer does not read the response in time, the socket is aborted."""
        self._counters.handshakes_refused += 1
        logger.info(
            "handshake with %s refused: %s", self._name(), why, extra={"event": "handshake_refused"}
        )
        self._end(why)
        if not response:
            self._transport.abort()
            return
        if self._timer is not None:
            self._timer.cancel()
        self._timer = self._loop.call_later(self._limits.handshake_timeout_s, self._transport.abort)
        self._write(response)
        self._transport.close()

    def connection_lost(self, exc: Exception | None) -> None:
        if not self.is_closed:
            self._end("the connection broke" + (f": {exc}" if exc else ""))
        if self._timer is not None:
            self._timer.cancel()
        self._registry.discard(self)
        if not self.lost.done():
            self.lost.set_result(None)

    def _end(self, why: str) -> None:
        self.is_closed = True
        self.why = why
        if self._flushing is not None:
            self._flushing.cancel()
        for pending in self._pending.values():
            pending.fail(why)
        if not self.settled.done():
            self.settled.set_result(None)

    def _name(self) -> str:
        return (
            self.peer.name
            if self.peer is not None
            else str(self._transport.get_extra_info("peername"))
        )
