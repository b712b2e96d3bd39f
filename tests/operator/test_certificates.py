"""Certificates and their rotation: nodes that read changed files at different times can always
connect to each other."""

import itertools
from datetime import UTC, datetime, timedelta

import pytest
from cryptography import x509

from context_operator.credentials import certificates
from context_operator.credentials.certificates import (
    BadCertificate,
    check,
    is_good,
    issue,
    make_authority,
    renew_authority,
)
from context_operator.credentials.tls_keeper import SETTLE, MountedTls, rotate
from context_operator.resources.tls import Pair

NOW = datetime.now(UTC).replace(microsecond=0)
HOSTS = ["demo.apps.svc", "*.demo-peers.apps.svc", "127.0.0.1"]
AUTHORITY, OTHER = make_authority("one", NOW), make_authority("two", NOW)
GOOD = issue(AUTHORITY, HOSTS, NOW)


def test_issued_certificates_pass_the_check() -> None:
    check(GOOD, AUTHORITY.certificate, HOSTS, NOW)
    assert is_good(GOOD, AUTHORITY.certificate, HOSTS, NOW)


def test_a_certificate_is_renewed_when_a_third_of_its_life_is_left() -> None:
    life = timedelta(days=certificates.CERTIFICATE_DAYS)
    assert is_good(GOOD, AUTHORITY.certificate, HOSTS, NOW + life * 0.6)
    assert not is_good(GOOD, AUTHORITY.certificate, HOSTS, NOW + life * 0.7)


def test_certificates_outlive_the_renewal_of_their_authority() -> None:
    life = timedelta(days=certificates.AUTHORITY_DAYS)
    old = make_authority("old", NOW - life * 0.7)
    assert renew_authority(old, NOW - life * 0.1) == old
    new = renew_authority(old, NOW)
    assert (
        x509.load_pem_x509_certificate(new.certificate.encode()).not_valid_after_utc == NOW + life
    )
    check(issue(old, HOSTS, NOW), new.certificate, HOSTS, NOW)
    check(issue(new, HOSTS, NOW), old.certificate, HOSTS, NOW)


@pytest.mark.parametrize(
    ("pair", "authority", "hosts", "now", "message"),
    [
        (GOOD, "", HOSTS, NOW, "ca.crt is missing"),
        (GOOD, OTHER.certificate, HOSTS, NOW, "not signed by an authority"),
        (
            GOOD,
            AUTHORITY.certificate,
            [*HOSTS, "other.example"],
            NOW,
            r"does not name other\.example",
        ),
        (GOOD, AUTHORITY.certificate, HOSTS, NOW + timedelta(days=366), "expired on "),
        (Pair(GOOD.certificate, OTHER.key), AUTHORITY.certificate, HOSTS, NOW, "not the key of"),
        (Pair("nonsense", GOOD.key), AUTHORITY.certificate, HOSTS, NOW, "must be PEM"),
        (Pair(GOOD.certificate, "nonsense"), AUTHORITY.certificate, HOSTS, NOW, "must be PEM"),
        (Pair("", ""), AUTHORITY.certificate, HOSTS, NOW, "must be PEM"),
    ],
)
def test_an_invalid_certificate_is_refused_with_a_reason(
    pair: Pair, authority: str, hosts: list[str], now: datetime, message: str
) -> None:
    with pytest.raises(BadCertificate, match=message):
        check(pair, authority, hosts, now)


def test_issued_certificates_are_valid_for_servers_and_clients() -> None:
    signer = x509.load_pem_x509_certificate(GOOD.certificate.encode())
    assert {
        usage.dotted_string
        for usage in signer.extensions.get_extension_for_class(x509.ExtendedKeyUsage).value
    } == {
        "1.3.6.1.5.5.7.3.1",
        "1.3.6.1.5.5.7.3.2",
    }


def test_error_messages_contain_no_part_of_a_key() -> None:
    with pytest.raises(BadCertificate) as rejection:
        check(
            Pair(GOOD.certificate, GOOD.key.replace("PRIVATE", "STRANGE")),
            AUTHORITY.certificate,
            HOSTS,
            NOW,
        )
    assert GOOD.key.splitlines()[1] not in str(rejection.value)


# --- rotation ---------------------------------------------------------------------------------


def understands(one: MountedTls, other: MountedTls) -> bool:
    """Whether nodes with the files `one` and `other` can connect to each other."""
    signers = {GOOD: AUTHORITY, RENEWED: AUTHORITY, FOREIGN: OTHER}
    return all(
        set(certificates.blocks(signers[a.pair].certificate)) <= set(certificates.blocks(b.trust))
        for a, b in ((one, other), (other, one))
    )


RENEWED, FOREIGN = issue(AUTHORITY, HOSTS, NOW), issue(OTHER, HOSTS, NOW)


def steps(
    shown: MountedTls, pair: Pair, authority: str, every: timedelta
) -> list[tuple[datetime, MountedTls]]:
    """All changes of the mounted files with their times, until the rotation is complete."""
    found, now = [(NOW, shown)], NOW - every
    while now < NOW + 8 * SETTLE:
        now += every
        following = rotate(found[-1][1], pair, authority, now)
        if following != found[-1][1]:
            found.append((now, following))
    return found


def test_the_first_certificate_is_used_at_once() -> None:
    assert rotate(None, GOOD, AUTHORITY.certificate, NOW) == MountedTls(
        GOOD, AUTHORITY.certificate, f"{NOW:%Y-%m-%dT%H:%M:%SZ}"
    )


def test_a_renewal_by_the_same_authority_is_one_step() -> None:
    shown = MountedTls(GOOD, AUTHORITY.certificate, "2020-01-01T00:00:00Z")
    assert rotate(shown, RENEWED, AUTHORITY.certificate, NOW).pair == RENEWED


@pytest.mark.parametrize(
    "every", [timedelta(seconds=2), timedelta(minutes=1), timedelta(minutes=10)], ids=str
)
def test_a_new_authority_is_trusted_before_its_use_and_the_old_one_until_its_end(
    every: timedelta,
) -> None:
    shown = MountedTls(GOOD, certificates.join(AUTHORITY.certificate), "2020-01-01T00:00:00Z")
    found = steps(shown, FOREIGN, certificates.join(OTHER.certificate), every)
    assert [one.pair for _, one in found] == [GOOD, GOOD, FOREIGN, FOREIGN]
    assert certificates.blocks(found[-1][1].trust) == certificates.blocks(OTHER.certificate)
    # Nodes are at most one step apart, because all have read the last change before the next.
    for (at, one), (later, other) in itertools.pairwise(found):
        assert understands(one, other)
        assert later - at >= SETTLE or at == NOW


def test_a_rotation_can_be_reversed_halfway() -> None:
    shown = MountedTls(GOOD, certificates.join(AUTHORITY.certificate), "2020-01-01T00:00:00Z")
    half = rotate(shown, FOREIGN, certificates.join(OTHER.certificate), NOW)
    back = steps(half, GOOD, certificates.join(AUTHORITY.certificate), timedelta(minutes=1))
    assert all(one.pair == GOOD for _, one in back)
    assert certificates.blocks(back[-1][1].trust) == certificates.blocks(AUTHORITY.certificate)
