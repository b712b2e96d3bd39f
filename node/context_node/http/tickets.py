"""Stream tickets: signed tokens with which a browser can follow one context without an API key.

A browser's `EventSource` cannot set headers, so the ticket goes in the URL. URLs end up in logs, so
this first ticket expires quickly.

To let the browser reconnect later, the server puts a longer-lived ticket in each event's id, after
the seq: `17~TICKET`. `EventSource` sends that id back in the `Last-Event-ID` header.

Access ends one hour (`ACCESS_S`) after the first ticket was issued. It ends sooner if the context
is permanently deleted, or if the API key that created the ticket is revoked. Nodes do not store
tickets.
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
"""The seconds for which a browser can keep streaming with one ticket (its temporary access token),
including reconnects. After that it needs a new ticket."""

_FIELDS = struct.Struct(">ddq")
"""The binary layout of the numbers in a signed stream token.

1. The Unix time after which the token cannot open new streams.
2. The Unix time at which its open streams are closed.
3. A number that distinguishes the context from others that have had its id, or -1 if unknown.
"""
_SIGNATURE_BYTES = 16


@dataclass(frozen=True, slots=True)
class Ticket:
    """A signed permission to stream one context without an API key. Times are seconds since the
    epoch."""

    context_id: str
    incarnation: int | None
    """A context's id can be reused after the context is erased. This number identifies the
    particular context that the token is for, so that it cannot open a later one. None if the
    context did not exist when the token was issued."""
    key_id: str
    """The id of the API key that created the ticket."""
    expires_at: float
    """The Unix time after which this access token can no longer open a stream. Streams that are
    already open continue."""
    ends_at: float
    """The Unix time at which all access through this token ends, and any streams still open are
    closed."""

    @property
    def origin(self) -> tuple[str, str, float]:
        """An identifier shared by this access token and all its renewed copies. Open streams are
        counted under it, so that renewing a token does not bypass the limit on streams per
        token."""
        return self.context_id, self.key_id, self.ends_at


class Tickets:
    """Issues and verifies tickets, the signed tokens with which browsers open streams without an
    API key. `now` returns seconds since the epoch.

    `keys` returns one signing key, or two during a rotation. A ticket is signed with each, so any
    node that has either key accepts it.
    """

    def __init__(
        self, keys: Callable[[], tuple[bytes, ...]], ttl_s: float, now: Callable[[], float]
    ) -> None:
        self._keys = keys
        self.ttl_s = ttl_s
        self._now = now

    def issue(self, context_id: str, incarnation: int | None, key_id: str) -> str:
        """Create a signed token that lets a browser open a stream of one context within `ttl_s`
        seconds, on behalf of the API key `key_id`.

        `incarnation` distinguishes the context from any later one that reuses its id. Pass None if
        the context does not exist yet.
        """
        now = self._now()
        return self._sign(Ticket(context_id, incarnation, key_id, now + self.ttl_s, now + ACCESS_S))

    def renew(self, ticket: Ticket) -> str:
        """Return a new signed copy of a browser's stream token with a later expiry, so that the
        browser can reconnect. Renewal never extends access beyond `ACCESS_S` seconds after the
        original was issued."""
        expires_at = ticket.ends_at
        # A ticket issued before its context existed would open any later context with this id, so
        # it must stay short-lived.
        if ticket.incarnation is None:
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

    def check_not_ended(self, ticket: Ticket) -> None:
        """Raise `Unauthenticated` if a stream opened with this temporary token has reached its time
        limit and must be closed."""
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
    """Return the access token from a `Last-Event-ID` header of the form `SEQ~TOKEN`, or "" if the
    header has only a seq."""
    return last_event_id.partition(SEPARATOR)[2]


class EventIds:
    """Generates the `id:` field of the server-sent events in one stream.

    A browser sends the last id back when it reconnects, so the id holds the seq at which to resume.
    If the browser authenticates with a temporary token, the id also holds a renewed token:
    `SEQ~TOKEN`.
    """

    def __init__(self, renew: Callable[[], str] | None, last_seq: str) -> None:
        """Start the event ids at `last_seq`, the seq that a reconnecting client sent in
        `Last-Event-ID`, or "" for a new stream. `renew` returns a fresh access token to add to each
        id, and is None if the client uses an API key."""
        self._renew = renew
        self._last = last_seq.encode()
        self._highest = int(last_seq) if last_seq.isdecimal() else 0

    def for_seq(self, seq: int, is_branch: bool = False) -> bytes:
        """Return the SSE id for an event about the message `seq`. A reconnecting client resumes
        from this id, so it is normally the highest seq sent so far.

        Pass `is_branch=True` if the event switches an edited chat to another of its versions. The
        id is then reset to `seq`, even if that is lower.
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
