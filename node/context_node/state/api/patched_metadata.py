"""Edits to a message's metadata after the message was appended.

Stored messages are immutable, so the edits are kept in a separate database row and merged in when a
client reads the history. Windows always show the original metadata.
"""

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

import msgspec

PATCHED_BYTES_MAX: Final = 4 << 20
"""The maximum total size of the metadata that clients may add to a context's messages after
appending them. It is limited because a fork or a backup copies all of it at once."""

ROW_BYTES: Final = 64
"""The overhead, in bytes, of storing one message's edited metadata. It counts towards the
per-context limit `PATCHED_BYTES_MAX`."""

NO_MEMBERS: Final = b"{}"


class PatchedRow(NamedTuple):
    """The database row that holds a client's later edits to one message's metadata."""

    seq: int
    revision: int
    """The value of the context's change counter (`revision`) when this message's metadata was last
    edited."""
    members: bytes
    """The edits to a message's metadata, as a JSON object. It maps each edited top-level key to its
    whole new value, or to null if the key was removed."""


def row_bytes(members: bytes) -> int:
    """Return the storage size of one message's edited metadata: its JSON (`members`) plus a fixed
    overhead. Each context has a limit on the total."""
    return ROW_BYTES + len(members)


def overlaid(appended: Mapping[str, Any], members: bytes) -> dict[str, Any]:
    """Return a message's current metadata. `appended` is the metadata that it was stored with, and
    `members` is a JSON object of the fields that have been edited since."""
    patched: dict[str, Any] = msgspec.json.decode(members)
    both = {**appended, **patched}
    return {name: both[name] for name in both if name not in patched or both[name] is not None}


def with_patch(appended: Mapping[str, Any], members: bytes, patch: Mapping[str, Any]) -> bytes:
    """Add a JSON merge patch to the edits of a message's metadata, and return the combined edits.

    Args:
        appended: The message's original metadata, which never changes.
        members: The edits so far, as a JSON object of the changed fields.
    """
    present, patched = overlaid(appended, members), msgspec.json.decode(members)
    for name, value in patch.items():
        patched[name] = merged(present.get(name), value)
        # A null is stored only to mask a field of the original message.
        if value is None and name not in appended:
            del patched[name]
    return msgspec.json.encode(patched)


def merged(target: Any, patch: Any) -> Any:
    """Return the result of applying a JSON merge patch (RFC 7396) to `target`."""
    if not isinstance(patch, dict):
        return patch
    result = dict(target) if isinstance(target, dict) else {}
    for name, value in patch.items():
        if value is None:
            result.pop(name, None)
        else:
            result[name] = merged(result.get(name), value)
    return result
