"""Reads or creates the secret that the gateway uses to derive ids from users' text.

An erased message keeps its id. If that id were a plain hash, anyone who can read the store could
confirm guesses of the erased text. The secret is never sent to the store or to a caller.
"""

import logging
import os
import secrets
import tempfile
from contextlib import suppress
from pathlib import Path

logger = logging.getLogger(__name__)

SECRET_BYTES_MIN = 16


def read_secret(file: Path) -> bytes:
    """Return the secret in `file`, creating the file with a random secret if it is missing. Raises
    `OSError` if the file is inaccessible, and `ValueError` if the secret is too short."""
    if not file.exists():
        _create(file)
    if len(secret := file.read_bytes().strip()) < SECRET_BYTES_MIN:
        raise ValueError(f"it has fewer than {SECRET_BYTES_MIN} bytes")
    return secret


def _create(file: Path) -> None:
    file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    with tempfile.NamedTemporaryFile("w", dir=file.parent) as draft:
        print(secrets.token_hex(32), file=draft, flush=True)
        os.fsync(draft.fileno())
        # Unlike a rename, a link fails if another gateway has just created the file.
        with suppress(FileExistsError):
            os.link(draft.name, file)
            logger.warning(
                "Created the secret %s. Keep it, and give every gateway of this store a copy:"
                " a gateway with another secret stores the running chats a second time.",
                file,
                extra={"event": "secret_created"},
            )
