"""Frames on a connection between two nodes, and the queues in which they wait.

A frame carries the small items of one turn of the event loop, or one large item. It is its length
(u32, little-endian, of everything after the MAC), a MAC of 16 bytes, and the items in MessagePack:
for each its kind, its number and its payload. The number joins a response to its request; other
items have the number 0. The key of the MAC belongs to one direction of one connection, and the MAC
covers an implicit frame counter: frames cannot be forged, repeated, dropped or reordered.

A very large bulk item takes several frames, so that no turn has to hash and copy all of it. Its
payload comes as `PART` items, and the item itself follows the last one in the same frame.

Invariants: a reader returns nothing after a bad frame or item. Items of a lane keep their order,
and control items precede bulk items.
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
"""Minimum size that an item counts for in a queue, so that the number of small items is bounded
too."""

WRITE_HIGH_BYTES = 256 * 1024
"""When the socket's buffer holds more than this, outgoing items stay queued, where urgent items can
overtake bulk data. It is also the size at which a frame takes no more items."""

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
"""The rejection that is raised as `PeerBusy`."""


class BadFrame(Exception):
    """The received bytes are not the next frame of the peer."""


@dataclass(frozen=True, slots=True)
class TransportLimits:
    """Limits of a node's connections. Raises `ValueError` if the largest frame would not fit into a
    queue."""

    frame_bytes_max: int = 64 << 20
    """Maximum size of a payload."""
    queue_bytes_max: int = 64 << 20
    """Maximum size of the payloads that wait for one peer, in both lanes."""
    handshake_timeout_s: float = 5.0
    reconnect_min_s: float = 0.05
    reconnect_max_s: float = 1.0
    keepalive_s: float = 1.0
    """Time without sent bytes after which a side sends a ping."""
    silence_s: float = 5.0
    """Time without received bytes after which a side closes the connection."""
    frame_s: float = 30.0
    """Time after which an incomplete frame closes the connection."""
    requests_max: int = 8192
    """Maximum number of requests that are handled at once for one connection. It is a last resort:
    unlike admission control, it does not tell clients apart."""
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
    """Counters since the start."""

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
    """What an item of a frame is."""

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
    """Computes the MACs of one direction, in the order of the frames."""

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
    """Joins items into frames."""

    def __init__(self, key: bytes) -> None:
        self._mac = FrameMac(key)

    def frame(self, items: list[Item]) -> bytes:
        """The bytes of a frame with these items."""
        body = _encode(items)
        return b"".join((len(body).to_bytes(4, "little"), self._mac.next(body), body))


class FrameReader:
    """Splits a stream of bytes into the items of its frames."""

    def __init__(self, key: bytes, payload_bytes_max: int) -> None:
        self._mac = FrameMac(key)
        self._payload_bytes_max = payload_bytes_max
        # The items before the last one of a frame are smaller than this, with their headers.
        self._length_max = payload_bytes_max + 2 * WRITE_HIGH_BYTES
        self._buffer = bytearray()
        self._wanted = HEADER_BYTES
        """Size that the buffer needs for its first frame."""
        self._parts: list[bytes] = []

    @property
    def is_partial(self) -> bool:
        """Whether an incomplete frame has arrived."""
        return bool(self._buffer)

    def feed(self, data: bytes) -> Iterator[Item]:
        """Yield the items of the frames that are complete with `data`. Raises `BadFrame` after the
        good items."""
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
    """A connection's two send queues: control items go before bulk data. They share one size
    limit."""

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
        """Remove the items of the next frame: several control items, or one bulk item or a part
        of it."""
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
