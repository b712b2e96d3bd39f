"""Where a fork comes from. It outlives the purge of its sources, and both kinds of restore."""

from hashlib import blake2b
from typing import Final

import msgspec

ANCESTORS_MAX: Final = 1_024
"""Number of ancestors that a fork remembers: the root, and the nearest others."""

_MARK_BYTES: Final = 8


class Lineage(msgspec.Struct, frozen=True, array_like=True):
    """The origin of a fork."""

    source_id: str
    seq: int
    """The last message that the fork has from its source."""
    root_id: str
    """The first ancestor, which is no fork itself."""
    ancestors: tuple[bytes, ...]
    """The `ancestor_mark` of each, from the root to the source."""


def ancestor_mark(context_id: str, created_at_ms: int) -> bytes:
    """Tells a context from others that had its id. Its incarnation would not do, because a restore
    from the archive changes that."""
    return blake2b(f"{created_at_ms} {context_id}".encode(), digest_size=_MARK_BYTES).digest()


def fork_lineage(source_id: str, created_at_ms: int, own: Lineage | None, seq: int) -> Lineage:
    """The lineage of a fork at `seq`. `created_at_ms` and `own` are those of the source."""
    mark = ancestor_mark(source_id, created_at_ms)
    if own is None:
        return Lineage(source_id, seq, source_id, (mark,))
    nearest = own.ancestors[1:][2 - ANCESTORS_MAX :]
    return Lineage(source_id, seq, own.root_id, (*own.ancestors[:1], *nearest, mark))
