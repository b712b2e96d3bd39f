"""TLS contexts that follow their files, so that new certificates need no restart."""

import logging
import os
import ssl
from collections.abc import Callable
from pathlib import Path
from typing import Any

logger = logging.getLogger(__name__)


class FollowingContext(ssl.SSLContext):
    """Hands each new connection to a context of the present files. Invalid files never replace
    valid ones. A context cannot forget an authority, so each change makes a new one."""

    def __new__(cls, protocol: int, *_: object) -> "FollowingContext":
        return super().__new__(cls, protocol)

    def __init__(self, _protocol: int, load: Callable[[], ssl.SSLContext], *paths: Path) -> None:
        """`load` reads `paths`. Raises its `OSError`."""
        self._load, self._paths = load, paths
        self._seen = self._fingerprints()
        self._present = load()

    def wrap_bio(self, *arguments: Any, **options: Any) -> ssl.SSLObject:
        if (seen := self._fingerprints()) != self._seen:
            self._seen = seen
            try:
                self._present = self._load()
            except OSError as error:
                logger.warning("%s is invalid; the last valid one stays: %s", self._paths[0], error)
        return self._present.wrap_bio(*arguments, **options)

    def _fingerprints(self) -> object:
        try:
            found = [path.stat() for path in self._paths]
        except OSError:
            return None
        return [(each.st_ino, each.st_mtime_ns, each.st_size) for each in found]


def serving(certificate: Path, key: Path) -> ssl.SSLContext:
    """The context of the gateway's own port. Raises `OSError` for invalid PEM files."""

    def load() -> ssl.SSLContext:
        context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
        context.load_cert_chain(certificate, key, password="")  # It must not ask on the terminal.
        return context

    return FollowingContext(ssl.PROTOCOL_TLS_SERVER, load, certificate, key)


def trusting(authorities: Path | None) -> ssl.SSLContext:
    """The context for the store. Without a file it trusts the text of `CONTEXTSTORE_CA_CERT`, or
    else the authorities of the system. Raises `OSError` for invalid PEM."""
    if authorities is None:
        text = os.environ.get("CONTEXTSTORE_CA_CERT", "").strip()
        return ssl.create_default_context(cadata=text.encode("ascii", "ignore").decode() or None)
    return FollowingContext(
        ssl.PROTOCOL_TLS_CLIENT, lambda: ssl.create_default_context(cafile=authorities), authorities
    )
