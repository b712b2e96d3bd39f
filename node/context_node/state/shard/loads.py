"""The commands that copy whole contexts into a shard: from a backup, from the archive, or from
another context (a fork).

A copy is sent as numbered parts with ready-made database rows, and the shard applies each part
once. Clients see nothing of a context until it is complete. A copy is tracked like a file upload,
so its rows are cleaned up in the same way if its request dies.
"""

import msgspec

from context_node.state.api.patched_metadata import PatchedRow, row_bytes
from context_node.state.shard.file_state import HeldFile, Upload

ROW_BYTES = 50
"""The typical size of the row of a message id or an idempotency key."""

PART_MESSAGES_BYTES_MAX = 2 << 20
"""The uncompressed bytes of messages at which a restore or fork starts a new log entry. An entry
may exceed this by one message. The limit exists because a replica unpacks and indexes an entry in
one step."""

IdRow = tuple[bytes, int, int, int, bytes]
"""The database row that detects a retried append of a message: (hash of the message's id, seq,
context version, token estimate, hash of the content)."""

KeyRow = tuple[bytes, int, int, bytes, bytes]
"""The database row of an idempotency key: (hash of the key, its serial number, time of use in ms,
hash of the request, encoded result)."""


class ContextEnd(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The last piece of a context that is copied into a shard: its id, record, instructions, tools
    and list of files."""

    id: str
    record: bytes
    preamble: bytes = b""
    """The copied context's own instructions and tools in their stored encoding, or empty if it has
    none."""
    files: list[tuple[bytes, HeldFile]] = []
    """The copied context's files, as (digest, description). Their content was sent earlier, except
    for those in `lost_files`."""
    lost_files: list[bytes] = []
    """The digests of files that are missing from the backup. Reading such a file reports it as
    corrupt."""


class RowBatch(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """A batch of database rows of one context that is being restored or forked. In a backup with
    many contexts, `end` marks the last batch of each."""

    first_seq: int = 0
    messages: list[bytes] = []
    """Consecutive messages in their stored form, starting at `first_seq`."""
    ids: list[IdRow] = []
    keys: list[KeyRow] = []
    rewrites: list[tuple[int, bytes]] = []
    """The context's past windows, as (version, record)."""
    end: ContextEnd | None = None
    """When a backup is restored, the context's id, settings and window, set only on its last batch
    of rows. Other kinds of copy send these in a `Completion`."""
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
    """The final data of a context that is forked or restored from the archive: its settings and
    window, and any work left to do, such as erasing messages again."""

    end: ContextEnd
    patched: tuple[PatchedRow, ...] = ()
    """The changes that were made to the metadata of the copied messages after they had been
    appended."""
    is_rebuilt: bool = False
    """Whether the restored context's window must be rebuilt from its newest messages, because some
    of its messages were lost."""
    erasures: tuple[int, ...] = ()
    """The seqs of the messages that were erased after they had been archived, and must be erased
    again in the restored context."""


class ShardRestore(msgspec.Struct, frozen=True):
    """The newest restore of a backup into one shard."""

    backup: str
    """Identifies the backup. Empty if there was no restore."""
    parts: int
    """How many of the backup's numbered batches of rows the shard has applied, while the restore is
    running."""
    is_running: bool
    """Whether the shard is still being restored. It serves no clients during that time."""
    has_contexts: bool


class ClusterRestore(msgspec.Struct, frozen=True):
    """The progress of the latest backup restore, across all shards."""

    shards: list[ShardRestore]
    """The progress of each shard, in order of shard number."""
    kept_policies: list[str] = []
    """The names of the policies that the cluster keeps, although the backup has other settings for
    them. Set only in the response that begins a restore."""


class LoadRows(msgspec.Struct, frozen=True, array_like=True, tag="load/1"):
    """Store the next part of the rows of a restore or a fork. The leader has validated them and
    adapted them to this shard."""

    at_ms: int
    part: LoadPart
    start: Upload | None = None
    """Describes the context to copy, and is set only on the first batch of a fork or of a restore
    from the archive."""


CANCELLED = "cancelled"
"""Takes the place of the backup's name while a shard removes the contexts of a cancelled
restore."""


class RestoreProgress(msgspec.Struct, frozen=True, array_like=True):
    """Which backup was last restored into a shard, and whether that is still in progress."""

    # The cluster-wide Raft group, which restores only policies, uses just this field.
    backup: str = ""
    is_running: bool = False
    incarnation_base: int = 0
    """Each context has a number (its incarnation) that tells it from earlier contexts with the same
    id: this base plus the log index of its creation. A restore sets the base from the clock, so
    that no number from the old cluster is reused. Restored contexts get the base itself."""


class BeginRestore(msgspec.Struct, frozen=True, array_like=True, tag="backup-begin/1"):
    """Close an empty shard to clients in order to restore a backup. It is refused if the shard's
    counter of created contexts no longer equals `next_ordinal`. If `backup` is `CANCELLED`, the
    command instead begins to undo an unfinished restore."""

    at_ms: int
    backup: str
    next_ordinal: int
    reached_ms: int = 0
    """The backup's timestamp, if a wrong clock put it in the future. The shard keeps it so that
    later erasures still count as newer than the backup."""


class EndRestore(msgspec.Struct, frozen=True, array_like=True, tag="backup-end/1"):
    """Finish restoring a backup that was sent in `parts` batches, and open the shard to clients.
    With `is_cancelled`, the shard also forgets which backup it was, so that a restore can start
    afresh.

    A replica must write its pending rows first, because restored contexts can be read only from the
    database.
    """

    at_ms: int
    backup: str
    parts: int
    is_cancelled: bool = False


LoadCommand = LoadRows | BeginRestore | EndRestore
