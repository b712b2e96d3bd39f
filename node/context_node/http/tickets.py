"""Stream tickets, for clients that cannot set headers, such as a browser's `EventSource`.

A ticket is signed, and nothing is stored. It gives access to the stream of one incarnation of one
context, until a fixed time. Revoking the API key that created it invalidates it.

`EventSource` opens a lost stream again with the old URL, whose ticket has expired, and with the id
of the last event in `Last-Event-ID`. So on a stream that a ticket opened, each id ends with a
renewed ticket: `17~TICKET`. Headers are not logged, so this one may be valid for longer. Renewal
never moves the end of the access.
"""

import base64
import hmac
import struct
from collections.abc import Callable
from dataclasses import dataclass, replace
from hashlib import sha256

from context_node.http.responses import Unauthenticated

SEPARATOR = "~"
ACCESS_S = 3600.0
"""Time from the creation of a ticket to the end of all its streams."""

_FIELDS = struct.Struct(">ddq")
"""The binary layout of a ticket: `expires_at`, `ends_at` and `incarnation` (-1 for None). The id of
the API key follows."""
_SIGNATURE_BYTES = 16


@dataclass(frozen=True, slots=True)
class Ticket:
    """A signed permission to stream one context without an API key. Times are seconds since the
    epoch."""

    context_id: str
    incarnation: int | None
    """Distinguishes the context from later ones that reuse its id. None if the context did not
    exist yet; the first stream then fills it in."""
    key_id: str
    """The id of the API key that created the ticket."""
    expires_at: float
    """The time after which the ticket cannot open new streams."""
    ends_at: float
    """The time at which the ticket's open streams are closed."""

    @property
    def origin(self) -> tuple[str, str, float]:
        """A value that identifies the ticket together with all its renewals."""
        return self.context_id, self.key_id, self.ends_at


class Tickets:
    """Creates and verifies tickets. `now` returns seconds since the epoch.

    `keys` returns at most two signing keys. A node accepts a ticket if it shares one of them with
    the node that issued it, so tickets stay valid while the nodes change their keys one by one.
    """

    def __init__(
        self, keys: Callable[[], tuple[bytes, ...]], ttl_s: float, now: Callable[[], float]
    ) -> None:
        self._keys = keys
        self.ttl_s = ttl_s
        self._now = now

    def issue(self, context_id: str, incarnation: int | None, key_id: str) -> str:
        """Create a signed ticket, which can open streams for `ttl_s` seconds."""
        now = self._now()
        return self._sign(Ticket(context_id, incarnation, key_id, now + self.ttl_s, now + ACCESS_S))

    def renew(self, ticket: Ticket) -> str:
        """Create a ticket for reconnecting to the same stream, valid until `ends_at`."""
        expires_at = ticket.ends_at
        # An unbound ticket would open any later context with this id, so it must stay short-lived.
        if ticket.incarnation is None:
            expires_at = min(expires_at, self._now() + self.ttl_s)
        return self._sign(replace(ticket, expires_at=expires_at))

    def verify(self, text: str, context_id: str) -> Ticket | None:
        """Decode a ticket. Returns None if it is invalid, expired or for another context."""
        # During a key rotation, the text has one signed copy for each of the two keys.
        for signed in text.split(".", 1):
            ticket = self._read(signed, context_id)
            if ticket is not None and self._now() < ticket.expires_at:
                return ticket
        return None

    def check_not_ended(self, ticket: Ticket) -> None:
        """Raise `Unauthenticated` if the ticket's access period is over."""
        if self._now() >= ticket.ends_at:
            raise Unauthenticated("The ticket has ended; open the stream with a new one.")

    def _sign(self, ticket: Ticket) -> str:
        incarnation = -1 if ticket.incarnation is None else ticket.incarnation
        fields = _FIELDS.pack(ticket.expires_at, ticket.ends_at, incarnation)
        fields += ticket.key_id.encode()
        signed = [_signature(secret, ticket.context_id, fields) + fields for secret in self._keys()]
        return ".".join(base64.urlsafe_b64encode(one).decode().rstrip("=") for one in signed)

    def _read(self, text: str, context_id: str) -> Ticket | None:
        try:
            given = base64.urlsafe_b64decode(text + "=" * (-len(text) % 4))
        except ValueError:
            return None
        signature, fields = given[:_SIGNATURE_BYTES], given[_SIGNATURE_BYTES:]
        expected = (_signature(secret, context_id, fields) for secret in self._keys())
        if not any(hmac.compare_digest(signature, one) for one in expected):
            return None
        expires_at, ends_at, incarnation = _FIELDS.unpack_from(fields)
        key_id = fields[_FIELDS.size :].decode()
        bound_to = None if incarnation < 0 else incarnation
        return Ticket(context_id, bound_to, key_id, expires_at, ends_at)


def seq_in(last_event_id: str) -> str:
    """Return the seq from an event id of the form `SEQ` or `SEQ~TICKET`."""
    return last_event_id.partition(SEPARATOR)[0]


def ticket_in(last_event_id: str) -> str:
    """Return the ticket from an event id of the form `SEQ~TICKET`, or "" if it has none."""
    return last_event_id.partition(SEPARATOR)[2]


class EventIds:
    """Generates the ids of one stream's server-sent events. `renew` returns a fresh ticket to add
    to each id, and is None if the client uses an API key."""

    def __init__(self, renew: Callable[[], str] | None, last_seq: str) -> None:
        """`last_seq`: the seq that the client sent in `Last-Event-ID`, or ""."""
        self._renew = renew
        self._last = last_seq.encode()
        self._highest = int(last_seq) if last_seq.isdecimal() else 0

    def for_seq(self, seq: int, is_branch: bool = False) -> bytes:
        """Return the event id for a message. Ids decrease only when the active branch changes, so
        that an update to an earlier message does not rewind the client."""
        self._highest = seq if is_branch else max(self._highest, seq)
        self._last = b"%d" % self._highest
        return self._last + self._ending()

    def heartbeat(self) -> bytes:
        """Return a heartbeat as an SSE comment. If the stream uses a ticket, the heartbeat also
        repeats the last event id with a renewed ticket."""
        if self._renew is None:
            return b": heartbeat\n\n"
        return b": heartbeat\nid: %b%b\n\n" % (self._last, self._ending())

    def _ending(self) -> bytes:
        return b"" if self._renew is None else (SEPARATOR + self._renew()).encode()


def _signature(secret: bytes, context_id: str, fields: bytes) -> bytes:
    # The length is signed too. Otherwise the end of a key id could be moved to the beginning of the
    # context id.
    signed = struct.pack(">I", len(fields)) + fields + context_id.encode()
    return hmac.new(secret, signed, sha256).digest()[:_SIGNATURE_BYTES]
