"""Patched metadata: the members of a message's metadata that were changed after its append.

Messages never change. So a patch is a row of its own, which reads of the
history lay over the message. Windows never see it.
"""

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

import msgspec

PATCHED_BYTES_MAX: Final = 4 << 20
"""Maximum size of the rows of one context. A fork, a backup and the archive copy them at once."""

ROW_BYTES: Final = 64
"""What a row counts besides its members."""

NO_MEMBERS: Final = b"{}"


class PatchedRow(NamedTuple):
    """The patched metadata of one message of a context."""

    seq: int
    revision: int
    """The revision of the context that last changed the row."""
    members: bytes
    """A JSON object with the whole new value of each top-level member; null if it is removed."""


def row_bytes(members: bytes) -> int:
    """What a row with these members counts against `PATCHED_BYTES_MAX`."""
    return ROW_BYTES + len(members)


def overlaid(appended: Mapping[str, Any], members: bytes) -> dict[str, Any]:
    """The metadata of a message as reads show it."""
    patched: dict[str, Any] = msgspec.json.decode(members)
    both = {**appended, **patched}
    return {name: both[name] for name in both if name not in patched or both[name] is not None}


def with_patch(appended: Mapping[str, Any], members: bytes, patch: Mapping[str, Any]) -> bytes:
    """The members of a row after one more merge patch."""
    present, patched = overlaid(appended, members), msgspec.json.decode(members)
    for name, value in patch.items():
        patched[name] = merged(present.get(name), value)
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
