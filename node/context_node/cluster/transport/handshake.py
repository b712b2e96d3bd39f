"""The handshake by which two nodes prove to each other that they know the cluster's shared secret.

1. The connecting node (the *dialer*) sends its identity and a random nonce.
2. The listening node replies with its own identity and nonce.
3. The dialer confirms.

Each message carries a MAC over all messages so far, keyed with the secret. Because that includes
both nonces, a recorded handshake cannot be replayed. The keys for the later traffic are derived in
the same way. A peer that does not know the secret is told nothing but "refused".

While the secret is being rotated, the listener accepts both the old and the new one, and uses
whichever the dialer chose.

The later traffic is encrypted. The handshake is not, so without TLS an eavesdropper can read the
nodes' names and ids.
"""

import hmac
from collections.abc import Callable
from dataclasses import dataclass
from hashlib import blake2b
from typing import Annotated

import msgspec

MAGIC = b"CTXP"
VERSION = 2
"""The version of the wire protocol. Nodes with different versions never connect, so raising it
rules out a rolling upgrade."""
NONCE_BYTES = 32
BODY_BYTES_MAX = 4096
NODE_NUMBERS = 1 << 24
NAME_CHARS_MAX = 255

_HEADER_BYTES = len(MAGIC) + 1 + 2
_MAC_BYTES = 32
_NO_PROOF = bytes(_MAC_BYTES)

_Name = Annotated[str, msgspec.Meta(max_length=NAME_CHARS_MAX)]


@dataclass(frozen=True, slots=True)
class PeerIdentity:
    """The identity that a node presents when it connects to another. Raises `ValueError` if the
    node number is out of range or a string is too long."""

    cluster_id: str
    """The id of the node's cluster, in hex; empty if it is in no cluster."""
    node: int
    """The node's number, in [0, 2**24); 0 if it is in no cluster."""
    store: str
    """The UUID of the node's data directory, in hex."""
    name: str
    """The node's human-readable name."""
    revision: int = 0
    """The newest feature level that the node supports. Releases up to 0.5 do not state it."""

    def __post_init__(self) -> None:
        if not 0 <= self.node < NODE_NUMBERS:
            raise ValueError(f"a node's number is in [0, {NODE_NUMBERS}), not {self.node}")
        if max(len(self.cluster_id), len(self.store), len(self.name)) > NAME_CHARS_MAX:
            raise ValueError(
                f"cluster id, store and name have at most {NAME_CHARS_MAX} characters each"
            )


class HandshakeRefused(Exception):
    """The authentication handshake with another node has failed. The exception's message gives the
    reason. `response` holds any bytes to send to that node before closing the connection."""

    def __init__(self, reason: str, response: bytes = b"") -> None:
        super().__init__(reason)
        self.response = response


class SecretMismatch(HandshakeRefused):
    """The peer could not prove that it knows the cluster's shared secret."""


@dataclass(frozen=True, slots=True)
class Session:
    """The result of a successful handshake: the other node's identity, and the keys that
    protect the traffic in each direction. `rest` holds any normal traffic that arrived
    together with the end of the handshake."""

    peer: PeerIdentity
    send_key: bytes
    receive_key: bytes
    rest: bytes


class _Hello(msgspec.Struct, frozen=True, array_like=True, tag="hello"):
    """The first message that each node sends on a new connection, with its identity and a random
    nonce."""

    cluster_id: _Name
    node: Annotated[int, msgspec.Meta(ge=0, lt=NODE_NUMBERS)]
    store: _Name
    name: _Name
    nonce: Annotated[bytes, msgspec.Meta(min_length=NONCE_BYTES, max_length=NONCE_BYTES)]
    # The UUID of the data directory that the dialer expects the other node to have. Empty if any
    # node will do, and in the listener's hello.
    expects: _Name
    revision: int = 0
    # Always sent as true, or a node of 0.6 would not encrypt. Releases up to 0.5 do not send it.
    encrypts: bool = False


class _Proof(msgspec.Struct, frozen=True, array_like=True, tag="proof"):
    """The last handshake message, sent by the connecting node. It has no fields, because its MAC
    alone proves that the node knows the cluster's secret."""


class _Refused(msgspec.Struct, frozen=True, array_like=True, tag="refused"):
    reason: _Name


_Body = _Hello | _Proof | _Refused
_bodies: msgspec.msgpack.Decoder[_Body] = msgspec.msgpack.Decoder(_Body)
_encode = msgspec.msgpack.Encoder().encode


ROOT = b"ctxp root"
"""A domain-separation label for key derivation. The key that authenticates connections between
nodes is derived from this label and the cluster's shared secret."""


