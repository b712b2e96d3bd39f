"""The shared secret with which the nodes of a cluster authenticate each other.

The secret file normally has one line. While the secret is being rotated it has two, with the new
secret first. If the file becomes invalid, the node keeps the secrets that it has loaded.

A separate key is derived from the secret for each purpose:

    secrets = ClusterSecrets(Path("secret"))
    secrets.keys(purpose=b"ctxp root")  # one key for each secret, newest first
"""

import base64
from collections.abc import Callable
from hashlib import blake2b
from pathlib import Path

from context_node.base.security.api_keys import stored_key
from context_node.base.security.files import Reloadable
from context_node.base.security.key_format import Scope, StoredKey, plain_key

SECRET_BYTES_MIN = 16
SECRETS_MAX = 2


class SecretError(Exception):
    """The secrets are missing or invalid. The message names the file and the reason, never a
    secret."""


class ClusterSecrets(Reloadable):
    """The shared secret with which the nodes of a cluster authenticate each other, or the new and
    the old secret during a rotation. Use it only from the event loop's thread."""

    def __init__(self, file: Path | None, given: str = "") -> None:
        """Read the cluster secrets, one per line, from `file`, or from the text `given` if `file`
        is None. Raises `SecretError`."""
        self._file = file
        self._secrets = _parse(given.encode(), "cluster_secret") if file is None else ()
        self._callbacks: list[Callable[[], None]] = []
        super().__init__(file)

    def __len__(self) -> int:
        return len(self._secrets)

    def keys(self, purpose: bytes) -> tuple[bytes, ...]:
        """Derive a 32-byte cryptographic key from the cluster secret. While the secret is being
        rotated, two keys are returned, the newer first.

        `purpose` is a label of up to 16 bytes. Different labels give independent keys.
        """
        return tuple(
            blake2b(secret, digest_size=32, person=purpose).digest() for secret in self._secrets
        )

    @property
    def names(self) -> tuple[str, ...]:
        """An 8-digit hexadecimal fingerprint of each cluster secret, newest first. Fingerprints let
        administrators tell secrets apart without seeing them."""
        return tuple(key[:4].hex() for key in self.keys(b"ctxp name"))

    def api_keys(self) -> list[StoredKey]:
        """Return the built-in admin API keys, one derived from each cluster secret. They have all
        permissions, because anyone who knows the secret could join as a node and read everything
        anyway."""
        return [
            stored_key(key_id, "cluster secret", Scope, secret)
            for key_id, secret in self._derived()
        ]

    def plain_api_keys(self) -> list[str]:
        """Return an unhashed API key derived from each of the secrets that the nodes share. This
        lets the command line call the local node without being given a key."""
        return [plain_key(key_id, secret) for key_id, secret in self._derived()]

    def _derived(self) -> list[tuple[str, str]]:
        """Compute a built-in admin API key from each cluster secret. Each key is returned as the
        (ID, SECRET) pair of the format `cs_ID_SECRET`."""
        return [
            (f"cluster-{name}", base64.urlsafe_b64encode(key).rstrip(b"=").decode())
            for name, key in zip(self.names, self.keys(b"ctxp api key"), strict=True)
        ]

    def on_change(self, callback: Callable[[], None]) -> None:
        """Call `callback` whenever the secrets change. It must not raise."""
        self._callbacks.append(callback)

    def _load(self) -> None:
        secrets = self._secrets if self._file is None else _read(self._file)
        if secrets != self._secrets:
            self._secrets = secrets
            for callback in self._callbacks:
                callback()


def _read(file: Path) -> tuple[bytes, ...]:
    try:
        return _parse(file.read_bytes(), str(file))
    except OSError as error:
        raise SecretError(
            f"The cluster secret cannot be read from {file}: {error.strerror}"
        ) from error


def _parse(text: bytes, where: str) -> tuple[bytes, ...]:
    secrets = tuple(dict.fromkeys(line.strip() for line in text.splitlines() if line.strip()))
    if not secrets:
        raise SecretError(f"{where} is empty; create a secret with: contextstore cluster init FILE")
    if len(secrets) > SECRETS_MAX:
        raise SecretError(
            f"{where} has {len(secrets)} secrets; keep only the newest one and, during a rotation,"
            " the previous one, each on its own line"
        )
    if short := [len(secret) for secret in secrets if len(secret) < SECRET_BYTES_MIN]:
        raise SecretError(
            f"A secret in {where} has {short[0]} bytes; it needs at least {SECRET_BYTES_MIN}."
            " Create one with: openssl rand -hex 32"
        )
    return secrets
