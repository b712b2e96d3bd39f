"""The commands that load rows into a shard, and those around the restore of a backup.

A load is an `Upload` with rows, so it ends as one does if its request dies.
"""

import msgspec

from context_node.contexts.api.loads import LoadPart
from context_node.contexts.shard.file_state import Upload


class LoadRows(msgspec.Struct, frozen=True, array_like=True, tag="load/1"):
    """Store the next part of a load. The leader has validated the rows, and changed the records for
    this shard."""

    at_ms: int
    part: LoadPart
    start: Upload | None = None
    """Begins the load of one context with part 1. `BeginRestore` begins that of a backup."""


class RestoreProgress(msgspec.Struct, frozen=True, array_like=True):
    """The newest restore of a group. The system group has only `backup`."""

    backup: str = ""
    is_running: bool = False
    incarnation_base: int = 0
    """The incarnation of the restored contexts: the time of the restore. Later contexts add their
    log index to it. So no context has the incarnation that a client knows from another cluster."""


class BeginRestore(msgspec.Struct, frozen=True, array_like=True, tag="backup-begin/1"):
    """Close a shard to clients. It had no context when `next_ordinal` was its next ordinal."""

    at_ms: int
    backup: str
    next_ordinal: int


class EndRestore(msgspec.Struct, frozen=True, array_like=True, tag="backup-end/1"):
    """Open a shard to clients after `parts` parts. `is_cancelled` also forgets the restore.

    Restored rows can be read only from the database. So a replica flushes before it applies this
    command."""

    at_ms: int
    backup: str
    parts: int
    is_cancelled: bool = False


LoadCommand = LoadRows | BeginRestore | EndRestore
