"""Creates and changes the file with the secret of a cluster: one secret per line, newest first.

During a rotation the file has two secrets, and nodes accept both. They reload the file when it
changes. It is replaced atomically, keeps its owner and permissions, and is never world-readable.
The message of an error explains the solution and contains no secret.
"""

import os
import secrets
from pathlib import Path

from context_node.health.cluster_view import secret_name
from context_node.security.files import replace_file
from context_node.server.exits import WorkFailed


def create(file: Path) -> None:
    """Create a file with a new secret. Only its owner can read it. Raises `WorkFailed`, for
    example if the file exists."""
    try:
        with open(file, "x", opener=lambda path, flags: os.open(path, flags, 0o600)) as out:
            out.write(secrets.token_hex(32) + "\n")
    except FileExistsError:
        raise WorkFailed(
            f"{file} already exists; change its secret with: contextstore cluster secret rotate"
            f" {file}"
        ) from None
    except OSError as error:
        raise WorkFailed(f"{file} cannot be written: {error.strerror}.") from error


def change_under_way(file: Path) -> str | None:
    """The name of the new secret during a rotation, else None. Raises `WorkFailed`."""
    known = _read(file)
    return secret_name(known[0]) if len(known) > 1 else None


def begin_change(file: Path) -> None:
    """Add a new secret before the current one. Raises `WorkFailed`."""
    known = _read(file)
    if len(known) > 1:
        raise WorkFailed(
            f"{file} already has a new and an old secret. When every node has this file, complete"
            " the change with --finish."
        )
    _replace(file, [secrets.token_hex(32), *known])


def end_change(file: Path) -> None:
    """Remove all secrets except the newest. Raises `WorkFailed`."""
    _replace(file, _read(file)[:1])


def _read(file: Path) -> list[str]:
    try:
        lines = [line.strip() for line in file.read_text().splitlines() if line.strip()]
    except (OSError, UnicodeDecodeError) as error:
        raise WorkFailed(
            f"{file} cannot be read: {getattr(error, 'strerror', None) or 'it is not text'}."
        ) from error
    if not lines:
        raise WorkFailed(f"{file} is empty; create a secret with: contextstore cluster init FILE")
    return lines


def _replace(file: Path, lines: list[str]) -> None:
    # Replace the target of a symbolic link, not the link.
    file = file.resolve()
    try:
        # The node may run as another user and have access through the file's group.
        replace_file(file, "".join(f"{line}\n" for line in lines).encode(), file.stat())
    except OSError as error:
        raise WorkFailed(
            f"{file} cannot be replaced: {error.strerror}. Run this as its owner."
        ) from error
