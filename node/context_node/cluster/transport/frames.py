"""The wire format between two nodes, and the queues for outgoing data.

An *item* is a message, request or response. A *frame* carries the small items of one event loop
iteration, or one large item. It consists of the body's length (u32, little-endian), a MAC of 16
bytes, and the body: a MessagePack list of (kind, number, payload). The number matches a response to
its request, and is otherwise 0. Each direction of a connection has its own MAC key, and the MAC
covers a frame counter, so frames cannot be forged, repeated, dropped or reordered.

A very large item is split into `PART` items over several frames, so that hashing it does not block
the event loop. The item's kind and number follow the last part, in the same frame.

Invariants: a reader returns nothing after an invalid frame or item. Urgent (control) items go
before bulk items, and items of the same priority keep their order.
"""

import asyncio
import hmac
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass
from enum import IntEnum
from hashlib import blake2b

import msgspec

HEADER_BYTES = 4 + 16
CHARGE_BYTES_MIN = 512
"""Minimum size with which a message counts towards the send queue's byte limit, so that the limit
also bounds the number of tiny messages."""

WRITE_HIGH_BYTES = 256 * 1024
"""While a socket's send buffer holds more than this, further messages stay in the connection's
queue, where urgent ones can overtake bulk data. It also limits how many bytes of small messages are
packed into one frame."""

WRITE_LOW_BYTES = 64 * 1024

PART_BYTES = 1 << 20
"""A bulk payload above this size is sent in parts of this size."""


class PeerUnavailable(Exception):
    """Nothing was sent: no connection, a full queue, or a refused handshake. It is safe to try
    another node."""


class PeerLost(Exception):
    """The request was sent, but no response came (timeout, broken connection). Its outcome is
    unknown."""


class PeerRefused(Exception):
    """The peer's handler failed, before or after it did its work. The message gives the reason."""


class PeerBusy(PeerRefused):
    """The peer handles too many requests and did nothing for this one."""


BUSY = b"busy"
"""The payload with which a node rejects a request because it is handling too many. The caller
raises it as `PeerBusy`."""


class BadFrame(Exception):
    """A frame from another node is malformed, forged or out of order."""


@dataclass(frozen=True, slots=True)
class TransportLimits:
    """Limits of a node's connections. Raises `ValueError` if the largest frame would not fit into a
    queue."""

    frame_bytes_max: int = 64 << 20
    """Maximum size of a payload."""
    queue_bytes_max: int = 64 << 20
    """Maximum bytes queued for sending to one peer, urgent and bulk data together."""
    handshake_timeout_s: float = 5.0
    reconnect_min_s: float = 0.05
    reconnect_max_s: float = 1.0
    keepalive_s: float = 1.0
    """Time without sent bytes after which a side sends a ping."""
    silence_s: float = 5.0
    """Time without received bytes after which a side closes the connection."""
    frame_s: float = 30.0
    """The connection is closed if a frame has begun to arrive and is still incomplete after this
    many seconds."""
    requests_max: int = 8192
    """Maximum number of requests from one connection that are handled at once. Further ones are
    rejected. This is only a safety net, because the limits for each client normally apply first."""
    handshakes_max: int = 256
    """Number of unfinished handshakes at which new connections are refused."""

    def __post_init__(self) -> None:
        if (
            not CHARGE_BYTES_MIN <= self.frame_bytes_max <= self.queue_bytes_max
            or self.frame_bytes_max >= 1 << 31
        ):
            raise ValueError(
                f"frame_bytes_max must be {CHARGE_BYTES_MIN} bytes to 2 GiB, and at most"
                " queue_bytes_max"
            )


@dataclass(slots=True)
class TransportCounters:
    """Counts the traffic and errors on this node's connections to other nodes, since its start."""

    items_in: int = 0
    items_out: int = 0
    bytes_in: int = 0
    """Bytes on the wire, including handshakes."""
    dropped: int = 0
    """Number of messages, requests and responses dropped for lack of a connection or of queue
    space."""
    handshakes_refused: int = 0
    """Handshakes that this node refused, and those that peers refused."""
    bad_frames: int = 0


class Kind(IntEnum):
    """The type of a message on a connection between nodes."""

    MESSAGE = 1
    REQUEST = 2
    RESPONSE = 3
    REJECTION = 4
    PING = 5
    PONG = 6
    PART = 7


Item = tuple[int, int, bytes]
"""One message, request or response in a frame: (kind, request number, payload)."""

_KINDS = frozenset(map(int, Kind)) - {Kind.PART}
_encode = msgspec.msgpack.Encoder().encode
_items = msgspec.msgpack.Decoder(list[Item])


class FrameMac:
    """Computes the authentication codes (MACs) of the frames in one direction of a connection. Each
    covers a frame counter, so frames must be passed in order."""

    def __init__(self, key: bytes) -> None:
        self._keyed = blake2b(key=key, digest_size=16)
        self._count = 0

    def next(self, body: bytes | memoryview) -> bytes:
        """The MAC of the next frame."""
        mac = self._keyed.copy()
        mac.update(self._count.to_bytes(8, "little"))
        mac.update(body)
        self._count += 1
        return mac.digest()


class FrameWriter:
    """Packs outgoing messages into authenticated frames for the wire."""

    def __init__(self, key: bytes) -> None:
        self._mac = FrameMac(key)

    def frame(self, items: list[Item]) -> bytes:
        """The bytes of a frame with these items."""
        body = _encode(items)
        return b"".join((len(body).to_bytes(4, "little"), self._mac.next(body), body))