class Handshake:
    """One side of the handshake in which two nodes prove that they know the cluster's secret.

    Args:
        me: This node's identity.
        roots: A key for each secret that this side accepts. The connecting side passes just one.
        nonce: Fresh random bytes.
        expects: None on the listening side. On the connecting side, the UUID of the other node's
            data directory, or an empty string to accept any node that encrypts its frames.
        release_error: Returns why the other node's release is refused, or an empty string.
    """

    def __init__(
        self,
        me: PeerIdentity,
        roots: tuple[bytes, ...],
        nonce: bytes,
        expects: str | None,
        release_error: Callable[[PeerIdentity], str],
    ) -> None:
        self._me = me
        self._release_error = release_error
        self.roots = roots
        """The keys with which the other node may authenticate, one for each accepted cluster
        secret. After authentication, this holds only the key that was used."""
        self._nonce = nonce
        self._expects = expects
        self._peer: PeerIdentity | None = None
        self._transcript = b""
        self._buffer = bytearray()
        self.session: Session | None = None

    def start(self) -> bytes:
        """Return the bytes to send as soon as the socket opens. The connecting node speaks first,
        so on the listening side this returns `b""`."""
        return b"" if self._expects is None else self._say(self._hello(), b"ctxp dialer")

    def receive(self, data: bytes) -> bytes:
        """Process bytes received from the other node, and return the bytes to send back.
        `self.session` is set once the handshake has succeeded. Raises `HandshakeRefused` if it
        fails."""
        self._buffer += data
        response = b""
        while self.session is None and (body := self._take()) is not None:
            if isinstance(body, _Refused):
                raise HandshakeRefused(f"the peer refused: {body.reason}")
            response += self._on_hello(body) if self._peer is None else self._on_proof(body)
        return response

    def _on_hello(self, body: _Body) -> bytes:
        if not isinstance(body, _Hello):
            raise self._rejection("a hello was expected")
        self._peer = PeerIdentity(body.cluster_id, body.node, body.store, body.name, body.revision)
        if self._me.cluster_id and body.cluster_id and self._me.cluster_id != body.cluster_id:
            raise self._rejection("these nodes belong to different clusters")
        # A node that asks whoever is at an address needs only to be able to read the response.
        takes_any_release = self._expects == "" and body.encrypts
        if not takes_any_release and (error := self._release_error(self._peer)):
            raise self._rejection(error)
        if self._expects is None:
            if body.expects and body.expects != self._me.store:
                raise self._rejection("the node here has another data directory than expected")
            return self._say(self._hello(), b"ctxp listener")
        if self._expects and self._expects != body.store:
            raise self._rejection("the node here has another data directory than expected")
        proof = self._say(_Proof(), b"ctxp proof")
        self._finish()
        return proof

    def _on_proof(self, body: _Body) -> bytes:
        if not isinstance(body, _Proof):
            raise self._rejection("a proof was expected")
        self._finish()
        return b""

    def _finish(self) -> None:
        assert self._peer is not None
        from_dialer, from_listener = (
            self._mac(b"ctxp to listener", b""),
            self._mac(b"ctxp to dialer", b""),
        )
        keys = (
            (from_listener, from_dialer) if self._expects is None else (from_dialer, from_listener)
        )
        self.session = Session(self._peer, *keys, bytes(self._buffer))

    def _hello(self) -> _Hello:
        me, expects = self._me, self._expects or ""
        return _Hello(
            me.cluster_id,
            me.node,
            me.store,
            me.name,
            self._nonce,
            expects,
            me.revision,
            encrypts=True,
        )

    def _rejection(self, reason: str) -> HandshakeRefused:
        """Build the error that refuses an authenticated peer and tells it the reason."""
        return HandshakeRefused(reason, self._say(_Refused(reason), self._label_out()))

    def _anonymous_rejection(self, reason: str) -> HandshakeRefused:
        """Build the error that ends a handshake with an unauthenticated peer. The peer is told at
        most "refused", and never learns the `reason`."""
        body = _encode(_Refused("refused"))
        return HandshakeRefused(
            reason, _header(body) + body + _NO_PROOF if self._expects is None else b""
        )

    def _say(self, body: _Body, label: bytes) -> bytes:
        encoded = _encode(body)
        message = _header(encoded) + encoded
        message += self._mac(label, message)
        self._transcript += message
        return message

    def _take(self) -> _Body | None:
        """Remove the next handshake message from the receive buffer, verify it, and return it
        decoded. Returns None if it has not fully arrived, and raises `HandshakeRefused` if it is
        invalid."""
        buffer = self._buffer
        start = bytes(buffer[: len(MAGIC) + 1])
        if not MAGIC.startswith(start[: len(MAGIC)]):
            raise self._anonymous_rejection("the peer does not speak this protocol")
        if len(start) > len(MAGIC) and start[-1] != VERSION:
            raise self._anonymous_rejection(
                f"the peer speaks version {start[-1]} of the protocol, this node version {VERSION}."
                " Their releases cannot share a cluster: stop all nodes, and start them with one"
            )
        if len(buffer) < _HEADER_BYTES:
            return None
        size = int.from_bytes(buffer[_HEADER_BYTES - 2 : _HEADER_BYTES], "little")
        if size > BODY_BYTES_MAX:
            raise self._anonymous_rejection("the peer's hello is too large")
        end = _HEADER_BYTES + size + _MAC_BYTES
        if len(buffer) < end:
            return None
        message = bytes(buffer[:end])
        del buffer[:end]
        said, mac = message[:-_MAC_BYTES], message[-_MAC_BYTES:]
        proven = [
            root
            for root in self.roots
            if hmac.compare_digest(mac, self._mac(self._label_in(), said, root))
        ]
        if not proven:
            why = (
                "the peer refused without a reason or uses another secret"
                if self._expects is not None
                else "wrong secret"
            )
            raise SecretMismatch(why, self._anonymous_rejection(why).response)
        self.roots = (proven[0],)
        self._transcript += message
        try:
            return _bodies.decode(message[_HEADER_BYTES:-_MAC_BYTES])
        except msgspec.MsgspecError as error:
            raise self._rejection("the hello cannot be read") from error

    def _label_in(self) -> bytes:
        if self._expects is not None:
            return b"ctxp listener"
        return b"ctxp dialer" if self._peer is None else b"ctxp proof"

    def _label_out(self) -> bytes:
        return b"ctxp listener" if self._expects is None else b"ctxp proof"

    def _mac(self, label: bytes, message: bytes, root: bytes | None = None) -> bytes:
        key = self.roots[0] if root is None else root
        return blake2b(
            self._transcript + message, key=key, digest_size=_MAC_BYTES, person=label
        ).digest()


def _header(body: bytes) -> bytes:
    return MAGIC + bytes((VERSION,)) + len(body).to_bytes(2, "little")
