"""The commands that load contexts into a shard: from a backup, from the archive, or as a fork.

A load is a series of numbered parts, and a shard applies each once. The parts have rows in the form
in which a state database stores them. Clients see nothing of a context until it is complete. A load
is an `Upload` with rows, so it ends as an upload does if its request dies.
"""

import msgspec

from context_node.state.api.patched_metadata import PatchedRow, row_bytes
from context_node.state.shard.file_state import HeldFile, Upload

ROW_BYTES = 50
"""The typical size of the row of a message id or an idempotency key."""

PART_MESSAGES_BYTES_MAX = 2 << 20
"""The maximum uncompressed size of the messages that one log entry copies into a shard, not
counting the last message. A flush unpacks and indexes them in one step."""

IdRow = tuple[bytes, int, int, int, bytes]
"""(hash of a message id, seq, version, estimate, digest)."""

KeyRow = tuple[bytes, int, int, bytes, bytes]
"""(hash of an idempotency key, number, time, digest, result)."""


class ContextEnd(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The last piece of a context that is copied into a shard: its id, record, instructions, tools
    and list of files."""

    id: str
    record: bytes
    preamble: bytes = b""
    """Its own instructions and tools as they are stored, if it has any."""
    files: list[tuple[bytes, HeldFile]] = []
    """The context's files with their digests. All chunks have been sent by now, except for
    `lost_files`."""
    lost_files: list[bytes] = []
    """The digests of files that are missing from the backup. Reading such a file reports it as
    corrupt."""


class RowBatch(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """Rows of one context. The next batch belongs to the same context, unless this has an `end`."""

    first_seq: int = 0
    messages: list[bytes] = []
    """Consecutive messages in their stored form, starting at `first_seq`."""
    ids: list[IdRow] = []
    keys: list[KeyRow] = []
    rewrites: list[tuple[int, bytes]] = []
    """The context's past windows, as (version, record)."""
    end: ContextEnd | None = None
    """Completes a context from a backup. Forks and restores from the archive use a `Completion`
    instead."""
    patched: list[PatchedRow] = []
    """Changes to message metadata. A later row replaces an earlier row with the same seq."""
    chunks: list[tuple[bytes, int, bytes]] = []
    """File chunks, as (file digest, chunk number, data)."""

    def size_bytes(self) -> int:
        """Estimate the encoded size of the batch."""
        size = ROW_BYTES * (1 + len(self.ids) + len(self.keys)) + sum(map(len, self.messages))
        size += sum([len(record) for _, record in self.rewrites])
        size += sum([row_bytes(row.members) for row in self.patched])
        size += sum([len(data) for _, _, data in self.chunks])
        return size if self.end is None else size + len(self.end.record) + len(self.end.preamble)


class LoadPart(msgspec.Struct, frozen=True, array_like=True):
    """One part of the rows that a restore or a fork copies into a shard, numbered from 1. When a
    backup is restored, an empty last part opens the shard to clients."""

    name: str
    number: int
    batches: list[RowBatch]


class Completion(msgspec.Struct, frozen=True, array_like=True):
    """The data that completes a fork or a restore from the archive, and the repairs that the
    context still needs."""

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
    """The progress of the latest backup restore, across all shards."""

    shards: list[ShardRestore]
    """The progress of each shard, in order of shard number."""
    kept_policies: list[str] = []
    """Only when a restore begins: policies of the cluster that differ from those of the backup."""


class LoadRows(msgspec.Struct, frozen=True, array_like=True, tag="load/1"):
    """Store the next part of the rows of a restore or a fork. The leader has validated them and
    adapted them to this shard."""

    at_ms: int
    part: LoadPart
    start: Upload | None = None
    """Set on part 1 to begin copying a single context. Restoring a backup begins with
    `BeginRestore` instead."""


CANCELLED = "cancelled"
"""Takes the place of the backup's name while a shard removes the contexts of a cancelled
restore."""


class RestoreProgress(msgspec.Struct, frozen=True, array_like=True):
    """The state of the latest backup restore in a Raft group. The cluster-wide group uses only
    `backup`."""

    backup: str = ""
    is_running: bool = False
    incarnation_base: int = 0
    """The offset for incarnations, the numbers that tell apart contexts with the same id. It is the
    time of the restore, so no number from the old cluster is reused. Restored contexts get this
    value, and later ones add their log index."""


class BeginRestore(msgspec.Struct, frozen=True, array_like=True, tag="backup-begin/1"):
    """Close an empty shard to clients in order to restore a backup. `next_ordinal` detects any
    context created since the leader checked. If `backup` is `CANCELLED`, begin undoing the restore
    instead."""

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
