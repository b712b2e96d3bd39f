"""Stream tickets: signed tokens with which a browser can follow one context without an API key.

The node does not store them. There are two kinds:

- A ticket for connecting. It goes in the URL, because `EventSource` cannot set
  headers. It expires quickly, because URLs end up in logs.
- A longer-lived ticket for reconnecting. The server puts it in each event's id
  (`17~TICKET`), which the browser sends back as `Last-Event-ID`.

Access lasts at most one hour in total. It ends sooner if the context is permanently deleted, or if
the API key that created the ticket is revoked.
"""

import base64
import hmac
import struct
from collections.abc import Callable
from dataclasses import dataclass, replace
from hashlib import sha256

from context_node.http.responses import Unauthenticated
from context_node.state.api.context_keys import ContextKey

SEPARATOR = "~"
ACCESS_S = 3600.0
"""The seconds for which a browser can keep streaming with one ticket (its temporary access token),
including reconnects. After that it needs a new ticket."""

_FIELDS = struct.Struct(">ddq")
"""The binary layout of the numbers in a ticket, the signed token that lets a browser stream a
context's events.

1. The Unix time after which the ticket cannot open new streams.
2. The Unix time at which open streams are closed.
3. A number that changes if the context is erased and recreated, or -1 if unknown.
"""
_SIGNATURE_BYTES = 16


@dataclass(frozen=True, slots=True)
class Ticket:
    """A signed permission to stream one context without an API key. Times are seconds since the
    epoch."""

    context_id: str
    incarnation: int | None
    """Tells apart contexts that have had the same id, so that this access token cannot open a
    context that was deleted and created again. None if the context did not exist when the token was
    issued."""
    key_id: str
    """The id of the API key on whose behalf a browser may open an event stream with this ticket."""
    expires_at: float
    """The Unix time after which this access token can no longer open a stream. Streams that are
    already open continue."""
    ends_at: float
    """The Unix time at which this access token stops working entirely. Even streams that are
    already open are closed then."""

    @property
    def context_key(self) -> ContextKey:
        return ContextKey(self.context_id, self.incarnation)

    @property
    def origin(self) -> tuple[str, str, float]:
        """An identifier that this access token shares with all its renewals.

        Open streams are counted by this identifier, so a client cannot exceed its limit by renewing
        the token.
        """
        return self.context_id, self.key_id, self.ends_at


class Tickets:
    """Issues and verifies tickets: signed tokens that let a browser open a stream without an API
    key.

    Args:
        keys: Returns the signing keys. During a rotation there are two, and tickets are signed
            with both, so that a node needs only one of them.
        ttl_s: How long a ticket is valid.
        now: Returns the Unix time in seconds.
    """

    def __init__(
        self, keys: Callable[[], tuple[bytes, ...]], ttl_s: float, now: Callable[[], float]
    ) -> None:
        self._keys = keys
        self.ttl_s = ttl_s
        self._now = now

    def issue(self, context_id: str, incarnation: int | None, key_id: str) -> str:
        """Create a short-lived signed token with which a browser can open a context's event stream.

        Args:
            context_id: The context to which the token gives access.
            incarnation: Tells that context apart from a later one with the same id. None if it does
                not exist yet.
            key_id: The id of the API key on whose behalf the browser acts.
        """
        now = self._now()
        return self._sign(Ticket(context_id, incarnation, key_id, now + self.ttl_s, now + ACCESS_S))

    def renew(self, ticket: Ticket) -> str:
        """Return a newly signed ticket with a later expiry, so that a browser can reconnect.

        A ticket lets a browser open a chat's event stream without an API key. Even with renewals,
        access ends `ACCESS_S` seconds after the first ticket was issued.
        """
        expires_at = ticket.ends_at
        # A ticket issued before its context existed would open any later context with this id, so
        # it must stay short-lived.
        if not ticket.context_key.is_bound:
            expires_at = min(expires_at, self._now() + self.ttl_s)
        return self._sign(replace(ticket, expires_at=expires_at))

    def verify(self, text: str, context_id: str) -> Ticket | None:
        """Verify and decode a browser's signed stream token. Returns None if it is invalid, has
        expired or was issued for another context."""
        # During a key rotation, the text has one signed copy for each of the two keys.
        for signed in text.split(".", 1):
            ticket = self._read(signed, context_id)
            if ticket is not None and self._now() < ticket.expires_at:
                return ticket
        return None

    def left_s(self, ticket: Ticket) -> float:
        """Return the seconds until the streams of a ticket end."""
        return max(0.0, ticket.ends_at - self._now())

    def check_not_ended(self, ticket: Ticket) -> None:
        """Raise `Unauthenticated` if an open event stream has outlived its `ticket`, the temporary
        token that authorized it."""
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
    """Extract the seq from the `Last-Event-ID` of a client that resumes an event stream. The id is
    either `SEQ` or `SEQ~TICKET`, where the ticket is a browser's access token."""
    return last_event_id.partition(SEPARATOR)[0]


def ticket_in(last_event_id: str) -> str:
    """Extract the access token that a browser sends back when it reconnects to a stream. Its
    `Last-Event-ID` header has the form `SEQ~TOKEN`. Returns "" if there is no token."""
    return last_event_id.partition(SEPARATOR)[2]


class EventIds:
    """Generates the `id:` field of the server-sent events in one stream.

    A browser sends the last id back when it reconnects, so the id holds the seq at which to resume.
    If the browser uses a short-lived access token, a renewed token is appended (`SEQ~TOKEN`),
    because the original may have expired by then.
    """

    def __init__(self, renew: Callable[[], str] | None, last_seq: str) -> None:
        """Prepare to generate the `id` fields for a stream of server-sent events. A browser sends
        the last id back when it reconnects.

        Args:
            renew: Returns a fresh access token to embed in an id, which authenticates the
                reconnection. None if the client uses an API key.
            last_seq: The seq from the client's `Last-Event-ID` header, or "" if it has none.
        """
        self._renew = renew
        self._last = last_seq.encode()
        self._highest = int(last_seq) if last_seq.isdecimal() else 0

    def for_seq(self, seq: int, is_branch: bool = False) -> bytes:
        """Return the `id` field for a server-sent event about message `seq`.

        The id holds the highest seq sent so far, so that a client can resume there after
        reconnecting. Pass `is_branch=True` to reset it to `seq` when the chat is rewound, as after
        an edit.
        """
        # An update to an old message must not make a reconnecting client replay the later ones.
        self._highest = seq if is_branch else max(self._highest, seq)
        self._last = b"%d" % self._highest
        return self._last + self._ending()

    def heartbeat(self) -> bytes:
        """Return a keep-alive message for a Server-Sent Events stream.

        If the browser authenticates with a temporary token, the message includes a renewed token,
        so that the browser can reconnect even after a long idle period.
        """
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
