"""The key with which a node without a cluster secret signs stream tickets.

It is in the data directory, because clients come back with their tickets after a restart.
"""

import os
from pathlib import Path

from context_node.base.security.files import replace_file

NAME = "signing.key"
KEY_BYTES = 32


def signing_key(data_dir: Path) -> bytes:
    """Read the signing key from the data directory, or create it there. Raises `OSError`."""
    path = data_dir / NAME
    if path.exists() and len(key := path.read_bytes()) == KEY_BYTES:
        return key
    key = os.urandom(KEY_BYTES)
    data_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
    replace_file(path, key)
    return key
