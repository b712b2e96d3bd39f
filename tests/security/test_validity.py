"""The validity that a node reads from its certificate is the one that `cryptography` reads."""

from datetime import UTC, datetime, timedelta

import pytest
from cryptography import x509

from context_node.base.security.tls import Validity, shortest_validity
from context_operator.credentials.certificates import issue, make_authority

NOW = datetime(2026, 5, 17, 12, 30, 45, tzinfo=UTC)


@pytest.mark.parametrize("years", [0, 30, -40])
def test_the_dates_are_those_of_the_certificate(years: int) -> None:
    """From 2050 on, dates have another encoding."""
    pem = make_authority("a", NOW + timedelta(days=365 * years)).certificate
    known = x509.load_pem_x509_certificate(pem.encode())
    assert shortest_validity(pem) == Validity(
        known.not_valid_before_utc.timestamp(), known.not_valid_after_utc.timestamp()
    )


def test_the_certificate_that_ends_first_counts() -> None:
    authority = make_authority("a", NOW)
    leaf = issue(authority, ["h"], NOW).certificate
    assert shortest_validity(f"text\n{authority.certificate}\nmore\n{leaf}") == shortest_validity(
        leaf
    )
    assert shortest_validity("no certificate") is None
