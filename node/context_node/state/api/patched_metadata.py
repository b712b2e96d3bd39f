"""Changes to a message's metadata that were made after it was appended.

Stored messages are immutable, so the changes have a separate row, which is merged into the message
when the history is read. Windows never include them.
"""

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

import msgspec

PATCHED_BYTES_MAX: Final = 4 << 20
"""The maximum total size of the metadata that clients may add to a context's messages after
appending them. It is limited because a fork or a backup copies all of it at once."""

ROW_BYTES: Final = 64
"""The bytes of overhead that each message with edited metadata counts towards
`PATCHED_BYTES_MAX`."""

NO_MEMBERS: Final = b"{}"


class PatchedRow(NamedTuple):
    """The patched metadata of one message of a context."""

    seq: int
    revision: int
    """The value of the context's change counter (`revision`) when this message's metadata was last
    edited."""
    members: bytes
    """A JSON object with the complete new value of each changed top-level field, or null for a
    removed field."""


def row_bytes(members: bytes) -> int:
    """Return the bytes that the edits of one message's metadata count towards `PATCHED_BYTES_MAX`.
    `members` is the JSON of the edited fields."""
    return ROW_BYTES + len(members)


def overlaid(appended: Mapping[str, Any], members: bytes) -> dict[str, Any]:
    """Return a message's current metadata: the `appended` original with the patched fields
    applied."""
    patched: dict[str, Any] = msgspec.json.decode(members)
    both = {**appended, **patched}
    return {name: both[name] for name in both if name not in patched or both[name] is not None}


def with_patch(appended: Mapping[str, Any], members: bytes, patch: Mapping[str, Any]) -> bytes:
    """Apply a JSON merge patch to a message's metadata, and return all fields patched so far as
    JSON."""
    present, patched = overlaid(appended, members), msgspec.json.decode(members)
    for name, value in patch.items():
        patched[name] = merged(present.get(name), value)
        # A null is stored only to mask a field of the original message.
        if value is None and name not in appended:
            del patched[name]
    return msgspec.json.encode(patched)


def merged(target: Any, patch: Any) -> Any:
    """A JSON value after a merge patch (RFC 7396)."""
    if not isinstance(patch, dict):
        return patch
    result = dict(target) if isinstance(target, dict) else {}
    for name, value in patch.items():
        if value is None:
            result.pop(name, None)
        else:
            result[name] = merged(result.get(name), value)
    return result
