"""Builds a node's `SSLContext`s from PEM files, and reloads them when the files change.

Connections between nodes use mutual TLS. Clients of the HTTP API need no certificate, because they
have API keys.

A reload applies to all new connections, including the removal of a CA, and leaves open connections
alone. If the new files are invalid, the old certificates stay in use.
"""

import os
import re
import ssl
from collections.abc import Iterator
from dataclasses import dataclass
from datetime import UTC, datetime
from pathlib import Path

from context_node.base.security.files import Reloadable

UTC_TIME, EXPLICIT_VERSION = 0x17, 0xA0
CERTIFICATE = re.compile("-----BEGIN CERTIFICATE-----[^-]*-----END CERTIFICATE-----")
"""Matches one PEM certificate, without the explanatory text that some tools write before it."""


@dataclass(frozen=True, slots=True)
class Validity:
    """The validity period of a certificate, as Unix times in seconds."""

    begins: float
    ends: float


def shortest_validity(pem: str) -> Validity | None:
    """Return the validity period of the certificate in `pem` that expires first, or None if there
    is no certificate."""
    found = [_validity(ssl.PEM_cert_to_DER_cert(block)) for block in CERTIFICATE.findall(pem)]
    return min(found, key=lambda one: one.ends, default=None)


class TlsError(Exception):
    """The TLS files are missing or invalid. The message names them and the reason, never the
    content of a key."""


@dataclass(frozen=True, slots=True)
class TlsFiles:
    """The paths of the PEM files that configure TLS on one of a node's ports."""

    certificate: Path
    """The node's certificate, followed by the intermediate certificates."""
    key: Path
    """The private key, without a password."""
    authority: Path | None = None
    """The CA certificates against which other nodes are verified in mutual TLS. None for the HTTP
    API's port, where clients need no certificate."""


class Credentials(Reloadable):
    """Holds the `SSLContext`s of one port, and rebuilds them when the certificate files change. Use
    it only from the event loop's thread; a reload takes about 1 ms."""

    to_peers: ssl.SSLContext | None
    """The TLS context for connecting to other nodes. A reload replaces it, so read it again for
    each connection."""
    validity: Validity | None
    """The validity period of the node's TLS certificate. If an intermediate certificate expires
    sooner, its period is given instead."""

    def __init__(self, files: TlsFiles) -> None:
        """Load the certificate, key and CAs. Missing or invalid files raise `TlsError`, so that a
        node that is configured for TLS never starts without it."""
        self.files = files
        super().__init__(files.certificate, files.key, files.authority)
        # Listening sockets keep this context. The SNI callback switches each new connection to the
        # newest context.
        self.listening = _context(files, ssl.PROTOCOL_TLS_SERVER)
        self.listening.sni_callback = self._hand_over

    def _load(self) -> None:
        files = self.files
        accepting = _context(files, ssl.PROTOCOL_TLS_SERVER)
        dialing = None if files.authority is None else _context(files, ssl.PROTOCOL_TLS_CLIENT)
        validity = shortest_validity(files.certificate.read_text("utf-8", "replace"))
        self._accepting, self.to_peers, self.validity = accepting, dialing, validity

    def _hand_over(
        self, connection: ssl.SSLObject, _name: str | None, _context: ssl.SSLContext
    ) -> None:
        connection.context = self._accepting


def _validity(der: bytes) -> Validity:
    # Parse the DER by hand (RFC 5280, section 4.1). Python's `ssl` reports dates only for a peer's
    # certificate, and two dates do not justify another dependency.
    _, certificate = next(_elements(der))
    _, signed = next(_elements(certificate))
    fields = [content for tag, content in _elements(signed) if tag != EXPLICIT_VERSION]
    _serial_number, _signature, _issuer, validity = fields[:4]
    begins, ends = _elements(validity)
    return Validity(_time(*begins), _time(*ends))


def _elements(der: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the tag and content of each element in DER-encoded data."""
    while der:
        tag, length, der = der[0], der[1], der[2:]
        # In DER's long form, the low seven bits give the number of bytes that hold the length.
        if length & 0x80:
            size = length & 0x7F
            length, der = int.from_bytes(der[:size], "big"), der[size:]
        yield tag, der[:length]
        der = der[length:]


def _time(tag: int, text: bytes) -> float:
    digits = text.decode("ascii")
    if tag == UTC_TIME:
        # Two digits for the year: 1950 to 2049.
        digits = ("19" if digits >= "5" else "20") + digits
    return datetime.strptime(digits, "%Y%m%d%H%M%SZ").replace(tzinfo=UTC).timestamp()


def _context(files: TlsFiles, protocol: int) -> ssl.SSLContext:
    """Build an `SSLContext` from the PEM files, for a server or a client as `protocol` says. Raises
    `TlsError`."""
    # The system's CAs are not loaded: nodes trust only the given CAs, and clients have no
    # certificates.
    context = ssl.SSLContext(protocol)
    # All nodes support TLS 1.3, so older versions are not needed between them.
    oldest = ssl.TLSVersion.TLSv1_2 if files.authority is None else ssl.TLSVersion.TLSv1_3
    context.minimum_version = oldest
    for path in (files.certificate, files.key):
        try:
            path.open("rb").close()
        except OSError as error:
            raise TlsError(f"{path} cannot be read: {error.strerror}") from error
    try:
        # Without this argument, a key with a password would prompt on the terminal.
        context.load_cert_chain(os.fspath(files.certificate), os.fspath(files.key), password="")
    except (OSError, ssl.SSLError, ValueError) as error:
        raise TlsError(
            f"{files.certificate} and {files.key} are not a certificate and its private key:"
            f" {_reason(error)}"
        ) from error
    if files.authority is not None:
        try:
            context.load_verify_locations(cafile=os.fspath(files.authority))
        except (OSError, ssl.SSLError) as error:
            raise TlsError(
                f"{files.authority} contains no valid CA certificates: {_reason(error)}"
            ) from error
        context.verify_mode = ssl.CERT_REQUIRED
    return context


def _reason(error: BaseException) -> str:
    return (
        (
            getattr(error, "reason", None)
            or getattr(error, "strerror", None)
            or str(error)
            or type(error).__name__
        )
        .replace("_", " ")
        .lower()
    )
