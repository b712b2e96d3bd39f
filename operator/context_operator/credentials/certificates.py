"""Creates and checks TLS certificates in PEM form.

The certificates follow RFC 5280 §4.2 closely enough to pass Python's VERIFY_X509_STRICT. Keys are
generated from the system's random source and use ECDSA on P-256, which all clients of the last ten
years accept.
"""

import ipaddress
import re
import ssl
import tempfile
from collections.abc import Iterable
from contextlib import suppress
from datetime import datetime, timedelta
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from context_operator.resources.tls import Pair

AUTHORITY_DAYS, CERTIFICATE_DAYS = 3650, 365
CLOCKS_DIFFER = timedelta(minutes=10)
"""How far certificates are backdated, so that machines with slow clocks accept them."""

PEM = re.compile("-----BEGIN CERTIFICATE-----[^-]+-----END CERTIFICATE-----")


class BadCertificate(Exception):
    """A TLS certificate cannot be used. The message says why and what to do, and never quotes the
    private key."""


def make_authority(name: str, now: datetime) -> Pair:
    """Create a certificate authority (CA) that can sign the nodes' certificates, but no other CAs
    (RFC 5280 §4.2.1.9, path length 0)."""
    return _authority(_name(name), ec.generate_private_key(ec.SECP256R1()), now)


def renew_authority(authority: Pair, now: datetime) -> Pair:
    """Renew a CA certificate if less than a third of its lifetime is left, or else return it
    unchanged. The name and key stay the same, so clients can use the old certificate until it
    expires. Raises `ValueError` or `TypeError` if the CA is invalid."""
    found = _first(authority.certificate)
    if not _is_due(found, now):
        return authority
    return _authority(found.subject, _signing_key(authority), now)


def _authority(subject: x509.Name, key: ec.EllipticCurvePrivateKey, now: datetime) -> Pair:
    builder = _builder(subject, subject, key, now, AUTHORITY_DAYS)
    builder = builder.add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
    builder = builder.add_extension(_usage(signs_certificates=True), critical=True)
    return Pair(_pem(builder.sign(key, hashes.SHA256())), _key_pem(key))


