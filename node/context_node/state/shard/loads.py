"""The commands that load contexts into a shard: from a backup, from the archive, or as a fork.

A load is a series of numbered parts, and a shard applies each once. The parts have rows in the form
in which a state database stores them. Clients see nothing of a context until it is complete. A load
is an `Upload` with rows, so it ends as an upload does if its request dies.
"""

import msgspec

from context_node.state.api.patched_metadata import PatchedRow, row_bytes
from context_node.state.shard.file_state import HeldFile, Upload

ROW_BYTES = 50
"""The usual size of the row of an id or a key."""

PART_MESSAGES_BYTES_MAX = 2 << 20
"""Maximum size of the messages of a part after decompression, without its last one. A flush
unpacks and indexes them in one step."""

IdRow = tuple[bytes, int, int, int, bytes]
"""(hash of a message id, seq, version, estimate, digest)."""

KeyRow = tuple[bytes, int, int, bytes, bytes]
"""(hash of an idempotency key, number, time, digest, result)."""


class ContextEnd(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """Turns the rows that were loaded into a context."""

    id: str
    record: bytes
    preamble: bytes = b""
    """Its own instructions and tools as they are stored, if it has any."""
    files: list[tuple[bytes, HeldFile]] = []
    """With their digests. The batches up to here have all their chunks, but for `lost_files`."""
    lost_files: list[bytes] = []
    """The digests of those that a backup lacks. They have no chunk, and read as corrupt."""


class RowBatch(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """Rows of one context. The next batch belongs to the same context, unless this has an `end`."""

    first_seq: int = 0
    messages: list[bytes] = []
    """Packed, from `first_seq` on."""
    ids: list[IdRow] = []
    keys: list[KeyRow] = []
    rewrites: list[tuple[int, bytes]] = []
    """(version, record)."""
    end: ContextEnd | None = None
    """Only in a backup, whose records are final. Other loads end with a `Completion`."""
    patched: list[PatchedRow] = []
    """A later row replaces an earlier one with the same seq."""
    chunks: list[tuple[bytes, int, bytes]] = []
    """(digest, number, data) of files."""

    def size_bytes(self) -> int:
        """About the size of its encoding."""
        size = ROW_BYTES * (1 + len(self.ids) + len(self.keys)) + sum(map(len, self.messages))
        size += sum([len(record) for _, record in self.rewrites])
        size += sum([row_bytes(row.members) for row in self.patched])
        size += sum([len(data) for _, _, data in self.chunks])
        return size if self.end is None else size + len(self.end.record) + len(self.end.preamble)


class LoadPart(msgspec.Struct, frozen=True, array_like=True):
    """Part `number` of the load with this name, counted from 1. In the restore of a backup, a part
    without batches is the last: it opens the shard to clients."""

    name: str
    number: int
    batches: list[RowBatch]


class Completion(msgspec.Struct, frozen=True, array_like=True):
    """Ends the load of one context, and says what its window still needs."""

    end: ContextEnd
    patched: tuple[PatchedRow, ...] = ()
    """The patched metadata of its messages."""
    is_rebuilt: bool = False
    """Whether the window is built again from the newest messages, because some were lost."""
    erasures: tuple[int, ...] = ()
    """Messages that were erased after the archive got them."""


class ShardRestore(msgspec.Struct, frozen=True):
    """The newest restore of a backup into one shard."""

    backup: str
    """Identifies the backup. Empty if there was no restore."""
    parts: int
    """Number of parts that the shard has applied, while the restore runs."""
    is_running: bool
    """Whether the shard waits for more parts. It serves no client until then."""
    has_contexts: bool


class ClusterRestore(msgspec.Struct, frozen=True):
    """The newest restore of a backup."""

    shards: list[ShardRestore]
    """By shard."""
    kept_policies: list[str] = []
    """Only when a restore begins: policies of the cluster that differ from those of the backup."""


class LoadRows(msgspec.Struct, frozen=True, array_like=True, tag="load/1"):
    """Store the next part of a load. The leader has validated the rows, and changed the records for
    this shard."""

    at_ms: int
    part: LoadPart
    start: Upload | None = None
    """Begins the load of one context with part 1. `BeginRestore` begins that of a backup."""


CANCELLED = "cancelled"
"""The `backup` of a shard while the contexts of a cancelled restore are removed."""


class RestoreProgress(msgspec.Struct, frozen=True, array_like=True):
    """The newest restore of a group. The system group has only `backup`."""

    backup: str = ""
    is_running: bool = False
    incarnation_base: int = 0
    """The incarnation of the restored contexts: the time of the restore. Later contexts add their
    log index to it. So no context has the incarnation that a client knows from another cluster."""


class BeginRestore(msgspec.Struct, frozen=True, array_like=True, tag="backup-begin/1"):
    """Close a shard to clients. It had no context when `next_ordinal` was its next ordinal. With
    `CANCELLED` it begins to undo the shard's restore instead."""

    at_ms: int
    backup: str
    next_ordinal: int
    reached_ms: int = 0
    """The time of the backup, if that is in the future. Erasures from now on come after it."""


class EndRestore(msgspec.Struct, frozen=True, array_like=True, tag="backup-end/1"):
    """Open a shard to clients after `parts` parts. `is_cancelled` also forgets the restore.

    Restored rows can be read only from the database. So a replica flushes before it applies this
    command."""

    at_ms: int
    backup: str
    parts: int
    is_cancelled: bool = False


LoadCommand = LoadRows | BeginRestore | EndRestore