class FrameReader:
    """Splits the bytes from a peer into frames, checks their authenticity, and decodes the messages
    in them."""

    def __init__(self, key: bytes, payload_bytes_max: int) -> None:
        self._mac = FrameMac(key)
        self._payload_bytes_max = payload_bytes_max
        # The items before the last one of a frame are smaller than this, with their headers.
        self._length_max = payload_bytes_max + 2 * WRITE_HIGH_BYTES
        self._buffer = bytearray()
        self._wanted = HEADER_BYTES
        """Number of bytes that must be buffered before the next frame, or its header, can be
        parsed."""
        self._parts: list[bytes] = []

    @property
    def is_partial(self) -> bool:
        """Whether an incomplete frame has arrived."""
        return bool(self._buffer)

    def feed(self, data: bytes) -> Iterator[Item]:
        """Take newly received bytes, and yield the messages of every frame that is now complete.
        Raises `BadFrame` at an invalid frame, after yielding the messages before it."""
        if self._buffer:
            self._buffer += data
            if len(self._buffer) < self._wanted:
                return
            data = bytes(self._buffer)
            self._buffer.clear()
        view, at = memoryview(data), 0
        self._wanted = HEADER_BYTES
        while len(data) - at >= HEADER_BYTES:
            body = at + HEADER_BYTES
            length = int.from_bytes(view[at : at + 4], "little")
            if not 1 <= length <= self._length_max:
                raise BadFrame(f"invalid length of {length} bytes")
            if body + length > len(data):
                self._wanted = HEADER_BYTES + length
                break
            if not hmac.compare_digest(
                self._mac.next(view[body : body + length]), view[at + 4 : body]
            ):
                raise BadFrame("wrong MAC")
            try:
                items = _items.decode(view[body : body + length])
            except msgspec.MsgspecError as error:
                raise BadFrame(f"not a list of items: {error}") from None
            if items and items[0][0] == Kind.PART:
                items = self._joined(items)
            for item in items:
                if item[0] not in _KINDS:
                    raise BadFrame(f"unknown kind {item[0]}")
                if len(item[2]) > self._payload_bytes_max:
                    raise BadFrame(f"invalid length of {len(item[2])} bytes")
                yield item
            at = body + length
        self._buffer += view[at:]

    def _joined(self, items: list[Item]) -> list[Item]:
        """Collect one part of a large payload. Returns the reassembled item after the last part,
        and an empty list before."""
        self._parts.append(items[0][2])
        if (size := sum(map(len, self._parts))) > self._payload_bytes_max or not items[0][2]:
            raise BadFrame(f"invalid length of {size} bytes")
        if len(items) == 1:
            return []
        parts, self._parts = self._parts, []
        return [(*items[1][:2], b"".join(parts))]


class PendingRequest:
    """A request that awaits its response. If it fails while still queued, it is never sent."""

    __slots__ = ("is_written", "response")

    def __init__(self, response: "asyncio.Future[bytes]") -> None:
        self.response = response
        self.is_written = False

    def fail(self, why: str) -> None:
        """End the request without a response. The error says whether the peer may have read it."""
        if not self.response.done():
            self.response.set_exception(PeerLost(why) if self.is_written else PeerUnavailable(why))


Outgoing = tuple[Item, PendingRequest | None]
"""A queued outgoing item, with its `PendingRequest` if the item is a request."""


class Lanes:
    """A connection's two send queues: one for urgent messages such as Raft heartbeats, which go
    first, and one for bulk data. They share one size limit."""

    def __init__(self, bytes_max: int) -> None:
        self._control: deque[Outgoing] = deque()
        self._bulk: deque[Outgoing] = deque()
        self._free = bytes_max
        self._begun: tuple[Item, int] | None = None
        """The bulk item that is being sent in parts, and the offset of its next part."""

    def put(self, item: Item, pending: PendingRequest | None, bulk: bool) -> bool:
        """Queue an item. Returns whether there was room."""
        charge = _charge(item)
        if charge > self._free:
            return False
        self._free -= charge
        (self._bulk if bulk else self._control).append((item, pending))
        return True

    def take(self) -> list[Outgoing]:
        """Dequeue and return what goes into the next frame. That is a batch of urgent messages if
        any are waiting, and otherwise one bulk message or its next part."""
        taken: list[Outgoing] = []
        size = 0
        while self._control and size < WRITE_HIGH_BYTES:
            taken.append(self._control.popleft())
            size += _charge(taken[-1][0])
        self._free += size
        return taken or self._take_bulk()

    def _take_bulk(self) -> list[Outgoing]:
        pending = None
        if self._begun is None:
            if not self._bulk:
                return []
            item, pending = self._bulk.popleft()
            self._free += _charge(item)
            if len(item[2]) <= PART_BYTES or (pending is not None and pending.response.done()):
                return [(item, pending)]
            self._begun = item, 0
        item, start = self._begun
        (kind, number, payload), end = item, start + PART_BYTES
        # A request counts as written from its first part on, and the others always follow.
        part: Outgoing = (Kind.PART, 0, payload[start:end]), pending
        self._begun = (item, end) if end < len(payload) else None
        return [part] if self._begun else [part, ((kind, number, b""), None)]

    def __bool__(self) -> bool:
        return bool(self._control or self._bulk or self._begun)


def _charge(item: Item) -> int:
    size = len(item[2])
    return size if size > CHARGE_BYTES_MIN else CHARGE_BYTES_MIN
