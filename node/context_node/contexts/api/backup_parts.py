"""What `contextstore backup restore` sends to a shard, and what a shard says about its restore.

A shard gets numbered parts, and applies each once. The parts have the rows of one context after
the other, in the form in which a state database stores them.
"""

import msgspec

from context_node.contexts.api.held_files import HeldFile
from context_node.contexts.api.patched_metadata import PatchedRow, row_bytes

ROW_BYTES = 50
"""The usual size of the row of an id or a key."""

IdRow = tuple[bytes, int, int, int, bytes]
"""(hash of a message id, seq, version, estimate, digest)."""

KeyRow = tuple[bytes, int, int, bytes, bytes]
"""(hash of an idempotency key, number, time, digest, result)."""


class PieceEnd(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """Completes a context. Without an `id` the rows belong only to the forks that share them."""

    id: str = ""
    record: bytes = b""
    preamble: bytes = b""
    sources: tuple[int, ...] = ()
    """For each source in the record: its position among the ends that the shard got, from 0."""
    shared_seq: int = 0
    """Forks in this shard share its messages up to here."""
    files: list[tuple[bytes, HeldFile]] = []
    """With their digests. The pieces up to here have all their chunks."""


class Piece(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """Rows of one context. The next piece belongs to the same context, unless this has an `end`."""

    first_seq: int = 0
    messages: list[bytes] = []
    """Packed, from `first_seq` on."""
    ids: list[IdRow] = []
    keys: list[KeyRow] = []
    rewrites: list[tuple[int, bytes]] = []
    """(version, record)."""
    end: PieceEnd | None = None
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


class BackupPart(msgspec.Struct, frozen=True, array_like=True):
    """Part `number`, from 1. A part without pieces is the last: it opens the shard to clients."""

    backup: str
    number: int
    pieces: list[Piece]


class ShardRestore(msgspec.Struct, frozen=True):
    """The newest restore of a backup into one shard."""

    backup: str
    """Identifies the backup. Empty if there was no restore."""
    parts: int
    """Number of parts that the shard has applied."""
    is_running: bool
    """Whether the shard waits for more parts. It serves no client until then."""
    has_contexts: bool


class ClusterRestore(msgspec.Struct, frozen=True):
    """The newest restore of a backup."""

    shards: list[ShardRestore]
    """By shard."""
    kept_policies: list[str] = []
    """Only when a restore begins: policies of the cluster that differ from those of the backup."""
