"""The commands that copy whole contexts into a shard: from a backup, from the archive, or from
another context (a fork). The code calls such a copy a *load*.

The database rows travel through the Raft log in numbered parts, each of which is applied once.
Clients cannot see a context until it is complete. If the request dies halfway, its rows are cleaned
up like those of an abandoned file upload.
"""

import msgspec

from context_node.state.api.patched_metadata import PatchedRow, row_bytes
from context_node.state.shard.file_state import HeldFile, Upload

ROW_BYTES = 50
"""The typical size of the database row for a message id or an idempotency key, used to estimate the
size of a batch of rows."""

PART_MESSAGES_BYTES_MAX = 2 << 20
"""How many bytes of messages, before compression, go into one Raft log entry when a context is
restored or forked. An entry may exceed this by one message. Entries are kept small because a
replica unpacks and indexes each without a pause."""

IdRow = tuple[bytes, int, int, int, bytes]
"""The database row that detects a retried append of a message: (hash of the message's id, seq,
context version, token estimate, hash of the content)."""

KeyRow = tuple[bytes, int, int, bytes, bytes]
"""The database row of an idempotency key: (hash of the key, its serial number, time of use in ms,
hash of the request, encoded result)."""


class ContextEnd(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """The data that completes a forked or restored context after its messages have been copied. It
    has the context's id, its serialized settings and window (`record`), its instructions and tools,
    and its list of files."""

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
    """A batch of database rows of one context that is being restored or forked. In a backup with
    many contexts, `end` marks the last batch of each."""

    first_seq: int = 0
    messages: list[bytes] = []
    """Consecutive messages in their stored form, starting at `first_seq`."""
    ids: list[IdRow] = []
    keys: list[KeyRow] = []
    rewrites: list[tuple[int, bytes]] = []
    """Saved snapshots of the earlier windows of the context being copied, as (version, encoded
    snapshot) pairs."""
    end: ContextEnd | None = None
    """A backup is restored as a series of row batches for one context after another. This field is
    set on each context's last batch, and holds its id, settings and window. Forks and restores from
    the archive do not use it."""
    patched: list[PatchedRow] = []
    """The edits that clients made to the metadata of the messages being copied. If two rows have
    the same seq, the later one wins."""
    chunks: list[tuple[bytes, int, bytes]] = []
    """The content of the files attached to the context being copied, as (the file's SHA-256, chunk
    number, bytes)."""

    def size_bytes(self) -> int:
        """Estimate the encoded size of the batch."""
        size = ROW_BYTES * (1 + len(self.ids) + len(self.keys)) + sum(map(len, self.messages))
        size += sum([len(record) for _, record in self.rewrites])
        size += sum([row_bytes(row.members) for row in self.patched])
        size += sum([len(data) for _, _, data in self.chunks])
        return size if self.end is None else size + len(self.end.record) + len(self.end.preamble)


class LoadPart(msgspec.Struct, frozen=True, array_like=True):
    """The database rows that one Raft log entry carries during a restore or a fork. The parts of a
    transfer are numbered from 1.

    When a backup is restored, an empty part signals the end, and the shard then serves clients
    again.
    """

    name: str
    number: int
    batches: list[RowBatch]


class Completion(msgspec.Struct, frozen=True, array_like=True):
    """The last data sent when a context is forked or restored from the archive, after all of its
    messages. It has the context's settings and window, and says which repairs are needed before
    clients may see it."""

    end: ContextEnd
    patched: tuple[PatchedRow, ...] = ()
    """The edits that clients made to the metadata of messages, carried over into a forked or
    restored context."""
    is_rebuilt: bool = False
    """Whether the restored context's window must be rebuilt from its newest messages, because some
    of its messages were lost."""
    erasures: tuple[int, ...] = ()
    """The seqs of the messages that were erased after they had been archived, and must be erased
    again in the restored context."""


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
    """Says which context is being created, when this command is the first of a fork or of a restore
    from the archive. It is None in all other commands."""


CANCELLED = "cancelled"
"""A special value for the name of the backup being restored. It means that the restore was
cancelled, and that the shard is deleting the contexts restored so far."""


class RestoreProgress(msgspec.Struct, frozen=True, array_like=True):
    """Which backup was last restored into a shard, and whether that is still in progress."""

    # The cluster-wide Raft group, which restores only policies, uses just this field.
    backup: str = ""
    is_running: bool = False
    incarnation_base: int = 0
    """An offset that keeps the internal numbers of contexts unique after a backup is restored.

    Ids can be reused, so each new context also gets a number, its incarnation: this offset plus the
    Raft log index of its creation. A restored cluster has a new log, so the restore sets the offset
    from the clock to avoid repeating old numbers. The restored contexts get the offset itself as
    their number.
    """


class BeginRestore(msgspec.Struct, frozen=True, array_like=True, tag="backup-begin/1"):
    """A command that starts restoring a backup into an empty shard, and closes the shard to
    clients.

    `next_ordinal` is the shard's counter of created contexts when the leader found it empty. The
    command is refused if that counter has changed. If `backup` is `CANCELLED`, the command instead
    starts to undo an unfinished restore.
    """

    at_ms: int
    backup: str
    next_ordinal: int
    reached_ms: int = 0
    """The backup's timestamp, if a wrong clock put it in the future. The shard keeps it so that
    later erasures still count as newer than the backup."""


class EndRestore(msgspec.Struct, frozen=True, array_like=True, tag="backup-end/1"):
    """A command that finishes restoring a backup, and reopens the shard to clients.

    `parts` is the number of batches that were sent. If `is_cancelled` is set, the shard also
    forgets the backup's name, so that it can be restored again from the start.

    A replica must flush its pending writes before it applies this command, because restored
    contexts can be read only from the database.
    """

    at_ms: int
    backup: str
    parts: int
    is_cancelled: bool = False


LoadCommand = LoadRows | BeginRestore | EndRestore
