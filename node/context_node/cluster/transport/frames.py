"""The wire format between two nodes, and the queues for outgoing data.

Nodes exchange *items*: one-way messages, requests and responses. Items travel in *frames*, each
holding several small items or one large one. A frame consists of:

- the length of the body (u32, little-endian),
- the body, a MessagePack list of (kind, request number, payload), encrypted with ChaCha20-Poly1305
  (RFC 8439),
- a message authentication code (MAC) of 16 bytes.

Each direction of a connection has its own key. The nonce is a frame counter, so frames cannot be
forged, repeated, dropped or reordered unnoticed. Nothing is delivered after an invalid frame.

A very large item is split into parts over several frames, so that hashing it does not block the
event loop. Its kind and request number are sent in the frame of the last part.

Urgent items are sent before bulk items. Items of the same priority keep their order.
"""

import asyncio
from collections import deque
from collections.abc import Iterator
from dataclasses import dataclass
from enum import IntEnum
from itertools import count

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305

HEADER_BYTES = 4 + 16
"""What a frame adds to its body: the length and the MAC."""
CHARGE_BYTES_MIN = 512
"""Every queued message counts as at least this many bytes towards the send queue's size limit. This
keeps the queue from holding a huge number of tiny messages."""

WRITE_HIGH_BYTES = 256 * 1024
"""While more than this many bytes are buffered on a socket to another node, further messages wait
in a queue, where urgent ones can go first. It also limits the size of a batch of small messages."""

WRITE_LOW_BYTES = 64 * 1024

PART_BYTES = 1 << 20
"""A low-priority message larger than this many bytes is sent in parts of this size, so that it does
not block the event loop or hold up urgent messages."""


class PeerUnavailable(Exception):
    """A request could not be sent to another node, for example because there is no connection or
    the send queue is full. The request had no effect, so it is safe to retry."""


class PeerLost(Exception):
    """A request was sent to another node, but it timed out or the connection broke before a
    response arrived. The request may or may not have taken effect."""


class PeerRefused(Exception):
    """Another node received a request but failed to handle it. The request may still have taken
    effect. The exception's message gives the reason."""


class PeerBusy(PeerRefused):
    """Another node rejected a request because it is already handling too many. The request had no
    effect."""


BUSY = b"busy"
"""The payload with which a node rejects a request because it is handling too many. The caller
raises it as `PeerBusy`."""


class BadFrame(Exception):
    """Data received from another node is malformed, forged or out of order."""


@dataclass(frozen=True, slots=True)
class TransportLimits:
    """Size limits and timeouts for connections between nodes. Raises `ValueError` if the largest
    allowed message would not fit into the send queue."""

    frame_bytes_max: int = 64 << 20
    """The maximum size, in bytes, of one message, request or response between nodes."""
    queue_bytes_max: int = 64 << 20
    """The maximum number of bytes that may be queued for sending on one connection."""
    handshake_timeout_s: float = 5.0
    reconnect_min_s: float = 0.05
    reconnect_max_s: float = 1.0
    keepalive_s: float = 1.0
    """A node sends a ping when it has sent nothing else on a connection for this many seconds."""
    silence_s: float = 5.0
    """A node closes a connection when it has received nothing on it for this many seconds."""
    frame_s: float = 30.0
    """A node closes a connection if a frame (one packet of the wire format) has begun to arrive but
    is still incomplete after this many seconds."""
    requests_max: int = 8192
    """Maximum number of requests from one connection that are handled at once. Further ones are
    rejected. This is only a safety net, because the limits for each client normally apply first."""
    handshakes_max: int = 256
    """The maximum number of connections that may be authenticating at the same time. Further
    incoming connections are refused."""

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
    """The number of bytes received from other nodes, including handshakes."""
    dropped: int = 0
    """Number of messages, requests and responses dropped for lack of a connection or of queue
    space."""
    handshakes_refused: int = 0
    """The number of connection handshakes that failed, whichever side refused."""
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
"""One message, request or response between nodes, as (type, request number, payload). The request
number matches a response to its request, and is 0 for other messages."""

_KINDS = frozenset(map(int, Kind)) - {Kind.PART}
_encode = msgspec.msgpack.Encoder().encode
_items = msgspec.msgpack.Decoder(list[Item])


