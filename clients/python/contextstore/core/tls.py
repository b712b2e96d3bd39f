"""Builds the TLS context of the clients' default transports."""

import os
import ssl
from functools import lru_cache

import httpx2


def trusted() -> ssl.SSLContext:
    """Return a TLS context that trusts the CAs in `CONTEXTSTORE_CA_CERT`, or by default the
    system's."""
    names = ("CONTEXTSTORE_CA_CERT", "SSL_CERT_FILE", "SSL_CERT_DIR")
    return _tls_context(*(os.environ.get(name, "").strip() for name in names))


@lru_cache(maxsize=1)
def _tls_context(authorities: str, *_read_by_httpx2: str) -> ssl.SSLContext:
    """Create a TLS context that trusts the CAs in the PEM text `authorities`, or the default CAs if
    it is empty.

    The result is cached, because loading the default CAs takes about 50 ms. Pass the values of
    `SSL_CERT_FILE` and `SSL_CERT_DIR` too, so that changing them invalidates the cache.
    """
    if not authorities:
        return httpx2.create_ssl_context()
    try:
        return ssl.create_default_context(cadata=authorities)
    except ssl.SSLError, TypeError:
        raise ValueError(
            "CONTEXTSTORE_CA_CERT must be the text of a PEM file, not its path."
        ) from None
