"""TLS contexts that reload their files, so that new certificates take effect without a restart."""

import logging
import os
import ssl
from collections.abc import Callable
from pathlib import Path
from typing import Any

logger = logging.getLogger(__name__)


class FollowingContext(ssl.SSLContext):
    """An SSL context that reloads its certificate files for the next connection when they change.

    If the new files are invalid, the last valid ones stay in use. Each reload creates a new inner
    context, because a context cannot remove a certificate authority that it has loaded.
    """

    def __new__(cls, protocol: int, *_: object) -> FollowingContext:
        return super().__new__(cls, protocol)

    def __init__(self, _protocol: int, load: Callable[[], ssl.SSLContext], *paths: Path) -> None:
        """Create the first inner context by calling `load`, which reads the files in `paths`. An
        `OSError` from `load` is propagated."""
        self._load, self._paths = load, paths
        self._seen = self._fingerprints()
        self._present = load()

    def wrap_bio(self, *arguments: Any, **options: Any) -> ssl.SSLObject:
        if (seen := self._fingerprints()) != self._seen:
            self._seen = seen
            try:
                self._present = self._load()
            except OSError as error:
                logger.warning(
                    "%s is invalid; the last valid one stays: %s",
                    self._paths[0],
                    error,
                    extra={"event": "certificate_not_reloaded"},
                )
        return self._present.wrap_bio(*arguments, **options)

    def _fingerprints(self) -> object:
        try:
            found = [path.stat() for path in self._paths]
        except OSError:
            return None
        return [(each.st_ino, each.st_mtime_ns, each.st_size) for each in found]


def serving(certificate: Path, key: Path) -> ssl.SSLContext:
    """Return the TLS context for the gateway's HTTPS port. Raises `OSError` for invalid PEM."""

    def load() -> ssl.SSLContext:
        context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        # The empty password stops OpenSSL from prompting on the terminal.
        context.load_cert_chain(certificate, key, password="")
        return context

    return FollowingContext(ssl.PROTOCOL_TLS_SERVER, load, certificate, key)


def trusting(authorities: Path | None) -> ssl.SSLContext:
    """Return the TLS context for connections to the store.

    It trusts the certificate authorities in the file `authorities`, or else the PEM text in
    `CONTEXTSTORE_CA_CERT`, or else the system's authorities. Raises `OSError` for invalid PEM.
    """
    if authorities is None:
        text = os.environ.get("CONTEXTSTORE_CA_CERT", "").strip()
        return ssl.create_default_context(cadata=text.encode("ascii", "ignore").decode() or None)
    return FollowingContext(
        ssl.PROTOCOL_TLS_CLIENT, lambda: ssl.create_default_context(cafile=authorities), authorities
    )
