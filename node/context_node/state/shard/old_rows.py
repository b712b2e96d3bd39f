"""The audit event that erases old rows, which earlier owners have left in the archive.

Those rows may have chats that this cluster has never had, so no purge names them. The event has the
selector instead. A selector names a person, so only its shape is readable. The archiver spells each
old row in that shape, and compares the hashes.
"""

from collections.abc import Mapping
from typing import Final

import msgspec

from context_node.state.shard.audit import Actor, AuditEvent, subject_hash

ERASE_OLD_ROWS: Final = "eraseOldRows"


class Shape(msgspec.Struct, frozen=True, omit_defaults=True):
    """What a selector compares: the beginning of a chat's id, or else the whole id, and fields of
    its metadata."""

    prefix_length: int | None = None
    fields: tuple[str, ...] = ()


def erasure_by_id(context_id: str, actor: Actor) -> AuditEvent:
    return AuditEvent(0, ERASE_OLD_ROWS, actor, subject_hash(context_id))


def erasure_by_selector(prefix: str, metadata: Mapping[str, str], actor: Actor) -> AuditEvent:
    """The query `SELECTED` in `jobs/archive/old_rows.py` spells a row in the same way."""
    # The archive has U+FFFD in place of U+0000.
    names = tuple(name.replace("\0", "\ufffd") for name in metadata)
    values = [value.replace("\0", "\ufffd") for value in metadata.values()]
    spelled = prefix + "".join(f" {len(value)}:{value}" for value in values)
    target = msgspec.json.encode(Shape(len(prefix), names)).decode()
    return AuditEvent(0, ERASE_OLD_ROWS, actor, subject_hash(spelled), target)


def shape_of(event: AuditEvent) -> Shape:
    return msgspec.json.decode(event.target, type=Shape) if event.target else Shape()
