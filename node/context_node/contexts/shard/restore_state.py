"""The commands that restore a backup into an empty shard, and the progress that a shard keeps."""

import msgspec

from context_node.contexts.api.backup_parts import Piece


class RestoreProgress(msgspec.Struct, frozen=True, array_like=True):
    """The newest restore of a group. The system group has only `backup`."""

    backup: str = ""
    parts: int = 0
    is_running: bool = False
    first_ordinal: int = 1
    """The ordinal of the first restored context."""
    incarnation_base: int = 0
    """The incarnation of the restored contexts: the time of the restore. Later contexts add their
    log index to it. So no context has the incarnation that a client knows from another cluster."""


class BeginRestore(msgspec.Struct, frozen=True, array_like=True, tag="backup-begin/1"):
    """Close a shard to clients. It had no context when `next_ordinal` was its next ordinal."""

    at_ms: int
    backup: str
    next_ordinal: int


class RestoreRows(msgspec.Struct, frozen=True, array_like=True, tag="backup-rows/1"):
    """Store part `number`, whose first piece belongs to the context `ordinal`. The leader has
    validated the rows, and changed the records for this shard."""

    at_ms: int
    backup: str
    number: int
    ordinal: int
    pieces: list[Piece]


class EndRestore(msgspec.Struct, frozen=True, array_like=True, tag="backup-end/1"):
    """Open a shard to clients after `parts` parts. `is_cancelled` also forgets the restore.

    Restored rows can be read only from the database. So a replica flushes before it applies this
    command."""

    at_ms: int
    backup: str
    parts: int
    is_cancelled: bool = False


RestoreCommand = BeginRestore | RestoreRows | EndRestore