class FrameCipher:
    """Encrypts or decrypts the frames of one direction of a connection. Pass each exactly once, in
    order."""

    def __init__(self, key: bytes) -> None:
        self._cipher = ChaCha20Poly1305(key)
        self._nonces = (number.to_bytes(12, "little") for number in count())

    def seal(self, body: bytes) -> bytes:
        return self._cipher.encrypt(next(self._nonces), body, None)

    def unseal(self, sealed: memoryview) -> bytes:
        """Return a frame's body, or raise `BadFrame`."""
        try:
            return self._cipher.decrypt(next(self._nonces), sealed, None)
        except InvalidTag:
            raise BadFrame("wrong MAC") from None


class FrameWriter:
    """Packs outgoing messages into encrypted frames for the wire."""

    def __init__(self, key: bytes) -> None:
        self._cipher = FrameCipher(key)

    def frame(self, items: list[Item]) -> bytes:
        """Encode a batch of messages for the wire."""
        body = _encode(items)
        return len(body).to_bytes(4, "little") + self._cipher.seal(body)


class FrameReader:
    """Splits the bytes from a peer into frames, checks their authenticity, and decodes the messages
    in them."""

    def __init__(self, key: bytes, payload_bytes_max: int) -> None:
        self._cipher = FrameCipher(key)
        self._payload_bytes_max = payload_bytes_max
        # The items before the last one of a frame are smaller than this, with their headers.
        self._length_max = payload_bytes_max + 2 * WRITE_HIGH_BYTES
        self._buffer = bytearray()
        self._wanted = HEADER_BYTES
        """How many bytes must be in the receive buffer before it is worth trying to parse it
        again."""
        self._parts: list[bytes] = []

    @property
    def is_partial(self) -> bool:
        """Whether a frame (one packet of the wire format) has begun to arrive but is not complete
        yet."""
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
            length = int.from_bytes(view[at : at + 4], "little")
            if not 1 <= length <= self._length_max:
                raise BadFrame(f"invalid length of {length} bytes")
            if (end := at + HEADER_BYTES + length) > len(data):
                self._wanted = HEADER_BYTES + length
                break
            try:
                items = _items.decode(self._cipher.unseal(view[at + 4 : end]))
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
            at = end
        self._buffer += view[at:]

    def _joined(self, items: list[Item]) -> list[Item]:
        """Reassemble a large message that arrives in fragments. Returns `[message]` once it is
        complete, and `[]` until then.

        `items[0]` is the next fragment. A second item marks the end of the message.
        """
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

    def __init__(self, response: asyncio.Future[bytes]) -> None:
        self.response = response
        self.is_written = False

    def fail(self, why: str) -> None:
        """Fail this request with the message `why`. The error is `PeerLost` if the request was
        already sent, and `PeerUnavailable` if it was not."""
        if not self.response.done():
            self.response.set_exception(PeerLost(why) if self.is_written else PeerUnavailable(why))


Outgoing = tuple[Item, PendingRequest | None]
"""An entry in a connection's send queue: the message to send and, if it is a request, the object
that waits for its response."""


class Lanes:
    """A connection's two send queues: one for urgent messages such as Raft heartbeats, which go
    first, and one for bulk data. They share one size limit."""

    def __init__(self, bytes_max: int) -> None:
        self._control: deque[Outgoing] = deque()
        self._bulk: deque[Outgoing] = deque()
        self._free = bytes_max
        self._begun: tuple[Item, int] | None = None
        """A large message that has been only partly sent, and the byte offset at which to continue.
        None if there is no such message."""

    def put(self, item: Item, pending: PendingRequest | None, bulk: bool) -> bool:
        """Add a message to the send queue, with low priority if `bulk` is true. For a request,
        `pending` is the object that waits for its response. Returns False if the queue is full."""
        charge = _charge(item)
        if charge > self._free:
            return False
        self._free -= charge
        (self._bulk if bulk else self._control).append((item, pending))
        return True

    def take(self) -> list[Outgoing]:
        """Remove and return the next messages to write to the socket. Urgent messages come first,
        in batches. Low-priority messages come one at a time, and large ones in parts."""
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
