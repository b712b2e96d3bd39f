"""The key with which a standalone node signs stream tickets, the short-lived tokens that browsers
use instead of API keys.

The key is saved in the data directory, so that tickets stay valid when the node restarts.
"""

import os
from pathlib import Path

from context_node.base.security.files import replace_file

NAME = "signing.key"
KEY_BYTES = 32


def signing_key(data_dir: Path) -> bytes:
    """Return the key with which a standalone node signs browsers' short-lived access tokens. It is
    generated and saved in `data_dir` on first use. Raises `OSError`."""
    path = data_dir / NAME
    if path.exists() and len(key := path.read_bytes()) == KEY_BYTES:
        return key
    key = os.urandom(KEY_BYTES)
    data_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
    replace_file(path, key)
    return key
