"""Reads API keys and certificates. Reads them and the cluster secret again when files change."""

import asyncio
import logging
from collections.abc import Collection
from dataclasses import dataclass
from pathlib import Path

from context_node.config.settings import Settings
from context_node.security.api_keys import KeyFileError, KeyRing, keys_from_environment
from context_node.security.cluster_secrets import ClusterSecrets, SecretError
from context_node.security.tls import Credentials, TlsError, TlsFiles
from context_node.server.exits import CannotStart

logger = logging.getLogger("contextstore.process")

FILES_POLL_S = 1.0
"""Interval between checks for changed files."""


def credentials(
    certificate: Path | None, key: Path | None, authority: Path | None = None
) -> Credentials | None:
    """The certificate of a port; None without TLS. Raises CannotStart if the files are not
    valid."""
    if certificate is None or key is None:
        return None
    try:
        return Credentials(TlsFiles(certificate, key, authority))
    except TlsError as error:
        raise CannotStart(f"{error}.") from error


def key_ring(settings: Settings, secrets: ClusterSecrets | None) -> KeyRing | None:
    """The node's API keys, also those of the cluster secrets; None in open mode. Raises CannotStart
    if the file or a key is not valid."""
    if settings.open_mode:
        return None
    try:
        given = keys_from_environment(settings.api_keys)
        derived = tuple if secrets is None else secrets.api_keys
        ring = KeyRing(settings.api_keys_file, given, derived)
    except (KeyFileError, ValueError) as error:
        raise CannotStart(f"{error}.") from error
    if secrets is not None:
        secrets.on_change(ring.refresh)
    return ring


@dataclass(slots=True)
class Reloaded:
    """Keys, certificates or secrets from files. If the new files are not valid, the last valid
    content stays in use."""

    name: str
    held: KeyRing | Credentials | ClusterSecrets
    complaint: str = ""
    """The last error, so that each is logged only once."""

    def reload(self, *, only_if_changed: bool) -> None:
        """Read the files, and log the result."""
        try:
            if only_if_changed:
                was_read = self.held.reload_if_changed()
            else:
                self.held.reload()
                was_read = True
        except (KeyFileError, TlsError, SecretError) as error:
            if str(error) != self.complaint:
                self.complaint = str(error)
                logger.error(
                    "the changed files are not valid",
                    extra={"event": f"{self.name}_not_reloaded", "reason": self.complaint},
                )
            return
        self.complaint = ""
        if was_read:
            match self.held:
                case KeyRing():
                    logger.info(
                        "reloaded the API keys",
                        extra={"event": "keys_reloaded", "keys": len(self.held)},
                    )
                case ClusterSecrets():
                    logger.info(
                        "reloaded the cluster secret",
                        extra={"event": "cluster_secret_reloaded", "secrets": len(self.held)},
                    )
                case Credentials():
                    logger.info("reloaded the certificate", extra={"event": "certificate_reloaded"})


def reload_all(files: Collection[Reloaded]) -> None:
    for one in files:
        one.reload(only_if_changed=False)


async def watch_files(files: Collection[Reloaded]) -> None:
    """Reload changed files until cancelled; return at once if there are none."""
    while files:
        await asyncio.sleep(FILES_POLL_S)
        for one in files:
            one.reload(only_if_changed=True)