def issue(authority: Pair, hosts: Iterable[str], now: datetime) -> Pair:
    """Issue a TLS certificate signed by the CA `authority`, valid for both server and client
    authentication. `hosts` may contain DNS names, wildcard names and IP addresses."""
    hosts = list(hosts)
    signer = x509.load_pem_x509_certificate(authority.certificate.encode())
    signing_key = _signing_key(authority)
    key = ec.generate_private_key(ec.SECP256R1())
    builder = _builder(_name(hosts[0]), signer.subject, key, now, CERTIFICATE_DAYS)
    identifier = x509.AuthorityKeyIdentifier.from_issuer_public_key(signing_key.public_key())
    for extension, is_critical in (
        (x509.BasicConstraints(ca=False, path_length=None), True),
        (_usage(signs_certificates=False), True),
        (
            x509.ExtendedKeyUsage(
                [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
            ),
            False,
        ),
        (x509.SubjectAlternativeName([_general(host) for host in hosts]), False),
        (identifier, False),
    ):
        builder = builder.add_extension(extension, critical=is_critical)
    return Pair(_pem(builder.sign(signing_key, hashes.SHA256())), _key_pem(key))


def is_good(pair: Pair, authority: str, hosts: Iterable[str], now: datetime) -> bool:
    """Return whether a TLS certificate can stay in use without renewal. It must match its private
    key, be signed by `authority`, cover all `hosts`, and have over a third of its lifetime left."""
    try:
        _check_form(pair, authority, hosts, now)
    except BadCertificate:
        return False
    return not _is_due(_first(pair.certificate), now)


def check(pair: Pair, authority: str, hosts: Iterable[str], now: datetime) -> None:
    """Raise `BadCertificate` unless the certificate in `pair` is valid for all `hosts` and trusted
    by the CAs in `authority`.

    The check includes a trial TLS handshake, so it takes a few milliseconds and writes temporary
    files.
    """
    _check_form(pair, authority, hosts, now)
    _check_handshake(pair, authority)


def _check_form(pair: Pair, authority: str, hosts: Iterable[str], now: datetime) -> None:
    try:
        found = _first(pair.certificate)
        key = serialization.load_pem_private_key(pair.key.encode(), password=None)
    except (ValueError, TypeError) as error:
        raise BadCertificate(
            f"tls.crt and tls.key must be PEM, the key without a password: {error}"
        ) from error
    if found.public_key() != key.public_key():
        raise BadCertificate("tls.key is not the key of tls.crt.")
    if now >= found.not_valid_after_utc:
        raise BadCertificate(f"tls.crt expired on {found.not_valid_after_utc:%Y-%m-%d}.")
    if missing := [host for host in hosts if host.lower() not in _hosts(found)]:
        raise BadCertificate(
            f"tls.crt does not name {', '.join(missing)} among its subject alternative names."
        )
    _check_chain(pair.certificate, authority)


def blocks(pem: str) -> list[str]:
    """Split a PEM text into its certificates, in order and without duplicates."""
    return list(dict.fromkeys(PEM.findall(pem.replace("\r\n", "\n"))))


def join(*pems: str) -> str:
    """Join PEM texts without duplicate certificates."""
    return "".join(f"{block}\n" for block in blocks("\n".join(pems)))


def _is_due(found: x509.Certificate, now: datetime) -> bool:
    life = found.not_valid_after_utc - found.not_valid_before_utc
    return now >= found.not_valid_after_utc - life / 3


def _signing_key(authority: Pair) -> ec.EllipticCurvePrivateKey:
    key = serialization.load_pem_private_key(authority.key.encode(), password=None)
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise TypeError("its key is not an ECDSA key")
    return key


def _check_chain(certificate: str, authority: str) -> None:
    """Check that a PEM certificate chain leads to one of the CAs in `authority`. Raises
    `BadCertificate` if it does not."""
    try:
        trusted = [x509.load_pem_x509_certificate(block.encode()) for block in blocks(authority)]
        chain = [x509.load_pem_x509_certificate(block.encode()) for block in blocks(certificate)]
    except ValueError as error:
        raise BadCertificate(
            f"ca.crt or tls.crt holds a certificate that cannot be read: {error}"
        ) from error
    if not trusted:
        raise BadCertificate(
            "ca.crt is missing: the operator and apps need the certificates of the authorities to"
            " verify the nodes."
        )
    last = chain[0]
    # The loop is bounded, because certificates can sign each other in a cycle.
    for _ in range(len(chain) + 1):
        if any(_is_signed(last, one) for one in trusted):
            return
        last = next((one for one in chain[1:] if one is not last and _is_signed(last, one)), last)
    raise BadCertificate(
        "tls.crt is not signed by an authority of ca.crt; append the intermediate certificates to"
        " tls.crt."
    )


def _check_handshake(pair: Pair, authority: str) -> None:
    """Test a certificate in an in-memory TLS handshake, to catch anything that OpenSSL rejects
    before the nodes get it."""
    # `load_cert_chain` reads only files.
    with tempfile.TemporaryDirectory() as folder:
        paths = {name: Path(folder) / name for name in ("crt", "key", "ca")}
        for path in paths.values():
            path.touch(mode=0o600)
        for name, text in (("crt", pair.certificate), ("key", pair.key), ("ca", authority)):
            paths[name].write_text(text)
        try:
            server = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
            server.load_cert_chain(paths["crt"], paths["key"], password="")
            client = ssl.create_default_context(cafile=paths["ca"])
            # `_check_form` has already checked the host names.
            client.check_hostname = False
            _handshake(server, client)
        except (ssl.SSLError, ValueError) as error:
            reason = (
                getattr(error, "verify_message", "") or getattr(error, "reason", "") or str(error)
            )
            raise BadCertificate(
                f"clients would not accept it: {reason.replace('_', ' ').lower()}."
            ) from None


def _handshake(accepting: ssl.SSLContext, dialing: ssl.SSLContext) -> None:
    """Run a TLS handshake in memory between a server (`accepting`) and a client (`dialing`). Raises
    `ssl.SSLError` if it fails."""
    up, down = ssl.MemoryBIO(), ssl.MemoryBIO()
    sides = [dialing.wrap_bio(down, up), accepting.wrap_bio(up, down, server_side=True)]
    # The two sides take turns, each going as far as it can with the bytes it has received.
    for side in sides * 3:
        with suppress(ssl.SSLWantReadError):
            side.do_handshake()


def _is_signed(found: x509.Certificate, by: x509.Certificate) -> bool:
    try:
        found.verify_directly_issued_by(by)
    except Exception:  # raises different errors for each signature algorithm; all mean no
        return False
    return True


def _hosts(found: x509.Certificate) -> set[str]:
    try:
        names = found.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound:
        return set()
    return {
        str(one.value).lower() for one in names if isinstance(one, x509.DNSName | x509.IPAddress)
    }


def _first(pem: str) -> x509.Certificate:
    return x509.load_pem_x509_certificate(pem.encode())


def _builder(
    subject: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePrivateKey, now: datetime, days: int
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - CLOCKS_DIFFER)
        .not_valid_after(now + timedelta(days=days))
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key.public_key()), critical=False)
    )


def _usage(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        encipher_only=False,
        decipher_only=False,
    )


def _name(text: str) -> x509.Name:
    # RFC 5280 limits common names to 64 characters. Only the alternative names are checked.
    return x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, text[:64])])


def _general(host: str) -> x509.GeneralName:
    try:
        return x509.IPAddress(ipaddress.ip_address(host))
    except ValueError:
        return x509.DNSName(host)


def _pem(certificate: x509.Certificate) -> str:
    return certificate.public_bytes(serialization.Encoding.PEM).decode()


def _key_pem(key: ec.EllipticCurvePrivateKey) -> str:
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    ).decode()
