"""The commands that copy whole contexts into a shard from a backup, the archive or another context.
The code calls such a copy a *load*.

The data goes through the Raft log in numbered parts, each applied once. Clients cannot see a
context until all of it has arrived. If the copy is abandoned, its data is deleted later.
"""

import msgspec

from context_node.state.api.patched_metadata import PatchedRow, row_bytes
from context_node.state.shard.file_state import HeldFile, Upload

ROW_BYTES = 50
"""The typical size of the database row for a message id or an idempotency key, used to estimate the
size of a batch of rows."""

PART_MESSAGES_BYTES_MAX = 2 << 20
"""The maximum uncompressed bytes of messages per Raft log entry when a context is restored or
copied. The last message may go over. Larger entries would block a replica for too long."""

IdRow = tuple[bytes, int, int, int, bytes]
"""A database row that remembers a message's id, so that a retried append is not stored twice.

Its fields are (id hash, seq, context version, token estimate, content hash).
"""

KeyRow = tuple[bytes, int, int, bytes, bytes]
"""The database row of an idempotency key: (hash of the key, its position among the context's keys,
time of use in ms, hash of the request, encoded result)."""


class ContextEnd(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The last piece of data sent when a context is copied or restored, after all its messages.
    `record` holds the context's serialized settings and window."""

    id: str
    record: bytes
    preamble: bytes = b""
    """The encoded system instructions and tool definitions of a context that is being forked or
    restored. Empty if none are set on the context itself."""
    files: list[tuple[bytes, HeldFile]] = []
    """The files attached to a context that is being forked or restored, as (SHA-256, description)
    pairs. Their content is sent separately, beforehand."""
    lost_files: list[bytes] = []
    """The digests of files that are missing from the backup. Reading such a file reports it as
    corrupt."""


class RowBatch(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """A batch of one context's database rows, such as its messages. Restores and forks copy a
    context as a series of these."""

    first_seq: int = 0
    messages: list[bytes] = []
    """Consecutive messages in their stored form, starting at `first_seq`."""
    ids: list[IdRow] = []
    keys: list[KeyRow] = []
    rewrites: list[tuple[int, bytes]] = []
    """Saved snapshots of the earlier windows of the context being copied, as (version, encoded
    snapshot) pairs."""
    end: ContextEnd | None = None
    """The id, settings and window of the context whose rows end with this batch. Set only when
    restoring a backup, where it separates one context's rows from the next one's."""
    patched: list[PatchedRow] = []
    """The changes that clients made to messages' metadata after appending them. If several entries
    are for the same message, the last one wins."""
    chunks: list[tuple[bytes, int, bytes]] = []
    """The content of the files attached to the context being copied, as (the file's SHA-256, chunk
    number, bytes)."""

    def size_bytes(self) -> int:
        """Estimate how many bytes this batch of database rows takes when serialized."""
        size = ROW_BYTES * (1 + len(self.ids) + len(self.keys)) + sum(map(len, self.messages))
        size += sum([len(record) for _, record in self.rewrites])
        size += sum([row_bytes(row.members) for row in self.patched])
        size += sum([len(data) for _, _, data in self.chunks])
        return size if self.end is None else size + len(self.end.record) + len(self.end.preamble)


class LoadPart(msgspec.Struct, frozen=True, array_like=True):
    """One chunk of the data that a restore or fork writes to a shard. Each chunk travels in one
    Raft log entry, and `number` counts them from 1.

    The restore of a backup ends with an empty chunk, which reopens the shard to clients.
    """

    name: str
    number: int
    batches: list[RowBatch]


class Completion(msgspec.Struct, frozen=True, array_like=True):
    """The final piece of a context that is being copied from another context or restored from the
    archive.

    It follows the messages, and holds the settings and the window. It also lists repairs to make
    before clients see the context, such as messages to erase again.
    """

    end: ContextEnd
    patched: tuple[PatchedRow, ...] = ()
    """The edits that clients made to the metadata of messages, carried over into a forked or
    restored context."""
    is_rebuilt: bool = False
    """Whether the restored context's window must be rebuilt from its newest messages, because some
    of its messages were lost."""
    erasures: tuple[int, ...] = ()
    """The seqs of the messages to erase once the context is restored. Users had erased them after
    they were archived, so the restore could otherwise bring them back."""


class ShardRestore(msgspec.Struct, frozen=True):
    """The progress of the most recent restore of a backup into one shard."""

    backup: str
    """The id of the backup that was last restored into this shard, or empty if none ever was."""
    parts: int
    """A backup is restored in numbered parts. This is how many of them the shard has applied so far
    in the current restore."""
    is_running: bool
    """Whether the shard is still being restored. It serves no clients during that time."""
    has_contexts: bool


class ClusterRestore(msgspec.Struct, frozen=True):
    """The progress of the latest backup restore, across all shards."""

    shards: list[ShardRestore]
    """The progress of each shard, in order of shard number."""
    kept_policies: list[str] = []
    """The names of the policies that were not restored, because the cluster already has a different
    policy with the same name. This is reported only in the response to the request that starts a
    restore."""


class LoadRows(msgspec.Struct, frozen=True, array_like=True, tag="load/1"):
    """A command that stores the next batch of database rows for a restore or a fork. The leader has
    already validated the rows and adapted them to this shard."""

    at_ms: int
    part: LoadPart
    start: Upload | None = None
    """Identifies the context to create. Copying a chat, or restoring it from the archive, takes a
    series of these commands, and only the first sets this field."""


CANCELLED = "cancelled"
"""A special value for the name of the backup being restored. It means that the restore was
cancelled, and that the shard is deleting the contexts restored so far."""


class RestoreProgress(msgspec.Struct, frozen=True, array_like=True):
    """Which backup was last restored into a shard, and whether that is still in progress."""

    # The cluster-wide Raft group, which restores only policies, uses just this field.
    backup: str = ""
    is_running: bool = False
    incarnation_base: int = 0
    """The starting point for numbering contexts after a restore.

    A context has an *incarnation* number, which tells it apart from deleted contexts with the same
    id. Restored contexts get this base. New ones get the base plus the current Raft log index. The
    base comes from the clock, because log indexes start over in a restored cluster.
    """


class BeginRestore(msgspec.Struct, frozen=True, array_like=True, tag="backup-begin/1"):
    """A command that closes an empty shard to clients and starts restoring a backup into it.

    It is refused if a context was created after the leader found the shard empty. To detect that,
    `next_ordinal` holds the shard's context counter from that moment.

    With `backup=CANCELLED`, it starts to undo an unfinished restore instead.
    """

    at_ms: int
    backup: str
    next_ordinal: int
    reached_ms: int = 0
    """The backup's timestamp in Unix milliseconds, set only if a wrong clock dated the backup in
    the future.

    Without it, an erasure made after this restore would appear to be older than the backup.
    """


class EndRestore(msgspec.Struct, frozen=True, array_like=True, tag="backup-end/1"):
    """A command that ends the restore of a backup, and reopens the shard to clients.

    `parts` is how many batches of data the restore sent. `is_cancelled` abandons the restore, so
    that a later attempt starts from the beginning.

    Flush the replica before applying this command: restored contexts cannot be read until they are
    in the database.
    """

    at_ms: int
    backup: str
    parts: int
    is_cancelled: bool = False


LoadCommand = LoadRows | BeginRestore | EndRestore
